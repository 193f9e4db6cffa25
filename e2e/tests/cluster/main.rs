//! Tests of Pawl in a real cluster, with an API server, a kubelet and containers. The images of the
//! operator and the sidecars are built from the same Dockerfile as those of a release.
//!
//! The tests share one cluster and run sequentially in the order of [`TESTS`], so that the load on
//! the machine is the same in every run. If `PAWL_CLUSTER_KUBECONFIG` is set, they use that
//! cluster, which must already have the images (see `pawl-cluster archives`). Otherwise they start
//! a cluster in a separate directory, and stop it after the last test, even if a test fails.
//!
//! As with the standard test harness, arguments select tests by substrings of their names, and
//! `--skip` excludes tests. Long tests are ignored without `--include-ignored`.

#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::print_stdout,
    reason = "a test program"
)]

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    process::ExitCode,
};

use pawl_e2e::{cluster::images::TestImage, programs::other_checkout};
use pawl_kit::clock::Clock;

mod bank;
mod documents;
mod faults;
mod holders;
mod injection;
mod install;
mod ipv6;
mod jobs;
mod kind;
mod kube;
mod leader;
mod lifecycle;
mod locks;
mod mesh;
mod monitoring;
mod on_call;
mod policies;
mod secrets;
mod tenants;
mod upgrade;

use kube::KubeCluster;

struct ClusterTest {
    name: &'static str,
    run: fn(&KubeCluster),
    /// Why the test is ignored by default, if it is.
    long_because: Option<&'static str>,
}

/// Lists tests. `test => "reason"` takes the place of the attribute `#[ignore = "reason"]`.
macro_rules! tests {
    ($($test:path $(=> $reason:literal)?),+ $(,)?) => {
        &[$(ClusterTest {
            name: stringify!($test),
            run: $test,
            long_because: tests!(@reason $($reason)?),
        }),+]
    };
    (@reason) => { None };
    (@reason $reason:literal) => { Some($reason) };
}

/// All tests, in the order in which they run. They need the chart, which `main` installs first. The
/// second to last test uninstalls it, and the last one starts its own cluster.
const TESTS: &[ClusterTest] = tests![
    install::one_replica_leads_at_any_replica_count
        => "scales the operator several times",
    install::helm_test_passes,
    monitoring::prometheus_finds_both_operators
        => "needs Prometheus and its alerts",
    policies::every_example_is_accepted
        => "repeats what `kubernetes` tests",
    policies::every_invalid_policy_is_refused_with_its_message
        => "repeats what `kubernetes` tests",
    policies::a_change_is_live_within_five_seconds,
    injection::a_pod_without_the_label_gets_no_sidecar,
    injection::a_job_locks_with_its_first_request_and_completes,
    injection::a_pod_with_a_bad_annotation_is_refused_with_the_reason,
    jobs::documented_migration_cron_job_and_leader_election_work
        => "waits for a CronJob",
    leader::a_service_follows_the_leader
        => "waits for ttls and restarts",
    bank::money_is_lost_without_a_lock,
    bank::nothing_is_lost_while_scaling_up_and_down,
    bank::nothing_is_lost_with_any_backend
        => "repeats the bank with other settings",
    holders::an_evicted_holder_hands_over
        => "waits for ttls and restarts",
    holders::a_deleted_holder_hands_over,
    holders::an_application_that_ignores_sigterm_keeps_its_key
        => "repeats on Kubernetes Leases what `servers` tests",
    holders::a_holder_that_dies_or_hangs_loses_its_lock
        => "waits for ttls and restarts",
    holders::a_crashed_application_reacquires_its_key_after_a_ttl
        => "waits for ttls and restarts",
    holders::existing_leases_survive_policy_changes
        => "waits for ttls and restarts",
    on_call::one_command_finds_a_stuck_key_and_another_frees_it
        => "stages a whole incident",
    on_call::a_lost_lock_leaves_a_log_line_a_count_an_event_and_an_alert
        => "stages a whole incident",
    mesh::locks_work_in_a_mesh_from_pod_startup_to_shutdown
        => "installs a mesh",
    secrets::a_rotated_password_is_used_without_a_restart
        => "waits for the kubelet to update a Secret",
    secrets::a_bad_certificate_is_refused_and_a_new_authority_trusted_without_a_restart
        => "waits for the kubelet to update a Secret",
    tenants::a_policy_edit_does_not_steal_the_cloud_identity
        => "stages an attack",
    tenants::renaming_the_secret_does_not_steal_the_mounted_one
        => "stages an attack",
    tenants::a_config_map_edit_does_not_rewrite_a_policy
        => "stages an attack",
    monitoring::each_fault_fires_its_alert
        => "needs Prometheus and its alerts",
    faults::locks_go_on_without_the_operator
        => "waits out an outage",
    faults::a_paused_leader_writes_nothing_when_it_resumes
        => "waits out an outage",
    faults::a_lease_is_lost_in_time_while_the_api_server_is_gone
        => "waits out an outage",
    kind::pawl_runs_in_an_image_without_glibc,
    kind::a_failing_search_domain_does_not_hide_the_server,
    kind::locks_move_and_pods_start_while_a_node_is_frozen,
    upgrade::the_chart_is_upgraded_under_load
        => "runs an upgrade under load",
    upgrade::another_version_is_upgraded_and_rolled_back_under_load,
    documents::the_readme_and_the_tutorials_work_as_written
        => "follows whole pages of the documentation",
    documents::documented_install_upgrade_and_uninstall_work
        => "follows whole pages of the documentation",
    install::uninstall_leaves_nothing,
    ipv6::locks_work_in_an_ipv6_only_cluster
        => "starts a second cluster",
];

