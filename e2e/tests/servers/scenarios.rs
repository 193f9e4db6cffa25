//! Scenarios that run on several servers. Each server's module has the tests that call them.

pub(crate) mod breaks;
pub(crate) mod bursts;
pub(crate) mod clocks;
pub(crate) mod confined_logins;
pub(crate) mod cron;
pub(crate) mod edits;
pub(crate) mod floods;
pub(crate) mod forced_exits;
pub(crate) mod forged_hints;
pub(crate) mod fresh_grants;
pub(crate) mod full_records;
pub(crate) mod independent_servers;
pub(crate) mod lists;
pub(crate) mod maintenance;
pub(crate) mod marks;
pub(crate) mod nemesis;
pub(crate) mod on_call;
pub(crate) mod permits;
pub(crate) mod private_sidecars;
pub(crate) mod proxied_servers;
pub(crate) mod race;
pub(crate) mod recordings;
pub(crate) mod shared_keys;
mod shared_servers;
pub(crate) mod slow_handshakes;
pub(crate) mod stalls;
pub(crate) mod standbys;
pub(crate) mod tries;

/// Defines a test for each scenario, on a backend of [`shared_servers`].
macro_rules! scenario_tests {
    ($backend:literal: $($module:ident::$scenario:ident),+ $(,)?) => {$(
        #[tokio::test]
        async fn $scenario() {
            $crate::scenarios::$module::$scenario($backend).await;
        }
    )+};
}

/// Defines the tests in which two sidecars share keys, for a backend that notifies its waiters and
/// allows short ttls.
macro_rules! shared_key_tests {
    ($backend:literal) => {
        scenario_tests!($backend:
            shared_keys::a_try_lock_succeeds_after_a_release,
            shared_keys::a_stream_without_a_wait_is_a_try_lock,
            shared_keys::pollers_share_a_key,
            shared_keys::reported_expiries_outlive_the_sidecar,
            shared_keys::an_application_that_outlives_sigterm_keeps_its_key,
            forced_exits::a_second_signal_frees_no_key,
            fresh_grants::a_caller_that_waited_gets_at_least_half_of_the_ttl,
            fresh_grants::the_min_hold_of_several_keys_counts_from_the_grant,
            tries::a_holder_that_is_asked_announces_its_use,
            tries::only_a_permit_that_may_be_free_is_tried,
        );

        #[tokio::test]
        #[ignore = "waits for a minute"]
        async fn idle_sidecars_disconnect() {
            $crate::scenarios::shared_keys::idle_sidecars_disconnect($backend).await;
        }
    };
}

/// Defines the tests of `pawl break` from another host.
macro_rules! break_tests {
    ($backend:literal) => {
        scenario_tests!($backend:
            breaks::a_hung_lease_is_broken_from_another_sidecar,
            breaks::a_lease_past_its_reported_expiry_is_reported_as_broken,
            breaks::one_of_several_shared_leases_must_be_selected,
            breaks::a_run_is_broken_without_a_running_sidecar,
            breaks::a_break_waits_until_a_dead_holder_has_expired,
            breaks::a_break_frees_the_key_of_a_dead_holder_for_new_processes,
        );
    };
}

/// Defines a test that runs the nemesis on one setup. `make nemesis` selects it by its name.
macro_rules! nemesis_test {
    ($(#[$attribute:meta])* $name:ident: $setup:ident) => {
        #[test]
        $(#[$attribute])*
        fn $name() {
            $crate::scenarios::nemesis::run_nemesis(
                concat!(module_path!(), "::", stringify!($name)),
                pawl_e2e::nemesis::plan::BackendSetup::$setup,
            );
        }
    };
}
