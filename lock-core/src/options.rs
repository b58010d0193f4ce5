//! The options of an acquisition, for one lock or for several.

use std::{sync::Arc, time::Duration};

use crate::{
    Asker, Error, LockKey, Mode, OwnerId, Result, Ttl, Wait, client::Inner, compete::Acquisition,
    ttl,
};

/// The options as the caller has set them; the client's apply where nothing is set.
#[derive(Debug)]
pub(crate) struct AcquireOptions {
    pub(crate) ttl: Duration,
    pub(crate) wait: Wait,
    pub(crate) max_hold: Option<Duration>,
    pub(crate) min_hold: Option<Duration>,
    pub(crate) label: Option<String>,
    pub(crate) owner: Option<OwnerId>,
    pub(crate) manual: bool,
    /// Whether the owner holds the lock in this process and asks for more of it.
    pub(crate) is_upgrade: bool,
}

impl AcquireOptions {
    pub(crate) fn of(client: &Inner) -> Self {
        Self {
            ttl: client.options.ttl,
            wait: client.options.wait,
            max_hold: client.options.max_hold,
            min_hold: None,
            label: None,
            owner: None,
            manual: false,
            is_upgrade: false,
        }
    }

    /// Validates the options and starts the wait for one lock. Sends nothing.
    pub(crate) fn start<'a>(
        &self,
        inner: &'a Arc<Inner>,
        key: LockKey,
        mode: Mode,
    ) -> Result<Acquisition<'a>> {
        inner.check_open()?;
        let ttl = self.checked_ttl()?;
        inner.check_ttl(ttl)?;
        let asker = match &self.label {
            Some(label) => Arc::new(Asker::this_process(Some(label))?),
            None => inner.asker.clone(),
        };
        inner.check_mode(&key, mode)?;
        Ok(Acquisition {
            inner,
            metrics: inner.metrics.of(&key),
            key,
            mode,
            ttl,
            asker,
            wait: match self.wait {
                Wait::AtMost(limit) => limit.into(), // `Wait::No` if it is zero
                wait => wait,
            },
            max_hold: self.max_hold,
            min_hold: self.min_hold.unwrap_or_default(),
            manual: self.manual,
            owner: self.owner,
            is_upgrade: self.is_upgrade,
            started: inner.clock.now(),
        })
    }

    fn checked_ttl(&self) -> Result<Ttl> {
        if self.max_hold.is_some_and(|max| max.is_zero()) {
            return Err(Error::InvalidConfig {
                what: "max_hold is zero; it must be longer".into(),
            });
        }
        let ttl = ttl::checked(self.ttl)?;
        let Some(min) = self.min_hold else {
            return Ok(ttl);
        };
        let longest = Ttl::MAX.as_duration();
        let longest = self.max_hold.unwrap_or(longest).min(longest);
        if min.is_zero() || min > longest {
            return Err(Error::InvalidConfig {
                what: format!(
                    "min_hold is {min:?}; it must be above zero and at most {longest:?}, \
                     the longest time that the lock may be held"
                ),
            });
        }
        Ok(ttl.max(Ttl::new(min)?))
    }
}
