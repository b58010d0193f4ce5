//! Tests of the scheduler alone, which supply the time and the replies.

use super::*;
use crate::{
    Asker, FencingToken, HoldId, LockKey, LostReason, Mode, OwnerId, Ttl,
    metrics::Metrics,
    watchdog::held::{GrantInfo, HoldOptions},
};

const MS: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);
const NOW: Moment = Moment::from_nanos(1_000_000_000_000);

fn ttl(length: Duration) -> Ttl {
    Ttl::new(length).unwrap()
}

fn claim() -> Claim {
    Claim {
        key: LockKey::new("k").unwrap(),
        owner: OwnerId::random(),
        hold: HoldId::random(),
        mode: Mode::Exclusive,
        ttl: ttl(30 * SECOND),
        queue: false,
        asker: Arc::new(Asker::new(None, "host".into(), 1).unwrap()),
    }
}

/// Watches a lock that requested 30 s and was granted `length` at `sent`.
fn watch(
    scheduler: &mut RenewalScheduler,
    id: u64,
    sent: Moment,
    length: Duration,
) -> (Arc<Held>, bool) {
    watch_with(scheduler, id, sent, length, false)
}

fn watch_with(
    scheduler: &mut RenewalScheduler,
    id: u64,
    sent: Moment,
    length: Duration,
    manual: bool,
) -> (Arc<Held>, bool) {
    let granted = LeaseStart {
        sent,
        ttl: ttl(length),
    };
    let claim = claim();
    let hold_options = HoldOptions {
        grant_info: GrantInfo {
            mode: Mode::Exclusive,
            token: FencingToken::new(1).unwrap(),
            founder: claim.owner,
        },
        others: 0,
        ttl: claim.ttl,
        not_after: Moment::NEVER,
        max_hold: None,
        min_hold_end: sent,
        manual,
        renew_every: None,
        reentrant: false,
        attempt_in_flight: false,
        holding: Arc::new(Metrics::new("scheduler", None, false)).holding(sent),
    };
    let held = Arc::new(Held::new(id, claim, granted, hold_options));
    let wakes = scheduler.watch(held.clone(), granted);
    (held, wakes)
}

/// A scheduler that renews no lock early.
fn connected() -> RenewalScheduler {
    RenewalScheduler {
        connected: true,
        ..RenewalScheduler::default()
    }
}

/// The locks that are renewed in a round at `now`.
fn renewed(scheduler: &mut RenewalScheduler, now: Moment) -> Vec<u64> {
    let round = scheduler.round(now);
    round.renew.iter().map(|held| held.id).collect()
}

fn refused() -> StoreError {
    StoreError::transient("refused by the test")
}

#[test]
fn renew_all_makes_every_renewal_due() {
    let mut scheduler = RenewalScheduler::default();
    watch(&mut scheduler, 1, NOW, 30 * SECOND);
    watch(&mut scheduler, 2, NOW, 300 * SECOND);
    assert_eq!(renewed(&mut scheduler, NOW + SECOND), [0_u64; 0]);
    assert_eq!(scheduler.renew_all(NOW + SECOND), 2);
    let mut now = renewed(&mut scheduler, NOW + SECOND);
    now.sort_unstable();
    assert_eq!(now, [1, 2]);
    assert_eq!(
        renewed(&mut scheduler, NOW + SECOND),
        [0_u64; 0],
        "renewed twice"
    );
}

#[test]
fn round_renews_once_at_third_of_ttl() {
    let mut scheduler = connected();
    assert_eq!(scheduler.round(NOW).next, Moment::NEVER);
    let (held, wakes) = watch(&mut scheduler, 1, NOW, 30 * SECOND);
    assert!(wakes, "an idle watchdog must be woken");
    assert_eq!(scheduler.round(NOW).next, NOW + SECOND);
    let (_, wakes) = watch(&mut scheduler, 2, NOW, 30 * SECOND);
    assert!(!wakes, "the watchdog already wakes in time");
    scheduler.forget(2);
    assert_eq!(renewed(&mut scheduler, NOW + 8 * SECOND), [0_u64; 0]);
    assert_eq!(renewed(&mut scheduler, NOW + 11 * SECOND), [1]);
    assert_eq!(renewed(&mut scheduler, NOW + 12 * SECOND), [0_u64; 0]);

    // The next renewal is scheduled from when the last one was sent.
    let (sent, ttl) = (NOW + 11 * SECOND, ttl(30 * SECOND));
    assert!(held.renewed(sent + 5 * SECOND, LeaseStart { sent, ttl }));
    scheduler.answered(1, Some(LeaseStart { sent, ttl }));
    assert_eq!(renewed(&mut scheduler, sent + 8 * SECOND), [0_u64; 0]);
    assert_eq!(renewed(&mut scheduler, sent + 11 * SECOND), [1]);
}

