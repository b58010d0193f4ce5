//! The capabilities and findings of a pair of stores.

use futures_util::future::try_join3;

use super::{Both, side::Side};
use crate::{Capabilities, Durability, Fairness, Finding, Sharing, StoreError, TokenSource};

impl Both {
    pub(super) fn weaker_capabilities(&self) -> Capabilities {
        let (mut both, old) = (self.new.store.capabilities(), self.old.store.capabilities());
        both.also = Some(old.store);
        both.in_order = false;
        both.is_combined = true;
        if old.fairness != Fairness::Fifo {
            both.fairness = old.fairness;
        }
        both.min_ttl = both.min_ttl.max(old.min_ttl);
        if old.max_ttl < both.max_ttl {
            (both.max_ttl, both.max_ttl_setting) = (old.max_ttl, old.max_ttl_setting);
        }
        if matches!(
            (both.durability, old.durability),
            (Durability::Replicated, _) | (_, Durability::Volatile)
        ) {
            both.durability = old.durability;
        }
        if matches!(
            (both.sharing, old.sharing),
            (Sharing::Full, _) | (_, Sharing::None)
        ) {
            both.sharing = old.sharing;
        }
        both.warn(attribute(&self.old, old.findings()));
        both.warn(self.unnamed_move(old.tokens));
        both
    }

    pub(super) async fn findings(&self) -> Result<Vec<Finding>, StoreError> {
        let (new, old) = (&self.new, &self.old);
        let examined = (
            new.named(new.store.examine()),
            old.named(old.store.examine()),
        );
        let (mut findings, of_old, is_switched) =
            try_join3(examined.0, examined.1, self.is_switched()).await?;
        findings.extend(attribute(old, of_old));
        findings.push(Finding::note(
            "also",
            format!("every lock is held in {new} and in {old}"),
            "no lock is granted while either is unavailable",
        ));
        findings.extend(self.unnamed_move(old.store.capabilities().tokens));
        if !is_switched && let Some((key, asker)) = self.held_only_in_new_store().await? {
            findings.push(Finding::warning(
                "move",
                format!("lock {key} is held only in the new store, by {asker}"),
                "that process ignores `also`, and does not exclude processes that use only the old store",
            ));
        }
        findings.extend(self.marker.as_ref().map(|marker| {
            let name = &marker.name;
            if is_switched {
                Finding::ok(
                    "move",
                    format!("move {name} has switched to the new store's tokens"),
                )
            } else {
                Finding::note(
                    "move",
                    format!("move {name} still uses the old store's tokens"),
                    "run `distlock move` before any process drops the old store",
                )
            }
        }));
        Ok(findings)
    }

    fn unnamed_move(&self, old_tokens: TokenSource) -> Option<Finding> {
        (self.marker.is_none() && old_tokens != TokenSource::None).then(|| {
            Finding::warning(
                "move",
                "`move` is not set, so the tokens of two stores are in use at once",
                "fences may reject valid holders",
            )
        })
    }
}

fn attribute(side: &Side, mut findings: Vec<Finding>) -> Vec<Finding> {
    for finding in &mut findings {
        finding.what = format!("in {side}, {}", finding.what);
    }
    findings
}
