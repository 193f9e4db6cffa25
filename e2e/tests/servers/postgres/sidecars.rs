//! Runs the scenarios with sidecar processes on this backend.

mod advisory {
    mod essential {
        shared_key_tests!("advisory");

        scenario_tests!("advisory":
            permits::permits_conform,
        );
    }

    break_tests!("advisory");

    scenario_tests!("advisory":
        edits::edits_cost_no_lease_and_refuse_no_acquire,
        lists::any_host_lists_the_keys_of_another,
        marks::another_version_reads_and_writes_a_full_mark,
        lists::a_sharer_sees_the_sharers_of_another_sidecar,
    );

    mod alone {
        scenario_tests!("advisory":
            breaks::breaks_of_many_keys_at_once_all_succeed,
            bursts::stalls_cause_no_refusal,
            bursts::jitter_causes_no_refusal,
            bursts::large_jitter_refuses_a_minority,
            bursts::distance_causes_few_refusals,
            bursts::lists_of_all_keys_cause_no_refusal,
            floods::a_flood_on_a_slow_server_costs_no_lease,
            floods::a_flood_on_a_narrow_link_costs_no_lease,
            floods::a_flood_of_callers_who_leave_costs_no_lease,
            private_sidecars::twenty_concurrent_runs_exclude_each_other_and_leave_nothing,
        );
    }

    #[tokio::test]
    #[ignore = "waits for a minute"]
    async fn a_drain_that_times_out_frees_no_key() {
        crate::scenarios::forced_exits::a_drain_that_times_out_frees_no_key("advisory").await;
    }
}

mod row {
    shared_key_tests!("row");

    break_tests!("row");

    scenario_tests!("row":
        edits::edits_cost_no_lease_and_refuse_no_acquire,
        lists::any_host_lists_the_keys_of_another,
        marks::another_version_reads_and_writes_a_full_mark,
        lists::a_sharer_sees_the_sharers_of_another_sidecar,
        permits::permits_conform,
    );

    mod alone {
        scenario_tests!("row":
            floods::a_flood_on_a_slow_server_costs_no_lease,
            floods::a_flood_on_a_narrow_link_costs_no_lease,
            floods::a_flood_of_callers_who_leave_costs_no_lease,
            private_sidecars::twenty_concurrent_runs_exclude_each_other_and_leave_nothing,
        );
    }
}
