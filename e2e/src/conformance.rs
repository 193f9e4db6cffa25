//! The conformance suite: tests of the requirements for a [`Backend`], on a real server with two or more sidecars.
//!
//! A backend's test file defines how its server is started, and [`conformance!`](macro@crate::conformance) creates one
//! `#[test]` for each case, with the same name:
//!
//! ```ignore
//! fn start() -> Arc<dyn Server> { Arc::new(RedisFixture::start()) }
//! pawl_e2e::conformance!(start);
//! ```
//!
//! Cases with faults (a paused, killed or disconnected server) use their own server. The others share one in the test
//! process, each with its own scope.
//!
//! A case that does not apply to a backend, because of its [`BackendProfile`] or [`Traits`], is listed with the reason and
//! shown as ignored:
//!
//! ```ignore
//! pawl_e2e::conformance!(start, except "it has no queue": [queue::any_lets_newcomers_in]);
//! ```
//!
//! A listed case that does apply fails the test `exceptions_do_not_apply`. A case that does not apply and is not listed
//! fails by itself.
//!
//! [`BackendProfile`]: pawl_lock::backend::Profile

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{Arc, OnceLock},
    time::Duration,
};

use futures::future::BoxFuture;
use pawl_backends::Scope;
use pawl_lock::Backend;

pub use bed::{Bed, Sidecar};

mod bed;
pub mod cases;
pub mod history;

/// A server under test.
pub trait Server: Send + Sync + 'static {
    /// The backend of a new sidecar on this server, in the same state as after the start of a process: it shares
    /// nothing with the others. May be called from different runtimes.
    fn connect<'a>(&'a self, scope: &'a Scope) -> BoxFuture<'a, Arc<dyn Backend>>;

    /// The properties that cases need, in addition to the profile.
    fn traits(&self) -> Traits;

    /// Whether waiters and holders are notified. Otherwise they learn of changes when they ask.
    fn notifies(&self) -> bool {
        true
    }

    /// Pauses the server's process (SIGSTOP). Called only if [`Traits::can_pause`].
    fn pause(&self) {}

    /// Resumes it (SIGCONT).
    fn resume(&self) {}

    /// Kills the server (SIGKILL) and restarts it on the same address. Returns when it answers. Called only if
    /// [`Traits::can_restart`].
    fn restart(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {})
    }

    /// Closes all connections on the server's side. Called only if [`Traits::can_cut`].
    fn cut(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {})
    }
}

/// Properties of a server.
#[derive(Clone, Copy, Debug)]
#[expect(clippy::struct_excessive_bools, reason = "the facts are independent")]
pub struct Traits {
    /// Whether a hold that is not renewed expires after its ttl while its sidecar runs. Otherwise it ends with the
    /// sidecar.
    pub holds_expire: bool,
    /// How long after the ttl a short hold may remain once its sidecar has ended (its backend was dropped).
    pub death_seen_within: Duration,
    /// Whether [`Server::pause`] works.
    pub can_pause: bool,
    /// Whether [`Server::restart`] works.
    pub can_restart: bool,
    /// Whether holds and queues survive a restart.
    pub survives_restart: bool,
    /// Whether [`Server::cut`] works.
    pub can_cut: bool,
}

