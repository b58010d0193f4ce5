//! Helpers for the MySQL tests.

use std::sync::Arc;

use integration_tests::{claims::PATIENCE, servers::mysql::MySqlServer};
use lock_core::{Attempt, Claim, DistributedLock, Error, HoldId, Mode, StoreErrorKind};
use lock_mysql::{MySqlLock, MySqlLockBuilder};

/// A unique table prefix on the shared server.
pub(crate) struct Fixture {
    pub(crate) server: Arc<MySqlServer>,
    pub(crate) prefix: String,
}

impl Fixture {
    pub(crate) fn shared() -> Self {
        Self {
            server: MySqlServer::shared(),
            prefix: format!("p{:x}", HoldId::random().as_u128() as u64),
        }
    }

    pub(crate) fn builder(&self) -> MySqlLockBuilder {
        self.builder_at(&self.server.url())
    }

    pub(crate) fn builder_at(&self, url: &str) -> MySqlLockBuilder {
        builder(url).prefix(&self.prefix)
    }

    pub(crate) async fn store(&self) -> MySqlLock {
        self.builder().connect().await.unwrap()
    }

    /// Runs statements in which `PREFIX` stands for the prefix.
    pub(crate) async fn sql(&self, statements: &str) -> Vec<String> {
        self.server
            .sql(&statements.replace("PREFIX", &self.prefix))
            .await
    }
}

/// Returns a builder whose timeout is long enough for a loaded machine.
pub(crate) fn builder(url: &str) -> MySqlLockBuilder {
    MySqlLock::builder(url).unwrap().operation_timeout(PATIENCE)
}

/// Acquires a read lock, which must be granted.
pub(crate) async fn join(store: &MySqlLock, claim: &Claim) {
    let attempt = store
        .try_acquire(&claim.with_mode(Mode::READ))
        .await
        .unwrap();
    assert!(matches!(attempt, Attempt::Granted(_)), "{attempt:?}");
}

/// Checks that connecting fails with this kind of error and this advice, and returns the message.
pub(crate) async fn assert_connect_fails(
    builder: MySqlLockBuilder,
    kind: StoreErrorKind,
    advice: &str,
) -> String {
    let error = builder.connect().await.unwrap_err();
    let Error::Store { source, .. } = &error else {
        panic!("{error:?}");
    };
    let message = format!("{error} {error:?} {source}");
    assert!(
        source.kind() == kind && message.contains(advice),
        "{message}"
    );
    message
}
