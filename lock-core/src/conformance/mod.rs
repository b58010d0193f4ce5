//! The test suite that every store must pass. In the source, `operations/` tests a store alone, and `through_client/`
//! with a client on top; read `operations/exclusion.rs` first.
//!
//! Each check, or *behavior*, is a public async function whose documentation states what it tests and which clause of
//! the contract requires that. A store runs all of them with one line in a separate test file:
//!
//! ```no_run
//! use std::sync::Arc;
//!
//! use async_trait::async_trait;
//! use lock_core::{DistributedLock, MemoryLock, conformance::Subject};
//!
//! struct Memory(MemoryLock);
//!
//! #[async_trait]
//! impl Subject for Memory {
//!     async fn open(&self) -> Arc<dyn DistributedLock> {
//!         Arc::new(self.0.handle())
//!     }
//! }
//!
//! // A function that starts or finds the server, once for all tests.
//! async fn memory() -> Memory {
//!     Memory(MemoryLock::new())
//! }
//!
//! lock_core::conformance_tests!(memory().await);
//! # fn main() {}
//! ```
//!
//! The macro generates a module `conformance` with one `#[test]` per check, each on its own runtime with two worker
//! threads. Keys have a random suffix, so all checks can run concurrently on one server. They mostly wait for leases to
//! expire, so `cargo test -- --test-threads 16` is much faster than a serial run. No check depends on the speed of the
//! machine: safety properties are asserted exactly, an expected event may take up to [`PATIENCE`], and all times derive
//! from the TTL that the store granted. A promised time limit is extended by a second and by the measured stalls of the
//! machine. A check whose lease expires during such a stall is repeated, and reports that on standard error.
//!
//! # What is not checked
//!
//! The suite follows the store's [capabilities](crate::Capabilities). It skips the checks for a queue, read-write locks
//! or semaphores that the store lacks, and names each on standard error. It requests no TTL above `max_ttl`, which must
//! be at least a minute.
//!
//! All handles run on one machine against a healthy server. The suite therefore cannot detect leases that use the
//! client's clock, or show what a store does after a lost reply, a silently dropped connection, a restart or a
//! failover. Test those yourself.
//!
//! # The clauses
//!
//! | clause | subject | modules |
//! | --- | --- | --- |
//! | 1 | exclusion | [`exclusion`] |
//! | 2, 3 | idempotence, reentrancy | [`holds`], [`reentry`] |
//! | 4 | tokens increase | [`tokens`] |
//! | 5 | leases expire by the store's clock | [`lease`] |
//! | 6 | the client expires its lease before the store does | [`guard`] |
//! | 7 | renewal and release need the owner and hold IDs | [`ownership`] |
//! | 8, 9, 11 | FIFO order; notifications are hints; no connection per waiter | [`queue`], [`client`] |
//! | 8, 11, 12 | overload and large groups | [`overload`] |
//! | 10 | names are exact | [`names`] |
//! | 12 | cancel safety | [`cancel`], [`guard`] |
//! | 13 | error kinds | [`errors`] |
//! | 1, 12 | several locks at once | [`several`] |
//! | 1, 4 | leader election | [`election`] |
//! | 1, 3, 6 | features in combination | [`matrix`], [`lifecycle`] |
//! |  | inspection and administration | [`operator`], [`revocation`] |
//! |  | shared locks, in stores that have them | [`sharing`], [`upgrade`], [`limits`] |

// The unit tests of this crate do not use the suite, which would double their build time.
#![cfg(not(test))]

mod actor;
mod needs;
mod operations;
mod runtime;
mod spy;
mod through_client;

use std::{future::Future, sync::Arc, time::Duration};

use async_trait::async_trait;
use futures_util::future::LocalBoxFuture;

pub use self::{operations::*, through_client::*};
use crate::DistributedLock;

/// The timeout for an expected event, long enough for a slow machine.
pub const PATIENCE: Duration = Duration::from_secs(60);

/// The store under test.
#[async_trait]
pub trait Subject: Send + Sync + 'static {
    /// Opens a new handle on the same store, as another process would.
    ///
    /// Open new connections on the current runtime. One check blocks that runtime, so do not run a server or proxy
    /// as a task that this method spawns.
    async fn open(&self) -> Arc<dyn DistributedLock>;
}