/// A renewal may join a batch a thirtieth of its TTL early, and 250 ms at most.
#[test]
fn round_batches_nearly_due_renewals() {
    for (length, early) in [(6 * SECOND, 200 * MS), (9 * SECOND, 250 * MS)] {
        let mut scheduler = connected();
        for (id, after) in [(1, Duration::ZERO), (2, early), (3, early + MS)] {
            watch(&mut scheduler, id, NOW, length);
            scheduler.plan_new();
            let watched = scheduler.watched.get_mut(&id).unwrap();
            watched.renew_at = NOW + SECOND + after;
            watched.index(id, &mut scheduler.due);
        }
        assert_eq!(renewed(&mut scheduler, NOW + 999 * MS), [0_u64; 0]);
        assert_eq!(renewed(&mut scheduler, NOW + SECOND), [1, 2]);
        assert_eq!(renewed(&mut scheduler, NOW + SECOND + early + MS), [3]);
    }
}

#[test]
fn retry_delay_fits_in_remaining_lease() {
    for (failures, max) in [(1, 2), (2, 4), (3, 8), (4, 8), (40, 8)] {
        let delay = retry_delay(32 * SECOND, failures);
        assert!(delay >= max * SECOND / 2, "{failures}: {delay:?}");
        assert!(delay < max * SECOND, "{failures}: {delay:?}");
    }
    let mut scheduler = RenewalScheduler::default();
    let (held, _) = watch(&mut scheduler, 1, NOW, 30 * SECOND);
    let now = NOW + 11 * SECOND;
    assert_eq!(renewed(&mut scheduler, now), [1]);
    held.renewal_failed(&refused());
    scheduler.failed(1, now);
    let soonest = held.lease.valid_for(now) / 32;
    assert_eq!(renewed(&mut scheduler, now + soonest - MS), [0_u64; 0]);
    assert_eq!(renewed(&mut scheduler, now + 2 * soonest), [1]);
    // Without a reply the lock is lost at its deadline, and nothing is left to do.
    assert_eq!(renewed(&mut scheduler, NOW + 30 * SECOND), [0_u64; 0]);
    assert_eq!(held.lease.state(), Err(LostReason::Unreachable));
    assert_eq!(scheduler.watched(), 0);
}

/// The warning comes a third of the TTL before the deadline, and again after each manual renewal.
#[test]
fn round_signals_expiring_once_per_lease() {
    let mut scheduler = RenewalScheduler::default();
    let (held, _) = watch(&mut scheduler, 1, NOW, 30 * SECOND);
    let mut sent = NOW;
    for _ in 0..2 {
        assert_eq!(renewed(&mut scheduler, sent + 11 * SECOND), [1]);
        let warning = held.expiring_at();
        for (at, warnings) in [(warning - MS, 0), (warning, 1), (warning + MS, 0)] {
            assert_eq!(scheduler.round(at).expiring.len(), warnings);
        }

        scheduler.failed(1, warning);
        sent = warning + MS;
        let granted = LeaseStart {
            sent,
            ttl: ttl(30 * SECOND),
        };
        assert!(held.renewed(sent, granted));
        scheduler.renewed(1, granted);
        assert_eq!(renewed(&mut scheduler, sent + 8 * SECOND), [0_u64; 0]);
    }
}

#[test]
fn withdrawal_pause_grows_up_to_30_seconds() {
    let mut withdrawal = Withdrawal::certain(claim(), NOW, NOW);
    let pauses = [(1, 50), (2, 200), (3, 450), (24, 28_800), (25, 30_000)];
    for (tries, millis) in pauses {
        withdrawal.tries = tries;
        assert_eq!(withdrawal.pause(), millis * MS);
    }
}

/// Runs a withdrawal against `answer`. Returns the number of tries and the time of the last.
fn tries(
    withdrawal: Withdrawal,
    answer: impl Fn(Moment) -> Result<Release, StoreError>,
) -> (u32, Moment) {
    let mut scheduler = RenewalScheduler::default();
    scheduler.withdraw(withdrawal);
    let (mut tries, mut last, mut now) = (0, NOW, NOW);
    loop {
        let round = scheduler.round(now);
        for withdrawal in round.withdraw {
            assert!(!scheduler.has_withdrawn());
            (tries, last) = (tries + 1, now);
            scheduler.withdrawn(withdrawal, now, answer(now));
        }
        let next = scheduler.round(now).next;
        if next == Moment::NEVER {
            return (tries, last);
        }
        now = next;
    }
}

#[test]
fn withdrawal_stops_when_certain_or_past_deadline() {
    let certain = || Withdrawal::certain(claim(), NOW, NOW);
    let uncertain = || Withdrawal::uncertain(claim(), NOW, 5 * SECOND);
    let released = |_| Ok(Release::NotHeld);
    assert_eq!(tries(certain(), released), (1, NOW));
    let forbidden = |_| Err(StoreError::permanent("forbidden by the test"));
    assert_eq!(tries(uncertain(), forbidden), (1, NOW));
    // After 0, 50, 250 and 700 ms; the next would be after a second and a half.
    let failed = |_| Err(refused());
    assert_eq!(tries(certain(), failed), (4, NOW + 700 * MS));
    // An attempt in flight may be granted until the timeout and a whole TTL are over.
    let (count, last) = tries(uncertain(), released);
    assert_eq!((count, last), (13, NOW + 32_500 * MS));
    assert_eq!(
        tries(certain().not_before(NOW + SECOND), released),
        (1, NOW + SECOND)
    );
    let later = certain().not_before(NOW + SECOND);
    assert_eq!(tries(later, failed), (4, NOW + 1700 * MS));
}

