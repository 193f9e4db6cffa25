//! Runs the scenarios with sidecar processes on this backend.

shared_key_tests!("zookeeper");

break_tests!("zookeeper");

scenario_tests!("zookeeper":
    permits::permits_conform,
    edits::edits_cost_no_lease_and_refuse_no_acquire,
    lists::any_host_lists_the_keys_of_another,
);

mod alone {
    scenario_tests!("zookeeper":
        private_sidecars::twenty_concurrent_runs_exclude_each_other_and_leave_nothing,
    );
}