/// The tests that pause processes on the node, or change its network. They run only in a cluster
/// that this program has started.
const OWN_CLUSTER_TESTS: &[ClusterTest] = tests![
    mesh::locks_work_in_a_mesh_from_pod_startup_to_shutdown,
    faults::a_paused_leader_writes_nothing_when_it_resumes,
    faults::a_lease_is_lost_in_time_while_the_api_server_is_gone,
    ipv6::locks_work_in_an_ipv6_only_cluster,
];

/// Returns why a test cannot run in this cluster, if it cannot.
fn reason_to_ignore(name: &str, kube: &KubeCluster) -> Option<&'static str> {
    let needs_own_cluster = OWN_CLUSTER_TESTS.iter().any(|other| other.name == name);
    if needs_own_cluster && kube.own_layout().is_none() {
        Some("it changes the node, so only `make cluster-test` runs it")
    } else if name.starts_with("kind::") && kind::cluster_name().is_none() {
        Some("only `make kind-test` runs it")
    } else if name.starts_with("upgrade::another_version") && other_checkout().is_none() {
        Some("only `make compatibility` runs it")
    } else {
        None
    }
}

/// The images that the tests of `make test` need.
const QUICK_TEST_IMAGES: &[TestImage] = &[
    TestImage::Sidecar,
    TestImage::Operator,
    TestImage::Demo,
    TestImage::Tools,
    TestImage::Postgres,
    TestImage::Prometheus,
];

/// Returns the tests that the command-line arguments select.
fn selected_tests() -> Vec<&'static ClusterTest> {
    let mut filters = Vec::new();
    let mut skipped = Vec::new();
    let mut arguments = std::env::args().skip(1);
    while let Some(argument) = arguments.next() {
        if argument == "--skip" {
            skipped.extend(arguments.next());
        } else if !argument.starts_with('-') {
            filters.push(argument);
        }
    }

    let matches_any = |name: &str, parts: &[String]| parts.iter().any(|part| name.contains(part));
    TESTS
        .iter()
        .filter(|ClusterTest { name, .. }| {
            (filters.is_empty() || matches_any(name, &filters)) && !matches_any(name, &skipped)
        })
        .collect()
}

fn main() -> ExitCode {
    let selected = selected_tests();
    if std::env::args().any(|argument| argument == "--list") {
        for test in &selected {
            println!("{}: test", test.name);
        }
        return ExitCode::SUCCESS;
    }

    if selected.is_empty() {
        eprintln!("no test matches the arguments: --list prints all test names");
        return ExitCode::FAILURE;
    }

    println!("running {} tests", selected.len());
    let clock = Clock::system();
    let suite_start = clock.now();
    let (mut failed, mut ignored) = (0, 0);
    // The cluster is stopped at the end of this block, before the check for leftovers.
    {
        let runs_long_tests = std::env::args().any(|argument| argument == "--include-ignored");
        let needs_all_images =
            runs_long_tests && selected.iter().any(|test| test.long_because.is_some());
        let kube = KubeCluster::start(if needs_all_images {
            &TestImage::ALL
        } else {
            QUICK_TEST_IMAGES
        });
        kind::tag_public_aliases();
        // Install the chart up front, so that any test can run on its own.
        install::install(&kube);

        for test in &selected {
            let name = test.name;
            let long_because = test.long_because.filter(|_| !runs_long_tests);
            if let Some(reason) = long_because.or_else(|| reason_to_ignore(name, &kube)) {
                println!("test {name} ... ignored, {reason}");
                ignored += 1;
                continue;
            }

            let start = clock.now();
            let has_passed = catch_unwind(AssertUnwindSafe(|| (test.run)(&kube))).is_ok();
            let seconds = clock.now().saturating_since(start).as_secs_f64();

            println!(
                "test {name} ... {} ({seconds:.1} s)",
                if has_passed { "ok" } else { "FAILED" }
            );
            if !has_passed {
                failed += 1;
                kube.dump_state();
            }
        }
    }

    let (result, code) = if failed == 0 && lifecycle::is_cleaned_up() {
        ("ok", ExitCode::SUCCESS)
    } else {
        ("FAILED", ExitCode::FAILURE)
    };
    println!(
        "test result: {result}. {} passed; {failed} failed; {ignored} ignored; 0 measured; {} filtered out; finished in {:.1}s",
        selected.len() - failed - ignored,
        TESTS.len() - selected.len(),
        clock.now().saturating_since(suite_start).as_secs_f64()
    );
    code
}