/// The server of a test.
pub enum Stage {
    /// The server that all cases of this test process share.
    Shared(&'static OnceLock<Arc<dyn Server>>),
    /// A server for this test only.
    Own,
}

/// Runs one case on a server.
///
/// # Panics
/// If the case fails.
pub fn run<F>(stage: &Stage, start: fn() -> Arc<dyn Server>, case: F)
where
    F: AsyncFnOnce(&Bed),
{
    let server = match *stage {
        Stage::Shared(shared) => Arc::clone(shared.get_or_init(start)),
        Stage::Own => start(),
    };
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .expect("the runtime can be created");
    runtime.block_on(async {
        let bed = Bed::new(server);
        tokio::time::timeout(Duration::from_mins(1), case(&bed))
            .await
            .expect("a case ends within a minute");
    });
}

/// Checks that an ignored case does not apply for exactly the listed reason.
///
/// # Panics
/// If the case applies, or does not apply for another reason.
pub fn assert_does_not_apply<F>(
    case: &str,
    reason: &str,
    shared: &'static OnceLock<Arc<dyn Server>>,
    start: fn() -> Arc<dyn Server>,
    run_case: F,
) where
    F: AsyncFnOnce(&Bed),
{
    let ended = catch_unwind(AssertUnwindSafe(|| {
        run(&Stage::Shared(shared), start, run_case);
    }));
    let why = ended
        .err()
        .and_then(|panic| panic.downcast::<bed::DoesNotApply>().ok());
    assert_eq!(
        why.map(|why| why.0),
        Some(reason),
        "{case} is ignored for {reason:?}, and applies or does not for another reason"
    );
}

/// Creates a `#[test]` for each case of the suite. The first argument is a `fn() -> Arc<dyn Server>`, followed by the
/// exceptions.
#[macro_export]
macro_rules! conformance {
    ($start:path $(, except $why:literal: [$($group:ident::$case:ident),* $(,)?])* $(,)?) => {
        #[test]
        fn exceptions_do_not_apply() {
            $($(
                $crate::conformance::assert_does_not_apply(
                    stringify!($case), $why, &SHARED, $start, $crate::conformance::cases::$group::$case,
                );
            )*)*
        }

        $crate::conformance!(@with ($) $start; $([$why $($group $case)*])*; @@all);
    };
    // Defines `conformance_test!` for `$then`, which creates the test of a case and marks the exceptions as ignored.
    // `$d` is a dollar sign.
    (@with ($d:tt) $start:path; $([$why:literal $($group:ident $case:ident)*])*; $($then:tt)*) => {
        macro_rules! conformance_test {
            $($(
                ($d stage:expr, $group $case) => {
                    #[test]
                    #[ignore = $why]
                    fn $case() {
                        $crate::conformance::run(&$d stage, $start, $crate::conformance::cases::$group::$case);
                    }
                };
            )*)*
            ($d stage:expr, $d group:ident $d case:ident) => {
                #[test]
                fn $d case() {
                    $crate::conformance::run(&$d stage, $start, $crate::conformance::cases::$d group::$d case);
                }
            };
        }

        $crate::conformance!($($then)*);
    };
    (@@all) => {
        $crate::conformance!(@@shared
            exclusion::exclusive_holds_exclude_each_other,
            exclusion::shared_holds_share_and_exclude_exclusive,
            exclusion::an_exclusive_hold_excludes_shared,
            exclusion::keys_do_not_meet,
            exclusion::scopes_do_not_meet_unless_they_mean_to,
            exclusion::every_allowed_key_can_be_locked,
            jobs::a_mark_outlasts_its_hold_and_plain_locks_ignore_it,
            jobs::only_the_holder_writes_a_mark,
            jobs::a_mark_ends_after_its_time,
            jobs::a_key_stays_closed_for_the_rest_of_its_min_hold,
            expiry::a_hold_without_renewals_ends,
            expiry::renewal_extends_a_hold,
            expiry::a_lost_hold_is_never_renewed,
            expiry::asking_again_extends_a_hold,
            expiry::the_lock_delay_follows_a_loss,
            expiry::no_lock_delay_follows_a_release,
            late::a_late_call_shortens_nothing,
            tokens::asking_again_has_the_same_token,
            tokens::tokens_climb_from_hold_to_hold,
            tokens::tokens_climb_across_sidecars_and_expiry,
            tokens::shared_tokens_are_unique_and_climb,
            tokens::a_renewal_brings_a_new_token,
            tries::a_hold_shows_whether_it_may_be_idle,
            ending::release_by_another_id_does_nothing,
            ending::a_second_release_finds_no_hold,
            ending::release_takes_the_next_in_the_same_step,
            ending::release_leaves_the_next_in_its_place,
            ending::a_next_attempt_follows_even_a_lost_hold,
            ending::abandon_of_an_unknown_attempt_settles,
            ending::abandon_ends_a_hold,
            ending::abandon_gives_up_a_place,
            ending::no_call_takes_effect_after_a_settled_abandonment,
            queue::fifo_serves_in_the_order_of_arrival,
            queue::fifo_dates_places_back,
            queue::fifo_keeps_newcomers_behind_waiters,
            queue::any_lets_newcomers_in,
            queue::a_dead_place_does_not_block,
            queue::a_try_gives_up_the_place,
            queue::shared_newcomers_do_not_starve_an_exclusive_waiter,
            queue::shared_waiters_do_not_pass_an_exclusive_one,
            queue::shared_heads_are_served_together,
            events::a_waiter_is_notified_of_its_turn,
            events::shared_waiters_are_notified_together,
            events::an_abandoned_place_passes_the_turn_on,
            events::a_holder_is_notified_of_a_waiter,
            events::calls_tell_the_oldest_waiter,
            reading::inspect_shows_holders_and_waiters,
            reading::renewal_shows_the_new_owner,
            reading::busy_shows_the_holder,
            reading::a_fence_remembers_the_highest,
            reading::a_fence_is_shared_by_all_sidecars,
            reading::a_good_server_has_no_fatal_finding,
            hammer::exclusive_holds_under_fire,
            hammer::shared_and_exclusive_holds_under_fire,
            hammer::waiters_under_fire_are_all_served,
        );
        $crate::conformance!(@@own
            faults::tokens_climb_across_a_restart,
            faults::holds_and_a_restart,
            faults::calls_work_again_after_a_pause,
            faults::a_call_that_was_given_up_in_a_pause_never_holds,
            faults::connections_cut_under_fire,
            faults::hints_come_again_after_a_cut,
        );
    };
    // A list of cases without exceptions.
    (@$stage:ident $start:path; $($group:ident::$case:ident),* $(,)?) => {
        $crate::conformance!(@with ($) $start; ; @@$stage $($group::$case,)*);
    };
    (@@shared $($group:ident::$case:ident,)*) => {
        static SHARED: std::sync::OnceLock<std::sync::Arc<dyn $crate::conformance::Server>> =
            std::sync::OnceLock::new();
        $(conformance_test!($crate::conformance::Stage::Shared(&SHARED), $group $case);)*
    };
    (@@own $($group:ident::$case:ident,)*) => {
        $(conformance_test!($crate::conformance::Stage::Own, $group $case);)*
    };
}
