//! What `pawl` shows and changes with `--backend`, and `pawl status` in a failover.

use std::time::Duration;

use pawl_backends::postgres::{PostgresMode, SCHEMA_REVISION};
use pawl_e2e::{
    server::{
        pgbouncer::PgBouncer,
        postgres::{PostgresOptions, PostgresServer, multi_host_url},
        proxy::TcpProxy,
    },
    sidecar::requests::call,
};
use pawl_fixtures::{cli::EXIT_UNAVAILABLE, wait::wait_for};
use tokio::time::Instant;

use super::fixture::{
    count_advisory_locks, declare_lossless, start_sidecar, start_synchronous_pair,
    wait_for_sessions,
};
use crate::scenarios::{
    on_call::{IDLE_REPAIRS, LOOKS, Terminal, at},
    recordings::RecordedServer as _,
};

const EPOCH: &str = "SELECT * FROM pawl.epochs";

fn terminal_of(user: &str, url: &str) -> Terminal {
    Terminal::new(url.replace("://", &format!("://{user}@")))
}

fn start() -> (PostgresServer, Terminal) {
    let server = PostgresServer::start(PostgresOptions::default());
    let terminal = terminal_of("postgres", &server.url());
    (server, terminal)
}

/// Creates the login `oncall` as the docs describe it, and makes its transactions read-only too.
fn create_reader(server: &PostgresServer) {
    server
        .sql("CREATE ROLE oncall LOGIN; ALTER ROLE oncall SET default_transaction_read_only = on");
    let docs = include_str!("../../../../docs/postgres-administration.md");
    for grant in docs.lines().filter(|line| line.ends_with("TO \"oncall\";")) {
        server.sql(grant);
    }
}

mod essential {
    use super::*;

    #[tokio::test]
    async fn a_look_writes_nothing_and_needs_only_a_login_that_reads() {
        let (server, terminal) = start();
        for command in LOOKS.into_iter().chain(IDLE_REPAIRS) {
            terminal
                .pawl(command)
                .assert_exit_with(EXIT_UNAVAILABLE, "is not installed in this database");
        }
        assert_eq!(server.sql("SELECT to_regnamespace('pawl') IS NULL"), ["t"]);

        terminal.leave_mark_and_hold("5m");
        terminal
            .assert_changes_nothing(async || server.dump().await)
            .await;

        create_reader(&server);
        terminal_of("oncall", &server.url()).assert_sees_mark_and_hold();
    }

    /// The default policy has a longer ttl and a longer maximum than the application's.
    #[tokio::test]
    async fn a_failover_keeps_its_pause_of_47_s_and_every_command_reports_it() {
        let (primary, terminal) = start();
        terminal.leave_mark_and_hold("2s");
        let epoch = primary.sql(EPOCH);
        terminal.assert_forgets();
        assert_eq!(primary.sql(EPOCH), epoch);

        let standby = primary.start_lagging_standby();
        let terminal = Terminal::new(multi_host_url([primary.port(), standby.port()]));
        primary.stop();
        standby.promote();

        let before = standby.dump().await;
        let pending = terminal.assert_reports_pause("", true);
        assert_eq!(standby.dump().await, before);

        let sidecar = terminal.start_sidecar("2s");
        let running = terminal.assert_reports_pause(&at(&sidecar), false);
        let read = terminal.assert_reports_pause("", false);
        assert!(pending <= Duration::from_secs(47), "{pending:?}");
        assert!(
            pending >= running && running >= read,
            "{pending:?}, {running:?}, {read:?}"
        );

        terminal
            .pawl(&format!("run{} k true", at(&sidecar)))
            .wait_for_output("locks resume in ");
        standby.end_recovery_pause();
        terminal
            .later_status(&sidecar)
            .assert_exit_with(0, "grants locks: yes\n");
    }
}

#[test]
fn a_reader_must_trust_the_owner_of_the_schema() {
    let (server, _) = start();
    server.sql("CREATE ROLE app LOGIN; GRANT CREATE ON DATABASE postgres TO app");
    terminal_of("app", &server.url()).leave_mark_and_hold("5m");
    create_reader(&server);

    let reader = terminal_of("oncall", &server.url());
    reader
        .pawl("who job")
        .assert_exit_with(EXIT_UNAVAILABLE, "trustedRoles");
    reader
        .with("PAWL_SET", "backend.postgres.trustedRoles=[app]")
        .assert_sees_mark_and_hold();
}

