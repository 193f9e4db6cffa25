//! Runs the scenarios with sidecar processes on this backend.

break_tests!("bucket");

scenario_tests!("bucket":
    forced_exits::a_second_signal_frees_no_key,
    permits::permits_conform,
    edits::edits_cost_no_lease_and_refuse_no_acquire,
    lists::any_host_lists_the_keys_of_another,
    marks::another_version_reads_and_writes_a_full_mark,
);

mod alone {
    scenario_tests!("bucket":
        private_sidecars::twenty_concurrent_runs_exclude_each_other_and_leave_nothing,
    );
}