/// Passes the list of all behaviors, as `group::behaviour`, to another macro.
///
/// This is the only list: every store is tested for each behavior in it.
#[doc(hidden)]
#[macro_export]
macro_rules! __with_behaviours {
    ($then:ident $(, $subject:expr)?) => {
        $crate::$then! {
            $($subject,)?
            exclusion::a_held_lock_is_refused_to_others,
            exclusion::a_released_lock_is_free_at_once,
            exclusion::of_many_rivals_one_wins,
            exclusion::a_counter_under_the_lock_is_exact,
            exclusion::renewing_never_lets_a_rival_in,
            exclusion::an_attempt_that_does_not_queue_leaves_nothing_behind,

            holds::the_same_hold_again_is_the_same_grant,
            holds::simultaneous_repeats_count_once,
            holds::a_repeat_starts_the_lease_anew,
            holds::a_queued_claim_again_keeps_its_place,
            holds::another_hold_of_the_owner_enters_once_more,
            holds::holds_may_leave_in_any_order,
            holds::a_second_hold_never_shortens_the_lease,
            holds::a_second_hold_prolongs_the_lease,
            holds::re_entry_does_not_wait_behind_the_queue,
            holds::queued_claims_of_one_owner_enter_together,
            holds::a_release_counts_once,
            holds::all_holds_end_with_the_lease,
            holds::a_release_spares_a_concurrent_hold,
            holds::a_renewal_does_not_undo_a_concurrent_release,

            tokens::every_new_grant_has_a_larger_token,
            tokens::re_entry_and_renewal_keep_the_token,
            tokens::a_forgotten_key_does_not_repeat_a_token,
            tokens::tokens_increase_across_keys,

            lease::a_lease_ends_by_itself_and_never_early,
            lease::a_granted_ttl_is_never_shorter_than_asked,
            lease::a_renewal_starts_the_lease_anew,
            lease::a_renewal_never_shortens_the_lease,
            lease::a_renewal_takes_its_own_ttl,
            lease::a_renewal_after_the_end_is_gone,
            lease::an_unwatched_lease_ends_as_well,
            lease::a_renewal_that_races_the_end_is_decided_once,
            lease::renewals_in_a_batch_are_answered_in_order,

            ownership::a_stranger_cannot_release,
            ownership::a_stranger_cannot_renew,
            ownership::an_unknown_hold_of_the_owner_changes_nothing,
            ownership::a_known_hold_of_another_owner_changes_nothing,
            ownership::a_late_release_leaves_the_next_owner_alone,
            ownership::a_claim_is_about_one_key_only,
            ownership::only_the_waiter_withdraws_its_claim,
            ownership::releasing_what_nobody_holds_changes_nothing,

            queue::waiters_see_their_place,
            queue::waiters_are_served_in_the_order_of_arrival,
            queue::nobody_overtakes_a_waiter,
            queue::waiters_that_wake_up_for_nothing_keep_their_order,
            queue::a_release_wakes_the_first_waiter,
            queue::a_release_does_not_wake_everybody,
            queue::a_withdrawn_waiter_leaves_no_trace,
            queue::a_waiter_that_gives_up_its_turn_passes_it_on,
            queue::a_dead_waiter_does_not_block_the_queue,
            queue::a_waiter_gets_a_lock_whose_lease_ends,
            queue::a_waiter_may_wait_longer_than_its_ttl,
            queue::many_locks_and_waiters_share_one_handle,

            overload::waiters_that_give_up_cost_few_requests,
            overload::sets_that_give_up_cost_few_requests,
            overload::a_paced_burst_keeps_its_order,
            overload::overload_shuts_out_neither_patient_waiters_nor_holders,
            overload::strict_fifo_queues_all_waiters_up_to_their_limit,
            overload::a_future_that_is_not_polled_stalls_no_other_lock,
            overload::a_large_group_enters_renews_and_leaves,

            names::different_names_are_different_locks,
            names::long_names_differ_in_their_last_byte,
            names::random_names_never_meet,
            names::a_prefix_lists_what_starts_with_it,
            names::a_prefix_is_taken_literally,
            names::waiters_are_woken_under_any_name,

            operator::inspect_tells_who_holds_and_who_waits,
            operator::inspect_changes_nothing,
            operator::an_examination_changes_nothing,
            operator::a_list_comes_in_pages,
            operator::a_forced_release_ends_the_grant_with_all_its_holds,
            operator::a_forced_release_with_a_token_acts_on_that_grant_only,
            operator::a_forced_release_serves_the_queue,
            operator::a_dedicated_handle_works_on_another_runtime,
            operator::closing_a_handle_closes_nothing_else,
            operator::capabilities_are_what_is_granted,

            revocation::a_holder_is_asked_to_release,
            revocation::a_request_with_a_token_asks_that_grant_only,
            revocation::a_request_is_over_with_its_grant,
            revocation::a_request_reaches_every_hold_of_the_owner,
            revocation::a_guard_tells_that_it_is_asked,

            client::who_does_not_wait_is_told_who_holds_the_lock,
            client::a_wait_ends_at_its_limit,
            client::a_wait_without_limit_outlasts_every_ttl,
            client::clients_are_served_in_the_order_of_arrival,
            client::garbage_wake_ups_are_harmless,
            client::a_waiter_that_hears_nothing_gets_its_turn,
            client::a_client_takes_over_when_a_lease_ends,
            client::clients_that_give_up_leave_no_trace,
            client::a_counter_over_clients_is_exact,
            client::opposite_orders_end_in_a_time_out,
            client::a_shutdown_releases_everything,
            client::a_drain_lets_work_end_under_its_lock,

            guard::renewals_keep_a_lock_for_many_ttls,
            guard::a_lock_is_lost_before_anybody_else_gets_it,
            guard::a_lock_that_was_waited_for_has_its_full_lease,
            guard::the_deadline_counts_from_before_the_request,
            guard::a_guard_renews_by_hand,
            guard::a_forced_release_is_noticed,
            guard::a_taken_lock_is_left_alone,
            guard::max_hold_ends_a_hold,
            guard::min_hold_outlasts_the_guard,
            guard::min_hold_is_leased_after_a_wait,
            guard::min_hold_ends_without_its_client,
            guard::shortening_spares_other_holds,
            guard::work_stops_when_its_lock_is_lost,
            guard::a_dropped_guard_is_released,
            guard::a_guard_outlives_its_runtime,
            guard::no_renewal_outlives_its_guard,
            guard::a_lock_is_handed_over,
            guard::a_handoff_is_attached_once,
            guard::a_deferred_release_reports_a_loss,
            guard::a_lost_lock_can_be_acquired_again,

            reentry::an_owner_enters_again_without_a_request,
            reentry::processes_share_an_owner,
            reentry::tasks_of_one_client_are_strangers,
            reentry::simultaneous_entries_share_a_hold,
            reentry::too_many_holds_are_refused,
            reentry::re_entry_of_a_lost_lock_is_refused,

            cancel::a_dropped_attempt_can_be_withdrawn,
            cancel::a_dropped_wait_keeps_the_place,
            cancel::an_acquire_dropped_at_any_poll_leaves_nothing,
            cancel::a_cancelled_waiter_passes_the_lock_on,
            cancel::an_outer_time_out_leaves_nothing,

            errors::a_closed_handle_says_so,
            errors::impossible_requests_are_not_sent,
            errors::the_longest_of_all_is_possible,
            errors::every_outcome_has_its_own_error,

            sharing::readers_hold_a_lock_together,
            sharing::a_group_has_one_ticket,
            sharing::a_late_reader_gets_the_ticket_of_its_group,
            sharing::readers_behind_a_canceled_writer_are_notified,
            sharing::an_abandoned_write_hold_of_a_reader_expires,
            sharing::a_writer_keeps_its_hold_beside_its_own_reader,
            sharing::a_renewed_write_hold_of_a_reader_stays,
            sharing::no_reader_overtakes_a_writer,
            sharing::readers_behind_a_writer_enter_together,
            sharing::each_reader_has_its_own_lease,
            sharing::a_member_enters_again_while_a_writer_waits,
            sharing::a_dead_writer_does_not_keep_readers_out,
            sharing::a_group_ends_as_a_whole_or_one_by_one,
            sharing::a_group_is_asked_to_release,
            sharing::later_members_are_not_asked,
            sharing::readers_and_writers_never_meet,
            sharing::a_reader_is_renewed,
            sharing::a_batch_renews_readers_and_writers,
            sharing::a_reader_is_handed_over,
            sharing::what_a_store_cannot_share_is_not_sent,

            upgrade::a_reader_becomes_a_writer_and_a_reader_again,
            upgrade::an_upgrade_waits_for_the_other_readers,
            upgrade::of_two_upgrades_one_succeeds,
            upgrade::an_upgrade_behind_a_writer_is_refused_at_once,
            upgrade::a_cancelled_upgrade_leaves_a_reader,
            upgrade::a_downgrade_lets_readers_in_and_no_writer,

            limits::permits_stay_within_the_limit,
            limits::who_asks_for_much_is_not_passed_over,
            limits::more_than_there_is_means_all,
            limits::each_claim_is_judged_by_its_own_limit,
            limits::a_limit_replaces_those_of_the_claims,
            limits::the_limits_of_holders_block_no_claim,
            limits::permits_are_capped_by_the_limit_of_their_request,
            limits::a_crashed_user_gives_its_permits_back,
            limits::many_users_stay_within_the_limit,

            matrix::every_loss_is_observed_however_the_lock_is_held,
            lifecycle::run_reports_a_loss_between_two_renewals,
            lifecycle::a_refused_set_can_be_retried_at_once,
            lifecycle::an_owner_reenters_through_a_set,
            lifecycle::reads_and_writes_of_one_owner_nest_either_way,
            lifecycle::a_write_outlasts_the_reads_inside_it,
            lifecycle::an_upgrade_dropped_at_any_step_leaves_a_reader,
            lifecycle::a_handoff_keeps_what_its_owner_shares,
            lifecycle::min_hold_is_not_the_ttl,

            election::a_standby_succeeds_the_leader_and_is_observed,
            election::a_deposed_leader_campaigns_again,

            several::several_locks_are_held_together,
            several::a_set_that_is_refused_leaves_nothing,
            several::a_waiting_set_holds_no_later_lock,
            several::a_set_is_lost_with_its_first_lock,
        }
    };
}

