//! Opens the store of a URL.

use std::sync::Arc;

use lock_core::{
    backend::config::{Opening, StoreConfig, Target},
    with_recorded_offset,
};

use crate::{
    DistributedLock, Error, LockClient, Result, TokenOffset, split_token_offset,
    stores::{STORES, Store},
};

/// Opens the store of `url`, and returns a client with the default options.
///
/// # Errors
///
/// Same as [`open`], and [`Error::InvalidConfig`] for a store that can grant a lock twice while it is healthy; see
/// [`allow`](crate::LockClientBuilder::allow).
///
/// # Cancel safety
///
/// This function is cancel safe.
pub async fn connect(url: &str) -> Result<LockClient> {
    LockClient::builder(open(url).await?).build()
}

/// Opens the store of `url`; the [crate's page](crate) lists the schemes.
///
/// Each call with `memory:` opens a new store. Every URL accepts the parameter `token_offset`; see
/// [`TokenOffset`]. If a move has recorded a larger offset in the store, that one applies.
///
/// # Errors
///
/// * [`Error::InvalidConfig`] for an invalid URL. For a store that is not compiled in, it names the feature.
///   It does not repeat the URL, which may contain a password.
/// * [`Error::Store`] if the store is unreachable or rejects the client.
///
/// # Cancel safety
///
/// This function is cancel safe.
pub async fn open(url: &str) -> Result<Arc<dyn DistributedLock>> {
    if is_plain(url) {
        let what = ONLY_AS_ALSO.to_owned();
        return Err(Error::InvalidConfig { what });
    }
    prepare(Target::new(url))?.await
}

pub(crate) const ONLY_AS_ALSO: &str =
    "plain locks have no queue and no fencing tokens, so they only work in the setting `also`";

/// Whether `url` names the locks of other libraries.
pub(crate) fn is_plain(url: &str) -> bool {
    let scheme = url
        .split_once(':')
        .map(|(scheme, _)| scheme.to_ascii_lowercase());
    scheme.is_some_and(|scheme| scheme.ends_with("+plain"))
}

/// Parses the URL, and returns a future that opens its store with the default settings.
pub(crate) fn prepare(target: Target<'_>) -> Result<Opening> {
    prepare_with(target, None, TokenOffset::default())
}

/// Like [`prepare`], with the store's section of the settings, and the offset to use if the URL has none.
pub(crate) fn prepare_with(
    target: Target<'_>,
    section: Option<&dyn StoreConfig>,
    offset: TokenOffset,
) -> Result<Opening> {
    let (url, in_url) = split_token_offset(target.url)?;
    let target = Target {
        url: &url,
        ..target
    };
    let opening = match section {
        Some(section) => section.open(target)?,
        None => prepare_defaults(target)?,
    };
    let offset = in_url.unwrap_or(offset);
    Ok(Box::pin(async move {
        Ok(with_recorded_offset(offset.apply(opening.await?)))
    }))
}

fn prepare_defaults(target: Target<'_>) -> Result<Opening> {
    let Some(store) = Store::of(target.url) else {
        // The error omits the scheme, which in a malformed URL may be a secret.
        let schemes = STORES.iter().flat_map(Store::schemes);
        let schemes: Vec<_> = schemes.map(|scheme| format!("`{scheme}:`")).collect();
        let what = format!(
            "the store URL must begin with one of {}",
            schemes.join(", ")
        );
        return Err(Error::InvalidConfig { what });
    };
    match store.defaults() {
        Some(config) => config.open(target),
        // Settings that name such a store are valid; only opening it fails.
        None => Ok(Box::pin(async {
            let name = store.name;
            let what =
                format!("the store of the URL is not compiled in; enable the feature `{name}`");
            Err(Error::InvalidConfig { what })
        })),
    }
}

/// Returns the name of the feature for the store of `url`.
#[doc(hidden)]
pub fn store_of(url: &str) -> Option<&'static str> {
    Store::of(url).map(|store| store.name)
}
