//! Reads the locks of a store periodically.

use std::{
    collections::HashMap,
    time::{Duration, Instant},
};

use distlock::{FencingToken, GroupInfo, LockClient, LockInfo, LockKey, Page};

use crate::sharing;

/// The locks at one moment.
#[derive(Clone, Debug, Default)]
pub(crate) struct View {
    /// Sorted by the number of waiters, then by name.
    pub(crate) locks: Vec<LockInfo>,
    /// The members of the first shared locks.
    pub(crate) groups: HashMap<LockKey, GroupInfo>,
    pub(crate) rates: Rates,
}

/// The changes, as far as sampling shows them.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct Rates {
    /// New grants in a second, over the last ten seconds.
    pub(crate) grants: f64,
    /// Grants that disappeared when their lease had ended, since the start: each of them matters.
    pub(crate) losses: u64,
}

/// Reads the locks, and compares them with the previous time.
#[derive(Debug)]
pub(crate) struct Observer {
    client: LockClient,
    prefix: String,
    changes: Changes,
    /// When to read them again.
    next: Instant,
}

/// Short enough to show a new holder within a second.
const PAUSE: Duration = Duration::from_millis(600);

/// The number of locks on a page: a thousand, with room for new ones.
pub(crate) const PAGE: usize = 2000;

/// For how many shared locks to read the members, which takes a request each.
const MAX_GROUPS: usize = 50;

/// How many pages to read in a second at most.
const MAX_PAGES: u32 = 2;

impl Observer {
    pub(crate) fn new(client: LockClient, prefix: String) -> Self {
        Self {
            client,
            prefix,
            changes: Changes::default(),
            next: Instant::now(),
        }
    }

    /// Waits until it is time, and reads the locks.
    ///
    /// May be dropped at any time.
    pub(crate) async fn read(&mut self) -> distlock::Result<View> {
        tokio::time::sleep_until(self.next.into()).await;
        self.next = Instant::now() + PAUSE;
        let mut locks = Vec::new();
        let mut page = Page {
            limit: PAGE,
            cursor: None,
        };
        let mut pages = 0;
        loop {
            let answer = self.client.list(&self.prefix, page.clone()).await?;
            pages += 1;
            locks.extend(answer.locks);
            match answer.next {
                Some(cursor) => page.cursor = Some(cursor),
                None => break,
            }
        }
        let now = Instant::now();
        self.next = now + PAUSE.max(Duration::from_secs(1) * pages / MAX_PAGES);
        locks.sort_by(|a, b| {
            let by_waiters = b.waiters.len().cmp(&a.waiters.len());
            by_waiters.then_with(|| a.key.cmp(&b.key))
        });
        let rates = self.changes.compare(&locks, now);
        let groups = sharing::groups(&self.client, &locks, MAX_GROUPS).await;
        Ok(View {
            locks,
            groups,
            rates,
        })
    }
}

/// Compares the locks with those of the previous time.
#[derive(Debug, Default)]
struct Changes {
    began: Option<Instant>,
    last: HashMap<LockKey, Grant>,
    /// The numbers of new grants, with their times.
    grants: Vec<(Instant, u32)>,
    losses: u64,
}

#[derive(Debug)]
struct Grant {
    token: FencingToken,
    /// The end of the lease without another renewal.
    end: Instant,
}

impl Changes {
    const WINDOW: Duration = Duration::from_secs(10);

    fn compare(&mut self, locks: &[LockInfo], now: Instant) -> Rates {
        let held = locks.iter().filter_map(|info| {
            let holder = info.holder.as_ref()?;
            let grant = Grant {
                token: holder.token,
                end: now + holder.remaining,
            };
            Some((info.key.clone(), grant))
        });
        let held: HashMap<_, _> = held.collect();
        let same = |a: &HashMap<LockKey, Grant>, key: &LockKey, grant: &Grant| {
            a.get(key).is_some_and(|other| other.token == grant.token)
        };
        if self.began.is_some() {
            let new = held.iter().filter(|(key, it)| !same(&self.last, key, it));
            let gone = self.last.iter().filter(|(key, it)| !same(&held, key, it));
            let lost = gone.filter(|(_, grant)| grant.end <= now);
            self.losses += lost.count() as u64;
            self.grants.push((now, new.count() as u32));
        }
        self.last = held;
        let began = *self.began.get_or_insert(now);
        self.grants.retain(|(at, _)| *at + Self::WINDOW > now);
        let time = (now - began).min(Self::WINDOW).as_secs_f64().max(1.0);
        let grants: u32 = self.grants.iter().map(|(_, grants)| grants).sum();
        Rates {
            grants: f64::from(grants) / time,
            losses: self.losses,
        }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::sync::Arc;

    use distlock::{Asker, GroupWaiter, Holder, Member, Mode, OwnerId, Waiter};

    use super::*;

    pub(crate) fn lock(name: &str, token: u64, remaining: Duration) -> LockInfo {
        let asker = |label: &str| {
            let asker = Asker::new(Some(label.into()), "host".into(), 7);
            Arc::new(asker.expect("an asker"))
        };
        LockInfo {
            key: LockKey::new(name).expect("a key"),
            holder: Some(Holder {
                owner: OwnerId::random(),
                asker: asker("holder"),
                token: FencingToken::new(token).expect("a token"),
                holds: 2,
                held_for: Duration::from_secs(3),
                remaining,
                revocation: None,
            }),
            waiters: vec![Waiter {
                owner: OwnerId::random(),
                asker: asker("waiter"),
                waiting_for: Duration::from_secs(1),
            }],
        }
    }

    /// A shared lock with its members and a waiter.
    pub(crate) fn group(members: &[(&str, Mode)], wants: Mode) -> GroupInfo {
        let asker = |label: &str| {
            let asker = Asker::new(Some(label.into()), "host".into(), 7);
            Arc::new(asker.expect("an asker"))
        };
        let second = Duration::from_secs(1);
        let members = members.iter().map(|(label, mode)| {
            Member::new(OwnerId::random(), asker(label), *mode, second, 9 * second)
        });
        let waiter = Waiter {
            owner: OwnerId::random(),
            asker: asker("waiter"),
            waiting_for: second,
        };
        GroupInfo::new(
            members.collect(),
            vec![GroupWaiter::new(waiter, wants)],
            None,
        )
    }

    #[test]
    fn grants_are_counted_for_ten_seconds_and_losses_for_ever() {
        let second = Duration::from_secs(1);
        let start = Instant::now();
        let mut changes = Changes::default();
        let mut compare = |at: u32, locks: &[LockInfo]| changes.compare(locks, start + second * at);
        // Existing locks are no new grants.
        let a = lock("a", 1, 2 * second);
        assert_eq!(compare(0, std::slice::from_ref(&a)), Rates::default());
        // A second lock; the first was renewed.
        let b = lock("b", 2, 30 * second);
        let rates = compare(2, &[a.clone(), b.clone()]);
        assert_eq!((rates.grants, rates.losses), (0.5, 0));
        // The lease of the first has ended; the second was released and taken again.
        let rates = compare(4, &[lock("b", 3, 30 * second)]);
        assert_eq!((rates.grants, rates.losses), (0.5, 1));
        let rates = compare(20, &[lock("b", 3, 30 * second)]);
        assert_eq!((rates.grants, rates.losses), (0.0, 1));
    }
}