/// Generates a module `conformance` with a test for each behavior of the suite.
///
/// The argument is an expression for the [`Subject`](crate::conformance::Subject). It is evaluated inside each test's
/// runtime and may use `.await`.
#[macro_export]
macro_rules! conformance_tests {
    ($subject:expr) => {
        mod conformance {
            #[allow(unused_imports)]
            use super::*;
            $crate::__with_behaviours!(__conformance_tests, $subject);
        }
    };
}

#[doc(hidden)]
#[macro_export]
macro_rules! __conformance_tests {
    ($subject:expr, $($group:ident::$behaviour:ident,)*) => {
        // One function for all tests: a separate future for each would compile the runtime once per test.
        fn __run_behavior(name: &str) {
            let mut all = $crate::conformance::ALL.iter();
            let (_, behavior) = all.find(|(other, _)| *other == name).expect("a listed behavior");
            $crate::conformance::run(async {
                let subject = $subject;
                behavior(&subject).await
            });
        }

        $(
            #[test]
            fn $behaviour() {
                __run_behavior(stringify!($behaviour));
            }
        )*
    };
}

#[doc(hidden)]
#[macro_export]
macro_rules! __behaviour_names {
    ($($group:ident::$behaviour:ident,)*) => {
        &[$(stringify!($behaviour)),*]
    };
}

