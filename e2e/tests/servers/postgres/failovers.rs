//! Failovers of a schema that is declared lossless, under the workload of the maintenance scenario.

use std::time::Duration;

use pawl_backends::postgres::PostgresMode;
use pawl_e2e::{
    bank::LoadedBank,
    harness::wait_for,
    server::postgres::{PostgresServer, multi_host_url, patroni::PatroniCluster},
    stalls::StallMeter,
};
use rustix::process::Signal;
use tokio::time::sleep;

use super::fixture::{
    MODES, declare_lossless, spec, start_synchronous_pair, writer::OrdinaryWriter,
};
use crate::scenarios::{
    edits::edit_backend,
    maintenance::{Maintenance, MaintenanceReport},
};

/// How much longer than ordinary writes free keys may be unavailable.
const MAX_EXTRA_OUTAGE: Duration = Duration::from_secs(5);
const DEFAULT_TTL: Duration = Duration::from_secs(10);

/// Runs the workload beside an ordinary writer, and asserts that `action` stops free keys hardly
/// longer than that writer.
async fn measure(
    name: &str,
    url: &str,
    mode: PostgresMode,
    action: impl AsyncFnOnce(&Maintenance),
) -> MaintenanceReport {
    let writer = OrdinaryWriter::start(url);
    let maintenance = Maintenance::start(&spec(url, mode)).await;
    let stalls = StallMeter::start();
    action(&maintenance).await;

    let name = format!("Postgres, lossless, {mode:?}: {name}");
    let report = maintenance.finish(&name).await;
    let write_gap = writer.finish().await;
    println!("| {name} | ordinary writes {write_gap:.1?} |");

    let limit = write_gap + MAX_EXTRA_OUTAGE + stalls.total();
    assert!(report.free_key_gap <= limit, "{report:#?}");
    report
}

/// Returns a primary, its synchronous standby, and a URL with which drivers prefer the latter.
fn start_lossless_pair() -> (PostgresServer, PostgresServer, String) {
    let [primary, standby] = start_synchronous_pair();
    declare_lossless(&primary);
    let url = multi_host_url([standby.port(), primary.port()]);
    (primary, standby, url)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_switchover_costs_no_lease() {
    for mode in MODES {
        let (primary, standby, url) = start_lossless_pair();
        let switch_over = async |_: &Maintenance| {
            primary.stop();
            standby.promote();
        };
        measure("switchover", &url, mode, switch_over)
            .await
            .assert_harmless();
    }
}

/// The leader's lease is on the connection of an earlier version of the policy.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_switchover_after_an_edit_costs_no_lease() {
    let (primary, standby, url) = start_lossless_pair();
    let switch_over = async |maintenance: &Maintenance| {
        let reordered = multi_host_url([primary.port(), standby.port()]);
        edit_backend(maintenance, &spec(&reordered, PostgresMode::Row)).await;
        primary.stop();
        standby.promote();
    };
    measure("edit, and switchover", &url, PostgresMode::Row, switch_over)
        .await
        .assert_harmless();
}

/// The sidecars have already replaced their stuck connections when the standby is promoted.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn sidecars_leave_a_former_primary_that_keeps_running() {
    for mode in MODES {
        let (_primary, standby, url) = start_lossless_pair();
        let promote = async |_: &Maintenance| {
            standby.stop_replication();
            sleep(Duration::from_secs(3)).await;
            standby.promote();
        };
        let report = measure("running former primary", &url, mode, promote).await;
        assert!(report.violations.is_empty(), "{report:#?}");
    }
}

/// Stalls the replication until the leader's hold has expired on the standby, and then fails over.
/// The leader's sidecar is frozen meanwhile, so its caller relies on its last renewal.
async fn kill_with_stalled_replication(
    name: &str,
    mode: PostgresMode,
    sabotage: &str,
) -> MaintenanceReport {
    const LEADER: &str = "SELECT owner FROM pawl.holds WHERE key = 'leader'";
    let (primary, standby, url) = start_lossless_pair();
    primary.sql(sabotage);

    let kill = async |maintenance: &Maintenance| {
        let owner = primary.sql(LEADER).concat();
        let index: usize = owner.strip_prefix("pod-").expect(&owner).parse().unwrap();
        let leader = &maintenance.sidecars[index];

        standby.stop_replication();
        sleep(DEFAULT_TTL).await;
        leader.signal(Signal::STOP);
        primary.crash();
        standby.promote();

        wait_for("another leader")
            .until(async || !standby.sql(LEADER).is_empty())
            .await;
        sleep(Duration::from_millis(500)).await;
        leader.signal(Signal::CONT);
    };
    measure(name, &url, mode, kill).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_kill_with_stalled_replication_gives_no_second_holder() {
    for mode in MODES {
        let report = kill_with_stalled_replication("kill", mode, "").await;
        assert!(report.violations.is_empty(), "{report:#?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn without_durable_grants_that_kill_gives_two_holders() {
    let sabotage = "CREATE OR REPLACE FUNCTION pawl.honour_lossless(p_epoch pawl.epochs) \
                    RETURNS boolean LANGUAGE sql AS 'SELECT true'";
    let report =
        kill_with_stalled_replication("sabotaged kill", PostgresMode::Advisory, sabotage).await;
    assert!(!report.overlap.is_zero(), "{report:#?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "starts three servers under Patroni"]
async fn the_bank_keeps_paying_through_the_maintenance_of_patroni() {
    let mut blocks = include_str!("../../../../docs/postgres-failover.md").split("```");
    let settings = blocks.find_map(|block| block.strip_prefix("yaml\n# Patroni\n"));
    let cluster = PatroniCluster::start(&serde_saphyr::from_str(settings.unwrap()).unwrap()).await;
    let url = cluster.url();
    let mode = PostgresMode::Advisory;

    let bank = LoadedBank::start(&url, &spec(&url, mode)).await;
    cluster.sql("SELECT pawl.set_lossless(true)");

    let reports = [
        measure("Patroni switchover", &url, mode, async |_| {
            cluster.switch_over().await;
        })
        .await,
        measure("Patroni restart", &url, mode, async |_| {
            cluster.restart_primary().await;
        })
        .await,
    ];
    for report in reports {
        assert!(report.violations.is_empty(), "{report:#?}");
        if report.free_key_gap < DEFAULT_TTL / 2 {
            report.assert_harmless();
        }
    }

    bank.wait_for_more_payments().await;
    let report = bank.finish(|sql| cluster.sql(sql)).await;
    println!("{report:.1?}");
    assert_eq!(report.missing_payments, 0);
}
