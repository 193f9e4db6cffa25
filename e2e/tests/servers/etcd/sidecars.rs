//! Runs the scenarios with sidecar processes on this backend.

mod essential {
    scenario_tests!("etcd":
        permits::a_dead_sidecar_delays_a_waiter_for_one_ttl,
        shared_keys::sidecars_that_take_turns_retain_nothing,
    );
}

shared_key_tests!("etcd");

break_tests!("etcd");

scenario_tests!("etcd":
    permits::permits_conform,
    edits::edits_cost_no_lease_and_refuse_no_acquire,
    lists::any_host_lists_the_keys_of_another,
    marks::another_version_reads_and_writes_a_full_mark,
    lists::a_sharer_sees_the_sharers_of_another_sidecar,
);

mod alone {
    scenario_tests!("etcd":
        bursts::stalls_cause_no_refusal,
        floods::a_flood_on_a_slow_server_costs_no_lease,
        floods::a_flood_on_a_narrow_link_costs_no_lease,
        floods::a_flood_of_callers_who_leave_costs_no_lease,
        private_sidecars::twenty_concurrent_runs_exclude_each_other_and_leave_nothing,
    );
}
