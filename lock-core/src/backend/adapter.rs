//! The adapter from [`Operations`](super::Operations) to the public trait.

/// Defines the methods of [`DistributedLock`](crate::DistributedLock) that acquire, renew and release, from the type's [`Operations`](super::Operations).
#[doc(hidden)]
#[macro_export]
macro_rules! adapt_operations {
    // The signature that `async_trait` gives a method, since that attribute does not expand macros.
    (@method $name:ident($this:ident, $arg:ident: &$kind:ty $(, $mode:ident)?) -> $output:ty $body:block) => {
        fn $name<'life0, 'life1, 'async_trait>(
            &'life0 self,
            $arg: &'life1 $kind,
            $($mode: $crate::Mode,)?
        ) -> ::std::pin::Pin<Box<dyn Future<Output = $output> + Send + 'async_trait>>
        where
            'life0: 'async_trait,
            'life1: 'async_trait,
            Self: 'async_trait,
        {
            #[allow(unused_imports)]
            use $crate::{Mode, backend::{Holds, Operations}};
            let $this = self;
            Box::pin(async move $body)
        }
    };
    () => {
        $crate::adapt_operations!(@method try_acquire(store, claim: &$crate::Claim)
            -> Result<$crate::Attempt, $crate::StoreError> {
            Ok(Operations::acquire(store, claim, Mode::Exclusive).await?.into())
        });
        $crate::adapt_operations!(@method try_acquire_shared(store, claim: &$crate::Claim, mode)
            -> Result<$crate::SharedAttempt, $crate::StoreError> {
            Operations::acquire(store, claim, mode).await
        });
        $crate::adapt_operations!(@method renew(store, claim: &$crate::Claim)
            -> Result<$crate::Renewal, $crate::StoreError> {
            Ok(Operations::renew_now(store, claim).await?.renewal)
        });
        $crate::adapt_operations!(@method renew_all(store, claims: &[$crate::Claim])
            -> Vec<Result<$crate::Renewal, $crate::StoreError>> {
            let results = Operations::renew(store, Holds::Exclusive(claims)).await;
            results.into_iter().map(|result| Ok(result?.renewal)).collect()
        });
        $crate::adapt_operations!(@method renew_shared(store, claims: &[($crate::Claim, $crate::Mode)])
            -> Vec<Result<$crate::SharedRenewal, $crate::StoreError>> {
            let results = Operations::renew(store, Holds::Shared(claims)).await;
            results.into_iter().map(|result| result?.into_shared()).collect()
        });
        $crate::adapt_operations!(@method release(store, claim: &$crate::Claim)
            -> Result<$crate::Release, $crate::StoreError> {
            Operations::release(store, claim, Mode::Exclusive).await
        });
        $crate::adapt_operations!(@method release_shared(store, claim: &$crate::Claim)
            -> Result<$crate::Release, $crate::StoreError> {
            Operations::release(store, claim, Mode::READ).await
        });
    };
}
