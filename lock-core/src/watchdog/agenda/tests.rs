//! The agenda without a watchdog: a test tells it the time and the replies.

use std::pin::pin;

use futures_util::FutureExt;

use super::*;
use crate::{
    Asker, FencingToken, HoldId, LockKey, LostReason, OwnerId, Ttl,
    metrics::Metrics,
    watchdog::held::{GrantInfo, Terms},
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
        ttl: ttl(30 * SECOND),
        queue: false,
        asker: Arc::new(Asker::new(None, "host".into(), 1).unwrap()),
    }
}

/// Takes a lock under watch that asked for 30 s and was granted `length` at `sent`.
fn watch(agenda: &mut Agenda, id: u64, sent: Moment, length: Duration) -> (Arc<Held>, bool) {
    watch_with(agenda, id, sent, length, false)
}

fn watch_with(
    agenda: &mut Agenda,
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
    let terms = Terms {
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
        holding: Arc::new(Metrics::new("agenda", None, false)).holding(sent),
    };
    let held = Arc::new(Held::new(id, claim, granted, terms));
    let wakes = agenda.watch(held.clone(), granted);
    (held, wakes)
}

/// The locks that are renewed in a round at `now`.
fn renewed(agenda: &mut Agenda, now: Moment) -> Vec<u64> {
    let round = agenda.round(now);
    round.renew.iter().map(|held| held.id).collect()
}

fn refused() -> StoreError {
    StoreError::transient("refused by the test")
}

#[test]
fn all_locks_are_renewed_at_once_when_the_store_may_have_forgotten_them() {
    let mut agenda = Agenda::default();
    watch(&mut agenda, 1, NOW, 30 * SECOND);
    watch(&mut agenda, 2, NOW, 300 * SECOND);
    assert_eq!(renewed(&mut agenda, NOW + SECOND), [0_u64; 0]);
    assert_eq!(agenda.renew_all(NOW + SECOND), 2);
    let mut now = renewed(&mut agenda, NOW + SECOND);
    now.sort_unstable();
    assert_eq!(now, [1, 2]);
    assert_eq!(renewed(&mut agenda, NOW + SECOND), [0_u64; 0], "once each");
}

#[test]
fn a_renewal_is_due_at_a_third_of_the_ttl_and_sent_once() {
    let mut agenda = Agenda::default();
    assert_eq!(agenda.round(NOW).next, Moment::NEVER);
    let (_, wakes) = watch(&mut agenda, 1, NOW, 30 * SECOND);
    assert!(wakes, "the watchdog sleeps for ever");
    assert_eq!(agenda.round(NOW).next, NOW + SECOND);
    let (_, wakes) = watch(&mut agenda, 2, NOW, 30 * SECOND);
    assert!(!wakes, "it is awake before that");
    agenda.forget(2);
    assert_eq!(renewed(&mut agenda, NOW + 8 * SECOND), [0_u64; 0]);
    assert_eq!(renewed(&mut agenda, NOW + 11 * SECOND), [1]);
    assert_eq!(renewed(&mut agenda, NOW + 12 * SECOND), [0_u64; 0]);

    // The next one counts from when the last was sent.
    let (sent, ttl) = (NOW + 11 * SECOND, ttl(30 * SECOND));
    let answer = Renewal::Renewed {
        ttl,
        revocation: None,
    };
    agenda.answered(1, sent, sent + 5 * SECOND, Ok(answer));
    assert_eq!(renewed(&mut agenda, sent + 8 * SECOND), [0_u64; 0]);
    assert_eq!(renewed(&mut agenda, sent + 11 * SECOND), [1]);
}

/// A renewal may join a batch a thirtieth of its TTL early, and 250 ms at most.
#[test]
fn renewals_that_are_nearly_due_join_a_batch() {
    for (length, early) in [(6 * SECOND, 200 * MS), (9 * SECOND, 250 * MS)] {
        let mut agenda = Agenda::default();
        for (id, after) in [(1, Duration::ZERO), (2, early), (3, early + MS)] {
            watch(&mut agenda, id, NOW, length);
            agenda.plan_new();
            let watched = agenda.watched.get_mut(&id).unwrap();
            watched.renew_at = NOW + SECOND + after;
            watched.index(id, &mut agenda.due);
        }
        assert_eq!(renewed(&mut agenda, NOW + 999 * MS), [0_u64; 0]);
        assert_eq!(renewed(&mut agenda, NOW + SECOND), [1, 2]);
        assert_eq!(renewed(&mut agenda, NOW + SECOND + early + MS), [3]);
    }
}

