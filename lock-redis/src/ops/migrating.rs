//! Renewing, releasing and reading a lock while its slot is being migrated.
//!
//! A node then refuses a script unless all its keys exist there (`getNodeByQuery` in `cluster.c`), and most
//! scripts name keys that need not exist. So these operations name as few as possible. They return `None` if they
//! do not apply, and the caller keeps retrying the regular script.

use lock_core::{Claim, LockKey, Release, Renewal, backend::Membership};
use redis::Value;

use crate::{
    node::Node,
    record::{Part, int, permits_and_limit, text},
};

impl Node {
    /// Renews a shared hold one key at a time, because the keys may be on two nodes. The claim comes last: if it
    /// still has the group's token, the member's lease was extended in time.
    pub(crate) async fn renew_migrating(&self, claim: &Claim) -> Option<Renewal> {
        let (permits, _) = permits_and_limit(claim.mode);
        let member = self
            .step("member", claim, &[Part::Members], permits)
            .await?;
        let [token, holds, request] = member.as_sequence()? else {
            return None;
        };
        self.step("lease", claim, &[Part::Leases], 0).await?;
        let token = text(token)?.parse().ok()?;
        let group = self.step("group", claim, &[Part::Claim], token).await?;
        let [founder, reason] = group.as_sequence()? else {
            return None;
        };
        let mut membership = Membership::new(
            self.granted_ttl(claim.ttl),
            u32::try_from(int(holds)?).ok()?,
            lock_core::FencingToken::new(token)?,
            text(founder)?.parse().ok()?,
        );
        // As `request_for` in lib/group.lua.
        let reason = text(reason).filter(|it| !it.is_empty());
        let reason = reason.map(|reason| text(request).unwrap_or(reason));
        membership.revocation = reason.filter(|it| !it.is_empty()).map(Into::into);
        Some(membership.renewed(claim))
    }

    /// Releases an owner's only hold. Waiters are not notified; they cannot acquire the lock yet.
    pub(crate) async fn release_migrating(&self, claim: &Claim) -> Option<Release> {
        if self
            .step("release", claim, &[Part::Claim], 0)
            .await
            .is_none()
        {
            let parts = [Part::Claim, Part::Members, Part::Leases];
            self.step("leave", claim, &parts, 0).await?;
        }
        Some(Release::Released { holds: 0 })
    }

    /// The reply of inspect.lua for a lock, without its waiters.
    pub(crate) async fn read_migrating(&self, key: &LockKey) -> Option<Value> {
        let script = &self.batcher.scripts.inspect;
        let reply = self.batcher.run(script, key, &[Part::Claim], |_| ());
        reply.await.ok()?.value.as_sequence()?.first().cloned()
    }

    /// Runs a step of migrating.lua.
    async fn step(&self, step: &str, claim: &Claim, parts: &[Part], value: u64) -> Option<Value> {
        let script = &self.batcher.scripts.migrating;
        let reply = self.batcher.run(script, &claim.key, parts, |command| {
            command
                .arg(step)
                .arg(claim.owner.to_string())
                .arg(claim.hold.to_string())
                .arg(self.granted_ttl(claim.ttl).as_millis())
                .arg(value);
        });
        let reply = reply.await.ok()?;
        let is_release = ["release", "leave"].contains(&step);
        let is_confirmed = reply.value != Value::Nil && (is_release || reply.missing.is_none());
        is_confirmed.then_some(reply.value)
    }
}
