//! The conformance suite, which tests the requirements for a [`Backend`] on a real server with two
//! or more sidecars.
//!
//! A backend's test file defines how its server is started. From that,
//! [`conformance!`](macro@crate::conformance) generates a `#[test]` for each case, named after the
//! case:
//!
//! ```ignore
//! fn start() -> Arc<dyn TestServer> {
//!     // Start the server, and return its `TestServer` implementation.
//! }
//!
//! pawl_e2e::conformance!(start);
//! ```
//!
//! Each case that injects faults (a paused, killed or disconnected server) starts a dedicated
//! server. The other cases share one server per test process, and each of them uses its own scope.
//!
//! A case may not apply to a backend because of its [`BackendProfile`] or [`ServerCapabilities`].
//! The test file lists such a case with the reason, and the case gets no test:
//!
//! ```ignore
//! pawl_e2e::conformance!(
//!     start,
//!     except "it has no queue": [queue::fifo_serves_in_the_order_of_arrival],
//! );
//! ```
//!
//! If a listed case does apply, the test `the_exceptions_do_not_apply` fails. If an unlisted case
//! does not apply, its own test fails.
//!
//! [`BackendProfile`]: pawl_lock::backend::BackendProfile

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{Arc, OnceLock},
    time::Duration,
};

use futures::future::BoxFuture;
use pawl_backends::{Participant, Scope};
use pawl_lock::Backend;

pub use context::CaseContext;

pub mod cases;
mod context;
pub mod history;

/// A server that the suite can connect backends to and inject faults into.
pub trait TestServer: Send + Sync + 'static {
    /// Creates the backend of a new sidecar. Like that of a freshly started process, it shares no
    /// state with other backends. May be called from different runtimes.
    fn connect<'a>(
        &'a self,
        scope: &'a Scope,
        participant: Participant,
    ) -> BoxFuture<'a, Arc<dyn Backend>>;

    /// Returns what the cases need to know about the server, beyond the backend's profile.
    fn capabilities(&self) -> ServerCapabilities;

    /// Returns whether the server notifies waiters and holders of changes. If not, they have to
    /// poll.
    fn sends_notifications(&self) -> bool {
        true
    }

    /// Called before a case that has the server to itself, and may inject faults.
    fn prepare_for_faults(&self) {}

    /// Pauses the server's process (SIGSTOP). Called only if [`ServerCapabilities::can_pause`] is
    /// set.
    fn pause(&self) {}

    /// Resumes the server's process (SIGCONT).
    fn resume(&self) {}

    /// Kills the server (SIGKILL), restarts it on the same address, and waits until it responds.
    /// Called only if [`ServerCapabilities::can_restart`] is set.
    fn restart(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {})
    }

    /// Closes all connections from the server's side. Called only if
    /// [`ServerCapabilities::can_cut_connections`] is set.
    fn cut_connections(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {})
    }
}

/// Runs blocking work on another thread, so that the case's sidecars can react to it.
pub fn run_blocking(work: impl FnOnce() + Send + 'static) -> BoxFuture<'static, ()> {
    Box::pin(async {
        tokio::task::spawn_blocking(work)
            .await
            .expect("the blocking work should not panic");
    })
}

/// How a [`TestServer`] behaves, and which faults it supports.
#[derive(Clone, Copy, Debug)]
#[expect(
    clippy::struct_excessive_bools,
    reason = "the properties are independent"
)]
pub struct ServerCapabilities {
    /// Whether a hold that is not renewed expires after its ttl even while its sidecar runs. If
    /// not, the hold lasts as long as the sidecar.
    pub holds_expire: bool,
    /// How long past its ttl a hold may remain after its sidecar has died, that is, after its
    /// backend was dropped. The value only has to cover the short ttls that the cases use.
    pub max_expiry_delay: Duration,
    /// Whether [`TestServer::pause`] is supported.
    pub can_pause: bool,
    /// Whether [`TestServer::restart`] is supported.
    pub can_restart: bool,
    /// Whether holds and queues survive a restart.
    pub survives_restart: bool,
    /// Whether [`TestServer::cut_connections`] is supported.
    pub can_cut_connections: bool,
}

/// The server that the cases of one setup share, once the first of them has started it.
pub type SharedServer = OnceLock<Arc<dyn TestServer>>;

