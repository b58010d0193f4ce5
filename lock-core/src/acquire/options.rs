//! The options of an acquisition, for one lock or for several.

use std::{sync::Arc, time::Duration};

use crate::{
    Asker, Error, LockKey, Mode, Moment, OwnerId, Result, Ttl, Wait,
    acquire::{acquisition::Acquisition, retry::Deadlines},
    client::{Inner, owner::FirstUse, shutdown::Phase},
    types::ttl,
};

/// The caller's options, which default to the client's.
#[derive(Debug)]
pub(crate) struct AcquireOptions {
    pub(crate) ttl: Duration,
    pub(crate) wait: Wait,
    pub(crate) max_hold: Option<Duration>,
    pub(crate) min_hold: Option<Duration>,
    pub(crate) label: Option<String>,
    pub(crate) owner: Option<OwnerId>,
    pub(crate) first_use: Option<FirstUse>,
    pub(crate) manual: bool,
    /// Whether this is a scheduled job, which has no caller who could retry.
    pub(crate) is_scheduled: bool,
    /// For an upgrade, when the `max_hold` of the shared hold ends.
    pub(crate) upgrade_until: Option<Moment>,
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
            first_use: None,
            manual: false,
            is_scheduled: false,
            upgrade_until: None,
        }
    }

    /// Validates the options and starts the wait for one lock. Sends nothing.
    pub(crate) fn start<'a>(
        &self,
        inner: &'a Arc<Inner>,
        key: LockKey,
        mode: Mode,
    ) -> Result<Acquisition<'a>> {
        inner.check_open(Phase::Closed)?;
        inner.check_risks()?;
        let is_holder = self.upgrade_until.is_some() || self.reenters_in_drain(inner, &key)?;
        let ttl = ttl::checked(self.ttl)?;
        inner.check_ttl(ttl)?;
        let first_ttl = self
            .checked_min_hold(inner)?
            .map_or(ttl, |min| min.max(ttl));
        let asker = match &self.label {
            Some(label) => Arc::new(Asker::this_process(Some(label))?),
            None => inner.asker.clone(),
        };
        inner.check_mode("acquire", &key, mode)?;
        Ok(Acquisition {
            inner,
            metrics: inner.metrics.of(&key),
            key,
            mode,
            ttl,
            first_ttl,
            asker,
            deadlines: Deadlines {
                started: inner.clock.now(),
                wait: match self.wait {
                    Wait::AtMost(limit) => limit.into(), // `Wait::No` if it is zero
                    wait => wait,
                },
                operation_timeout: inner.options.operation_timeout,
                // A test's clock may stand still, and the call would then never return.
                outlasts_errors: self.is_scheduled && !inner.options.has_custom_clock,
            },
            paused_start: inner.paused_time(),
            max_hold: self.max_hold,
            min_hold: self.min_hold.unwrap_or_default(),
            manual: self.manual,
            owner: self.owner,
            may_reenter: self.owner != self.first_use.as_ref().and_then(FirstUse::unused_owner),
            not_after: self.upgrade_until.unwrap_or(Moment::NEVER),
            is_holder,
            holds_others: false,
        })
    }

    /// Whether this is a reentrant call during a drain. Fails with `Error::Closed` for any other call during a drain.
    fn reenters_in_drain(&self, inner: &Inner, key: &LockKey) -> Result<bool> {
        if !inner.lifecycle.has_reached(Phase::Draining) {
            return Ok(false);
        }
        match self.owner {
            Some(owner) if !inner.watchdog.holds_of(owner, key).is_empty() => Ok(true),
            _ => Err(Error::Closed),
        }
    }

    /// Checks `max_hold` and `min_hold`, and returns the lease that `min_hold` needs.
    fn checked_min_hold(&self, inner: &Inner) -> Result<Option<Ttl>> {
        let invalid = |what| Err(Error::InvalidConfig { what });
        if self.max_hold.is_some_and(|max| max.is_zero()) {
            return invalid("max_hold is zero; it must be greater than zero".into());
        }
        let Some(min) = self.min_hold else {
            return Ok(None);
        };
        let longest_lease = inner.max_ttl.as_duration();
        match self.max_hold {
            _ if min.is_zero() => invalid("min_hold is zero; it must be greater than zero".into()),
            Some(max) if min > max => invalid(format!(
                "min_hold is {min:?}; it must be at most max_hold, {max:?}"
            )),
            _ if min > longest_lease => invalid(format!(
                "min_hold is {min:?}; it must be at most this store's longest lease, {}",
                inner.describe_max_ttl()
            )),
            _ => Ok(Some(Ttl::new(min)?)),
        }
    }
}
