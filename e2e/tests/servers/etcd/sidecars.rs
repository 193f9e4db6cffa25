//! Runs the scenarios with sidecar processes on this backend.

mod essential {
    shared_key_tests!("etcd");

    scenario_tests!("etcd":
        permits::permits_conform,
        shared_keys::sidecars_that_take_turns_retain_nothing,
    );
}

scenario_tests!("etcd":
    private_sidecars::twenty_concurrent_runs_exclude_each_other_and_leave_nothing,
);