#[tokio::test]
async fn a_look_works_through_a_pooler() {
    let (server, terminal) = start();
    terminal.leave_mark_and_hold("5m");
    let pooler = PgBouncer::start(&server, "transaction", 2);

    let [row, advisory] =
        ["?mode=Row", ""].map(|query| terminal_of("postgres", &format!("{}{query}", pooler.url())));
    for pooled in [&row, &advisory] {
        pooled
            .assert_changes_nothing(async || server.dump().await)
            .await;
        pooled.assert_sees_mark_and_hold();
    }
    advisory
        .pawl("status")
        .assert_exit_with(0, "sidecars need mode: Row");

    // No setting has stayed with the pool's sessions, and no session lock does.
    advisory.assert_forgets();
    assert_eq!(count_advisory_locks(&server), 0);
}

#[tokio::test]
async fn a_loop_of_status_requests_logs_in_once_a_second() {
    let (server, _) = start();
    let proxy = TcpProxy::start(server.port()).await;
    let url = format!("postgres://127.0.0.1:{}/postgres", proxy.port());
    let sidecar = start_sidecar(&url, PostgresMode::Advisory).await;

    let (before, start) = (proxy.accepted_count(), Instant::now());
    for _ in 0..50 {
        let status = call(&sidecar, "GET", "/v1/status", "").await;
        assert_eq!(status.body["grants"], true, "{status:?}");
    }

    let logins = u64::try_from(proxy.accepted_count() - before).unwrap();
    assert!(logins <= start.elapsed().as_secs() + 2, "{logins} logins");
}

#[tokio::test]
async fn a_look_at_a_lossless_schema_after_a_crash_shows_its_holds_and_no_pause() {
    let (server, terminal) = start();
    declare_lossless(&server);
    terminal.leave_mark_and_hold("5m");
    server.crash_and_restart();

    terminal
        .assert_changes_nothing(async || server.dump().await)
        .await;
    terminal.assert_sees_mark_and_hold();
}

#[tokio::test]
async fn an_older_schema_is_not_upgraded() {
    let (server, terminal) = start();
    terminal.leave_mark_and_hold("2s");
    let older = SCHEMA_REVISION - 1;
    server.sql(&format!(
        "CREATE OR REPLACE FUNCTION pawl.revision() RETURNS integer LANGUAGE sql AS 'SELECT {older}'"
    ));

    for command in LOOKS.into_iter().chain(IDLE_REPAIRS) {
        terminal
            .pawl(command)
            .assert_exit_with(EXIT_UNAVAILABLE, "upgrade one sidecar first");
    }
    assert_eq!(server.sql("SELECT pawl.revision()"), [older.to_string()]);
}

#[tokio::test]
async fn the_status_fails_while_grants_would_wait_for_a_missing_standby() {
    let [primary, standby] = start_synchronous_pair();
    let terminal = terminal_of("postgres", &format!("{}?mode=Row", primary.url()));
    let sidecar = terminal.start_sidecar("10s");
    let status = || terminal.later_status(&sidecar);
    status().assert_exit(0);

    standby.stop();
    wait_for("the primary to miss its standby")
        .block_until(|| primary.select_number("SELECT count(*) FROM pg_stat_replication") == 0);
    status().assert_exit_with(EXIT_UNAVAILABLE, "error (ReplicasUnconfirmed)");
}

#[tokio::test]
#[ignore = "waits for a minute"]
async fn the_status_of_a_disconnected_sidecar_shows_an_outage_and_a_failover() {
    let (primary, terminal) = start();
    terminal.leave_mark_and_hold("2s");
    let standby = primary.start_lagging_standby();
    let terminal = Terminal::new(multi_host_url([primary.port(), standby.port()]));
    let [one, other] = [(); 2].map(|()| terminal.start_sidecar("2s"));

    tokio::time::sleep(Duration::from_secs(65)).await;
    wait_for_sessions(&primary, 0).await;
    primary.stop();
    terminal
        .pawl(&format!("status{}", at(&one)))
        .assert_exit_with(EXIT_UNAVAILABLE, "no reachable server accepts writes");

    standby.promote();
    terminal
        .pawl(&format!("status{}", at(&other)))
        .assert_exit_with(EXIT_UNAVAILABLE, "pause: locks resume in ");
}