#[doc(hidden)]
#[macro_export]
macro_rules! __behaviours {
    ($($group:ident::$behaviour:ident,)*) => {
        [$((
            stringify!($behaviour),
            |subject| Box::pin($crate::conformance::$group::$behaviour(subject)),
        )),*]
    };
}

/// The names of all behaviors, in the order of the clauses.
pub const BEHAVIOURS: &[&str] = crate::__with_behaviours!(__behaviour_names);

/// A behavior's name and function, for use with [`run`] instead of [`conformance_tests!`](crate::conformance_tests).
pub type Behaviour = (
    &'static str,
    for<'a> fn(&'a dyn Subject) -> LocalBoxFuture<'a, ()>,
);

/// All behaviors, in the order of the clauses.
pub const ALL: &[Behaviour] = &COMPILED;

/// A static, so that the behaviors are compiled once, in this crate, instead of in every test program.
static COMPILED: [Behaviour; BEHAVIOURS.len()] = crate::__with_behaviours!(__behaviours);

/// Runs one behavior to completion on a new runtime, for tests that call a behavior directly.
pub fn run(behaviour: impl Future<Output = ()>) {
    const LIMIT: Duration = Duration::from_secs(600);
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .expect("a runtime starts");
    runtime
        .block_on(async { tokio::time::timeout(LIMIT, behaviour).await })
        .unwrap_or_else(|_| panic!("the check did not finish within {LIMIT:?}"));
}