#[test]
fn withdrawal_of_waiter_outlasts_outage() {
    let waiter = || Withdrawal::certain(claim(), NOW, NOW).of_waiter();
    for (outage, latest) in [(SECOND, 2 * SECOND), (300 * SECOND, 330 * SECOND)] {
        let answered = |at: Moment| {
            if at < NOW + outage {
                return Err(refused());
            }
            Ok(Release::Withdrawn)
        };
        let (_, last) = tries(waiter(), answered);
        assert!((NOW + outage..=NOW + latest).contains(&last), "{last:?}");
    }
    let (_, last) = tries(waiter(), |_| Err(refused()));
    assert!(last > NOW + 500 * SECOND, "{last:?}");
}

/// Others may be waiting for the lock, and a renewal whose reply is lost takes long to time out.
#[test]
fn withdraw_does_not_wait_for_renewal_in_flight() {
    let mut scheduler = RenewalScheduler::default();
    watch(&mut scheduler, 1, NOW, SECOND);
    let now = NOW + SECOND / 2;
    assert_eq!(renewed(&mut scheduler, now), [1]);
    scheduler.forget(1);
    scheduler.withdraw(Withdrawal::certain(claim(), now, now).of_guard());
    assert_eq!(scheduler.round(now).withdraw.len(), 1);
    scheduler.failed(1, now);
    assert_eq!(scheduler.watched(), 0);
}

#[test]
fn round_connects_before_first_renewal_of_held_lock() {
    let mut scheduler = RenewalScheduler::default();
    watch(&mut scheduler, 1, NOW, 6 * SECOND);
    let round = scheduler.round(NOW);
    assert!(round.renew.is_empty());
    assert_eq!(round.next, NOW + SECOND / 2);
    scheduler.forget(1);
    let round = scheduler.round(round.next);
    assert!(round.renew.is_empty());
    assert_eq!(round.next, Moment::NEVER);

    watch(&mut scheduler, 2, NOW, 6 * SECOND);
    assert_eq!(renewed(&mut scheduler, NOW + SECOND / 2), [2]);
    let again = scheduler.round(NOW + SECOND).renew;
    assert!(again.is_empty(), "connected twice");

    let (now, ttl) = (NOW + SECOND, ttl(6 * SECOND));
    scheduler.answered(2, Some(LeaseStart { sent: now, ttl }));
    scheduler.forget(2);
    watch(&mut scheduler, 3, now, 6 * SECOND);
    let round = scheduler.round(now + SECOND);
    assert!(round.renew.is_empty(), "already connected");
}

#[test]
fn close_limits_withdrawal_retries() {
    let mut scheduler = RenewalScheduler::default();
    assert!(!scheduler.round(NOW).finished);
    let later = Withdrawal::certain(claim(), NOW, NOW).not_before(NOW + SECOND);
    scheduler.withdraw(later);
    assert!(
        scheduler.has_withdrawn(),
        "delayed withdrawals do not count"
    );
    scheduler.withdraw(Withdrawal::uncertain(claim(), NOW, SECOND));
    assert!(!scheduler.has_withdrawn());
    let (mut now, mut tries) = (NOW, Vec::new());
    loop {
        let round = scheduler.round(now);
        if round.finished {
            break;
        }
        for withdrawal in round.withdraw {
            tries.push(now.since(NOW).as_millis());
            scheduler.withdrawn(withdrawal, now, Ok(Release::NotHeld));
            assert!(scheduler.has_withdrawn(), "one confirmation is enough");
        }
        if tries.len() == 1 {
            scheduler.close(now);
        }
        now = scheduler.round(now).next.min(now + SECOND);
    }
    assert_eq!(tries, [0, 50, 250, 700, 1500]);
}

#[test]
fn early_connect_skips_manual_renewal_locks() {
    let mut scheduler = RenewalScheduler::default();
    watch(&mut scheduler, 0, NOW, 30 * SECOND);
    for id in 1..100 {
        watch_with(&mut scheduler, id, NOW, 30 * SECOND, true);
    }
    assert_eq!(renewed(&mut scheduler, NOW + 3 * SECOND), [0]);
}

#[test]
fn early_connect_skips_lost_locks() {
    let mut scheduler = RenewalScheduler::default();
    let (held, _) = watch(&mut scheduler, 0, NOW, 30 * SECOND);
    held.gone(true, NOW);
    assert!(scheduler.round(NOW + 3 * SECOND).renew.is_empty());
}