#[test]
fn a_renewal_that_failed_is_repeated_inside_what_is_left() {
    for (failures, max) in [(1, 2), (2, 4), (3, 8), (4, 8), (40, 8)] {
        let delay = retry_delay(32 * SECOND, failures);
        assert!(delay >= max * SECOND / 2, "{failures}: {delay:?}");
        assert!(delay < max * SECOND, "{failures}: {delay:?}");
    }
    let mut agenda = Agenda::default();
    let (held, _) = watch(&mut agenda, 1, NOW, 30 * SECOND);
    let now = NOW + 11 * SECOND;
    assert_eq!(renewed(&mut agenda, now), [1]);
    agenda.answered(1, now, now, Err(refused()));
    let soonest = held.lease.valid_for(now) / 32;
    assert_eq!(renewed(&mut agenda, now + soonest - MS), [0_u64; 0]);
    assert_eq!(renewed(&mut agenda, now + 2 * soonest), [1]);
    // Without a reply the lock is lost at its deadline, and nothing is left to do.
    assert_eq!(renewed(&mut agenda, NOW + 30 * SECOND), [0_u64; 0]);
    assert_eq!(held.lease.state(), Err(LostReason::Unreachable));
    assert_eq!(agenda.watched(), 0);
}

/// The warning comes a third of the TTL before the end, again after each renewal by hand.
#[test]
fn a_holder_is_warned_once_for_each_lease() {
    let mut agenda = Agenda::default();
    let (held, _) = watch(&mut agenda, 1, NOW, 30 * SECOND);
    let mut sent = NOW;
    for _ in 0..2 {
        assert_eq!(renewed(&mut agenda, sent + 11 * SECOND), [1]);
        let warning = held.expiring_at();
        let mut told = pin!(held.changed.notified());
        agenda.round(warning - MS);
        assert!(told.as_mut().now_or_never().is_none());
        agenda.round(warning);
        assert!(told.now_or_never().is_some());
        let told = held.changed.notified();
        agenda.round(warning + MS);
        assert!(told.now_or_never().is_none());

        agenda.answered(1, warning, warning, Err(refused()));
        sent = warning + MS;
        let granted = LeaseStart {
            sent,
            ttl: ttl(30 * SECOND),
        };
        assert!(held.renewed(sent, granted));
        agenda.renewed(1, granted);
        assert_eq!(renewed(&mut agenda, sent + 8 * SECOND), [0_u64; 0]);
    }
}

#[test]
fn a_withdrawal_is_repeated_ever_more_slowly() {
    let mut withdrawal = Withdrawal::certain(claim(), NOW, NOW);
    let pauses = [(1, 50), (2, 200), (3, 450), (24, 28_800), (25, 30_000)];
    for (tries, millis) in pauses {
        withdrawal.tries = tries;
        assert_eq!(withdrawal.pause(), millis * MS);
    }
}

/// How often a withdrawal is sent, answered like this, and when for the last time.
fn tries(
    withdrawal: Withdrawal,
    answer: impl Fn(Moment) -> Result<Release, StoreError>,
) -> (u32, Moment) {
    let mut agenda = Agenda::default();
    agenda.withdraw(withdrawal);
    let (mut tries, mut last, mut now) = (0, NOW, NOW);
    loop {
        let round = agenda.round(now);
        for withdrawal in round.withdraw {
            assert!(!agenda.has_withdrawn());
            (tries, last) = (tries + 1, now);
            agenda.withdrawn(withdrawal, now, answer(now));
        }
        let next = agenda.round(now).next;
        if next == Moment::NEVER {
            return (tries, last);
        }
        now = next;
    }
}

