//! Runs the scenarios with sidecar processes on this backend.

mod essential {
    shared_key_tests!("redis");

    scenario_tests!("redis":
        permits::permits_conform,
        shared_keys::sidecars_that_take_turns_retain_nothing,
    );
}

break_tests!("redis");

scenario_tests!("redis":
    edits::edits_cost_no_lease_and_refuse_no_acquire,
    lists::any_host_lists_the_keys_of_another,
    marks::another_version_reads_and_writes_a_full_mark,
    lists::a_sharer_sees_the_sharers_of_another_sidecar,
);

mod alone {
    scenario_tests!("redis":
        bursts::stalls_cause_no_refusal,
        bursts::late_packets_cause_no_refusal,
        bursts::distance_causes_no_refusal,
        floods::a_flood_on_a_slow_server_costs_no_lease,
        floods::a_flood_on_a_narrow_link_costs_no_lease,
        floods::a_flood_of_callers_who_leave_costs_no_lease,
        private_sidecars::twenty_concurrent_runs_exclude_each_other_and_leave_nothing,
    );
}