/// Whether a case shares its server with other cases.
pub enum ServerSharing {
    /// The case uses the server of the test process, which is started on first use.
    Shared(&'static SharedServer),
    /// The case starts a server of its own.
    Dedicated,
}

/// Runs one case on a server.
///
/// # Panics
/// If the case fails.
pub fn run<F>(sharing: &ServerSharing, start: fn() -> Arc<dyn TestServer>, case: F)
where
    F: AsyncFnOnce(&CaseContext),
{
    let server = match *sharing {
        ServerSharing::Shared(shared) => Arc::clone(shared.get_or_init(start)),
        ServerSharing::Dedicated => {
            let server = start();
            server.prepare_for_faults();
            server
        }
    };

    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .expect("a runtime can be created");

    runtime.block_on(async {
        let cx = CaseContext::new(server);
        tokio::time::timeout(Duration::from_mins(1), case(&cx))
            .await
            .expect("a case should finish within a minute");
    });
}

/// Asserts that an exception skips itself with exactly the listed reason.
///
/// # Panics
/// If the case applies, or does not apply for another reason.
pub fn assert_does_not_apply<F>(
    case: &str,
    reason: &str,
    shared: &'static SharedServer,
    start: fn() -> Arc<dyn TestServer>,
    run_case: F,
) where
    F: AsyncFnOnce(&CaseContext),
{
    let result = catch_unwind(AssertUnwindSafe(|| {
        run(&ServerSharing::Shared(shared), start, run_case);
    }));
    let skipped = result
        .err()
        .and_then(|panic| panic.downcast::<context::CaseSkipped>().ok());

    assert_eq!(
        skipped.map(|skipped| skipped.reason),
        Some(reason),
        "{case} is listed with the reason {reason:?}, but it applies or is skipped for another reason"
    );
}

/// Generates a `#[test]` for each case of the suite.
///
/// The first argument is a `fn() -> Arc<dyn TestServer>`, and the exceptions follow it. Further
/// forms:
/// * `conformance!(@essential_core start)` puts the core of the suite into a module `essential`,
///   which `make test` runs.
/// * `conformance!(@shared start; group::case, ...)` and `conformance!(@dedicated start; ...)` run
///   only some cases.
#[macro_export]
macro_rules! conformance {
    ($start:path $(, except $reason:literal: $cases:tt)* $(,)?) => {
        $crate::conformance!(@@prepare ($) $start; $($reason $cases)*);
        $crate::conformance!(@@core);
        $crate::conformance!(@@rest);
    };
    (@essential_core $start:path $(, except $reason:literal: $cases:tt)* $(,)?) => {
        $crate::conformance!(@@prepare ($) $start; $($reason $cases)*);
        mod essential {
            use super::*;

            $crate::conformance!(@@core);
        }
        $crate::conformance!(@@rest);
    };
    (@shared $start:path; $($group:ident::$case:ident),* $(,)?) => {
        static SHARED: $crate::conformance::SharedServer = std::sync::OnceLock::new();
        $($crate::conformance!(@@test $start, Shared(&SHARED), $group $case);)*
    };
    (@dedicated $start:path; $($group:ident::$case:ident),* $(,)?) => {
        $($crate::conformance!(@@test $start, Dedicated, $group $case);)*
    };

    // The rules that start with `@@` are internal.
    (@@test $start:path, $sharing:expr, $group:ident $case:ident) => {
        #[test]
        fn $case() {
            use $crate::conformance::ServerSharing::*;
            $crate::conformance::run(&$sharing, $start, $crate::conformance::cases::$group::$case);
        }
    };
    // Defines the shared server, and the macro `case_test!`, which generates the test of one case
    // unless that is an exception. `$d` stands for a dollar sign, which a nested macro definition
    // cannot write directly.
    (@@prepare ($d:tt) $start:path; $($reason:literal [$($group:ident::$case:ident),+ $(,)?])*) => {
        static SHARED: $crate::conformance::SharedServer = std::sync::OnceLock::new();

        macro_rules! case_test {
            $($(($d sharing:expr, $group $case) => {};)+)*
            ($d sharing:expr, $d group:ident $d case:ident) => {
                $crate::conformance!(@@test $start, $d sharing, $d group $d case);
            };
        }

        $crate::conformance!(@@exceptions $start; $($($reason $group $case)+)*);
    };
    (@@exceptions $start:path;) => {};
    (@@exceptions $start:path; $($reason:literal $group:ident $case:ident)+) => {
        #[test]
        fn the_exceptions_do_not_apply() {
            $($crate::conformance::assert_does_not_apply(
                stringify!($case),
                $reason,
                &SHARED,
                $start,
                $crate::conformance::cases::$group::$case,
            );)+
        }
    };
    (@@on_shared $($group:ident::$case:ident,)*) => {
        $(case_test!(Shared(&SHARED), $group $case);)*
    };
    (@@on_dedicated $($group:ident::$case:ident,)*) => {
        $(case_test!(Dedicated, $group $case);)*
    };
    (@@core) => {
        $crate::conformance!(@@on_shared
            exclusion::exclusive_holds_exclude_each_other,
            exclusion::shared_holds_coexist_and_exclude_exclusive_ones,
            jobs::a_mark_outlasts_its_hold_and_plain_locks_ignore_it,
            jobs::only_the_holder_changes_a_mark,
            expiry::a_hold_without_renewals_expires,
            expiry::renewal_extends_a_hold,
            expiry::a_lost_hold_is_never_renewed,
            late_calls::a_late_call_does_not_shorten_a_hold,
            tokens::tokens_increase_across_sidecars_and_expiry,
            tokens::tokens_keep_to_the_clock_on_a_busy_key,
            reasons::a_hold_in_use_is_held,
            release::release_with_another_id_does_nothing,
            release::no_call_takes_effect_after_an_abandon_has_settled,
            queue::fifo_serves_in_the_order_of_arrival,
            events::a_release_wakes_the_first_waiter,
            breaks::a_break_note_lasts_as_long_as_its_hold,
            inspection::a_healthy_server_has_no_fatal_finding,
            contention::exclusive_holds_under_load,
            contention::shared_and_exclusive_holds_under_load,
        );
        $crate::conformance!(@@on_dedicated
            faults::a_hold_survives_a_restart_or_is_reported_lost,
        );
    };
    (@@rest) => {
        $crate::conformance!(@@on_shared
            exclusion::an_exclusive_hold_excludes_shared_ones,
            exclusion::different_keys_are_independent,
            exclusion::scopes_are_independent_unless_they_have_the_same_prefix,
            exclusion::every_allowed_key_can_be_locked,
            jobs::each_occurrence_expires_on_its_own,
            jobs::a_mark_lists_the_last_occurrences,
            jobs::a_full_mark_of_recent_runs_is_a_burst,
            jobs::forgetting_removes_all_occurrences,
            jobs::forgetting_one_occurrence_keeps_the_others,
            jobs::a_key_stays_closed_for_its_remaining_min_hold,
            expiry::a_repeated_acquire_extends_a_hold,
            expiry::the_lock_delay_follows_a_loss,
            expiry::no_lock_delay_follows_a_release,
            tokens::a_repeated_acquire_returns_the_same_token,
            tokens::tokens_increase_from_hold_to_hold,
            tokens::shared_tokens_are_unique_and_increase,
            tokens::a_renewal_can_request_a_new_token,
            tokens::a_call_for_another_grant_has_no_effect,
            try_locks::a_hold_shows_whether_it_may_be_idle,
            try_locks::a_hold_can_announce_its_use,
            reasons::a_released_hold_reports_its_min_hold,
            reasons::a_vacant_hold_reports_why_it_is_kept,
            reasons::a_dead_holder_is_not_held_after_its_ttl,
            reasons::an_expired_hold_reports_the_lock_delay,
            reasons::a_key_that_is_kept_for_a_waiter_is_reserved,
            release::a_second_release_finds_no_hold,
            release::release_grants_the_next_attempt_in_the_same_call,
            release::release_queues_the_next_attempt_behind_older_waiters,
            release::release_of_a_lost_hold_still_grants_the_next_attempt,
            release::abandon_of_an_unknown_attempt_settles,
            release::abandon_releases_a_hold,
            release::abandon_removes_a_queue_entry,
            queue::fifo_backdates_queue_entries,
            queue::fifo_keeps_newcomers_behind_waiters,
            queue::an_unordered_queue_lets_newcomers_overtake,
            queue::a_dead_waiter_does_not_block_the_queue,
            queue::a_try_lock_removes_the_queue_entry,
            queue::shared_newcomers_do_not_starve_an_exclusive_waiter,
            queue::shared_waiters_do_not_overtake_an_exclusive_one,
            queue::shared_waiters_at_the_front_are_served_together,
            events::shared_waiters_are_notified_together,
            events::abandoning_the_first_waiter_wakes_the_second,
            events::a_holder_is_notified_of_a_waiter,
            events::responses_report_the_oldest_waiter,
            breaks::a_break_note_belongs_to_one_shared_hold,
            breaks::renewals_report_a_break_request,
            breaks::a_break_note_stays_for_the_min_hold,
            breaks::break_requests_do_not_extend_a_hold,
            inspection::inspect_shows_holders_and_waiters,
            inspection::renewal_shows_the_new_owner,
            inspection::a_busy_response_shows_the_holder,
            lists::a_list_has_the_held_keys_of_its_scope,
            lists::a_list_has_the_marks_of_its_scope,
            lists::a_prefix_is_text,
            lists::a_renewed_hold_is_listed_as_held_and_a_dead_one_is_not,
            lists::pages_miss_no_key_while_others_come_and_go,
            lists::pages_and_batches_have_room_for_the_longest_names,
            hosts::a_hold_shows_its_host_beside_any_owner,
            hosts::a_hold_never_shows_the_host_of_an_earlier_one,
            contention::all_waiters_are_served_under_load,
        );
        $crate::conformance!(@@on_dedicated
            faults::tokens_increase_across_a_restart,
            faults::calls_work_again_after_a_pause,
            faults::a_call_cancelled_during_a_pause_leaves_no_hold,
            faults::connections_cut_under_load,
            faults::hints_resume_after_connections_are_cut,
        );
    };
}