#[test]
fn a_withdrawal_is_over_when_it_is_certain_or_too_late() {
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
    let (often, last) = tries(uncertain(), released);
    assert_eq!((often, last), (13, NOW + 32_500 * MS));
    assert_eq!(
        tries(certain().not_before(NOW + SECOND), released),
        (1, NOW + SECOND)
    );
    let later = certain().not_before(NOW + SECOND);
    assert_eq!(tries(later, failed), (4, NOW + 1700 * MS));
}

#[test]
fn a_waiter_leaves_the_queue_after_an_outage() {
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

/// Others may wait for the lock, and a renewal whose answer is lost takes long to end.
#[test]
fn a_release_does_not_wait_for_a_renewal_in_flight() {
    let mut agenda = Agenda::default();
    watch(&mut agenda, 1, NOW, SECOND);
    let now = NOW + SECOND / 2;
    assert_eq!(renewed(&mut agenda, now), [1]);
    agenda.forget(1);
    agenda.withdraw(Withdrawal::certain(claim(), now, now).of_guard());
    assert_eq!(agenda.round(now).withdraw.len(), 1);
    agenda.answered(1, now, now, Err(refused()));
    assert_eq!(agenda.watched(), 0);
}

#[test]
fn a_connection_is_made_before_the_first_renewal_unless_the_lock_is_gone() {
    let mut agenda = Agenda::default();
    watch(&mut agenda, 1, NOW, 6 * SECOND);
    let round = agenda.round(NOW);
    assert!(round.connect.is_none());
    assert_eq!(round.next, NOW + SECOND / 2);
    agenda.forget(1);
    let round = agenda.round(round.next);
    assert!(round.connect.is_none());
    assert_eq!(round.next, Moment::NEVER);

    watch(&mut agenda, 2, NOW, 6 * SECOND);
    let round = agenda.round(NOW + SECOND / 2);
    assert_eq!(round.connect.map(|held| held.id), Some(2));
    let again = agenda.round(NOW + SECOND).connect;
    assert!(again.is_none(), "once is enough");

    let (now, ttl) = (NOW + SECOND, ttl(6 * SECOND));
    let revocation = None;
    agenda.answered(2, now, now, Ok(Renewal::Renewed { ttl, revocation }));
    agenda.forget(2);
    watch(&mut agenda, 3, now, 6 * SECOND);
    let round = agenda.round(now + SECOND);
    assert!(round.connect.is_none(), "it is connected");
}

#[test]
fn a_client_that_is_gone_finishes_soon() {
    let mut agenda = Agenda::default();
    assert!(!agenda.round(NOW).finished);
    let later = Withdrawal::certain(claim(), NOW, NOW).not_before(NOW + SECOND);
    agenda.withdraw(later);
    assert!(agenda.has_withdrawn(), "it is delayed");
    agenda.withdraw(Withdrawal::uncertain(claim(), NOW, SECOND));
    assert!(!agenda.has_withdrawn());
    let (mut now, mut tries) = (NOW, Vec::new());
    loop {
        let round = agenda.round(now);
        if round.finished {
            break;
        }
        for withdrawal in round.withdraw {
            tries.push(now.since(NOW).as_millis());
            agenda.withdrawn(withdrawal, now, Ok(Release::NotHeld));
            assert!(agenda.has_withdrawn(), "the rest is for safety");
        }
        if tries.len() == 1 {
            agenda.close(now);
        }
        now = agenda.round(now).next.min(now + SECOND);
    }
    assert_eq!(tries, [0, 50, 250, 700, 1500]);
}

#[test]
fn a_lock_with_manual_renewal_is_not_renewed_to_warm_up_the_connection() {
    let mut agenda = Agenda::default();
    watch(&mut agenda, 0, NOW, 30 * SECOND);
    for id in 1..100 {
        watch_with(&mut agenda, id, NOW, 30 * SECOND, true);
    }
    let connect = agenda.round(NOW + 3 * SECOND).connect;
    assert_eq!(connect.map(|held| held.id), Some(0));
}

#[test]
fn a_lost_lock_is_not_renewed_to_warm_up_the_connection() {
    let mut agenda = Agenda::default();
    let (held, _) = watch(&mut agenda, 0, NOW, 30 * SECOND);
    held.gone(true, NOW);
    assert!(agenda.round(NOW + 3 * SECOND).connect.is_none());
}
