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
    panic::{AssertUnwindSafe, catch_unwind, resume_unwind},
    process::ExitCode,
    sync::{Arc, OnceLock},
};

use clap::Parser;
use libtest_mimic::{Arguments, Completion, Failed, Trial};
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
mod reset;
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
    reset::a_failed_test_leaves_nothing_behind
        => "installs the chart again",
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

/// The arguments of the standard test harness.
#[derive(Parser)]
struct CommandLine {
    #[command(flatten)]
    arguments: Arguments,
    /// Further filters. A test runs if it matches any filter.
    more_filters: Vec<String>,
}

impl ClusterTest {
    /// Returns the trial that runs this test, once `cluster` has been started.
    fn trial(&'static self, cluster: Arc<OnceLock<KubeCluster>>) -> Trial {
        Trial::ignorable_test(self.name, move || self.run_in(cluster.get().unwrap()))
            .with_ignored_flag(self.long_because.is_some())
    }

    /// Runs the test and prints its duration. After a failure, also prints the cluster's state, and
    /// resets it for the next test.
    fn run_in(&self, kube: &KubeCluster) -> Result<Completion, Failed> {
        if let Some(reason) = reason_to_ignore(self.name, kube) {
            return Ok(Completion::ignored_with(reason));
        }

        let clock = Clock::system();
        let start = clock.now();
        let result = catch_unwind(AssertUnwindSafe(|| (self.run)(kube)));
        print!("({:.1?}) ", clock.now().saturating_since(start));

        if let Err(panic) = result {
            kube.dump_state();
            // If this fails too, its message is printed, and the test's own failure is reported.
            drop(catch_unwind(AssertUnwindSafe(|| reset::reset(kube))));
            resume_unwind(panic);
        }
        Ok(Completion::Completed)
    }
}

/// Starts the cluster with the images that `trials` need.
fn start_cluster(trials: &[&Trial]) -> KubeCluster {
    let has_long_tests = trials.iter().any(|trial| trial.has_ignored_flag());
    let kube = KubeCluster::start(if has_long_tests {
        &TestImage::ALL
    } else {
        QUICK_TEST_IMAGES
    });
    kind::tag_public_aliases();

    // Install the chart up front, so that any test can run on its own.
    install::install(&kube);
    kube
}

fn main() -> ExitCode {
    let CommandLine {
        mut arguments,
        more_filters: mut filters,
    } = CommandLine::parse();
    // libtest-mimic accepts only one filter, so all of them are applied here.
    filters.extend(arguments.filter.take());
    arguments.test_threads = Some(1);

    let cluster = Arc::new(OnceLock::new());
    let trials: Vec<_> = TESTS
        .iter()
        .filter(|test| filters.is_empty() || filters.iter().any(|part| test.name.contains(part)))
        .map(|test| test.trial(Arc::clone(&cluster)))
        .collect();

    if !arguments.list {
        let will_run =
            |trial: &&Trial| !arguments.is_filtered_out(trial) && !arguments.is_ignored(trial);
        let selected: Vec<_> = trials.iter().filter(will_run).collect();
        if selected.is_empty() {
            eprintln!(
                "the arguments select no test: --list prints all names, and long tests need \
                 --include-ignored"
            );
            return ExitCode::FAILURE;
        }
        cluster.get_or_init(|| start_cluster(&selected));
    }

    let conclusion = libtest_mimic::run(&arguments, trials);

    // The trials are gone, so this stops the cluster.
    drop(cluster);
    if lifecycle::is_cleaned_up() {
        conclusion.exit_code()
    } else {
        ExitCode::FAILURE
    }
}
