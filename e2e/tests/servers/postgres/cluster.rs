//! Tests with several servers in one URL, and with Unix sockets.

use std::{fs, os::unix::fs::PermissionsExt as _, time::Duration};

use pawl_backends::postgres::PostgresMode;
use pawl_e2e::{
    harness::{AcquireRequestExt as _, acquire_request, ttl, wait_for},
    server::{
        postgres::{PostgresOptions, PostgresServer, multi_host_url},
        proxy::TcpProxy,
    },
};
use pawl_lock::backend::{ErrorCategory, Finding};
use tokio::time::Instant;

use super::fixture::{
    EXTENDED, FROM_SIDECAR_SESSIONS, MODES, assert_locking_works, config_at, declare_lossless,
    expect_acquire_error, open_backend, spawn_backend, spawn_backend_at,
};

const TTL: Duration = Duration::from_secs(3);

/// The backend finds the primary at any position in the URL. After a promotion it uses the new
/// primary, in a new epoch. It refuses the former primary although that accepts writes, even while
/// the new one is down.
#[tokio::test]
async fn only_the_current_primary_is_used() {
    for mode in MODES {
        let spawn_at = |url: &str| {
            let mut config = config_at(url, mode);
            config.ttl = ttl(TTL);
            config.max_ttl = ttl(TTL);
            spawn_backend(config)
        };
        let held = acquire_request("k").with_ttl(TTL);

        let first = PostgresServer::start(PostgresOptions::default());
        // The standby will have the tables, but miss all later grants.
        let single = spawn_at(&first.url());
        let granted = single.acquire_until_granted(&held).await;
        single.expect_released(&held, granted.token).await;

        let second = first.start_lagging_standby();
        let a = spawn_at(&multi_host_url([second.port(), first.port()]));
        let granted = a.acquire_until_granted(&held).await;
        assert!(single.is_busy(&acquire_request("k")).await);

        first.crash();
        second.promote();
        wait_for("the backend to use the new primary")
            .until(async || {
                second.sql("SELECT paused_until > clock_timestamp() FROM pawl.epochs") == ["t"]
            })
            .await;
        // Skip the recovery pause, which has its own tests in `recovery.rs`.
        second.end_recovery_pause();
        let next = a
            .acquire_until_granted(&acquire_request("k").queued())
            .await;
        assert!(next.token > granted.token, "{mode:?}");

        first.launch();
        assert!(first.try_sql("CREATE TABLE written ()").is_ok());
        let b = spawn_at(&multi_host_url([first.port(), second.port()]));
        assert!(
            b.is_busy(&acquire_request("k")).await,
            "{mode:?}: the former primary granted the key"
        );
        let findings = b.backend.check().await.unwrap();
        assert!(
            findings.iter().all(|finding| !finding.is_fatal),
            "{findings:?}"
        );

        second.crash();
        // The first calls may fail just because their connection was closed.
        let error = wait_for("the former primary to be refused")
            .until_ok(
                async || match b.backend.acquire(&acquire_request("other")).await {
                    Err(error) if error.to_string().contains("timeline") => Ok(error),
                    Err(error) => Err(error),
                    Ok(response) => panic!("{mode:?}: {response:?}"),
                },
            )
            .await;
        assert_eq!(error.category(), ErrorCategory::Unavailable, "{error}");
        assert_eq!(error.reason(), Some("ClusterSplit"), "{error}");
    }
}

/// In a planned switchover, the primary stops accepting writes and a standby is promoted. The holds
/// of a lossless schema move to the new primary.
#[tokio::test]
async fn holds_survive_a_switchover() {
    for mode in MODES {
        let first = PostgresServer::start(PostgresOptions::default());
        declare_lossless(&first);
        let held = acquire_request("k");
        let granted = spawn_backend_at(&first, mode)
            .acquire_until_granted(&held)
            .await;
        let second = first.start_lagging_standby();
        let mut config = config_at(&multi_host_url([first.port(), second.port()]), mode);
        config.ttl = ttl(TTL);
        let a = spawn_backend(config);

        assert_eq!(a.renew_until_response(&held, granted.token).await, EXTENDED);

        first.set_read_only(true);
        second.promote();
        let promoted = Instant::now();
        assert_eq!(a.renew_until_response(&held, granted.token).await, EXTENDED);
        let took = promoted.elapsed();
        assert!(took < TTL, "{mode:?}: {took:?}");
    }
}

/// The next check finds a newer primary, even if the URL has only one host name, which now points
/// to that primary. The check closes the connection to the former primary, and reports that this
/// server still accepts writes.
#[tokio::test]
async fn a_check_finds_the_new_primary() {
    let count_sessions = format!("SELECT count(*) {FROM_SIDECAR_SESSIONS}");
    for (mode, has_one_name) in MODES
        .into_iter()
        .flat_map(|mode| [(mode, true), (mode, false)])
    {
        let first = PostgresServer::start(PostgresOptions::default());
        let second = first.start_lagging_standby();
        let host = TcpProxy::start(first.port()).await;

        let url = if has_one_name {
            format!("postgres://127.0.0.1:{}/postgres", host.port())
        } else {
            multi_host_url([first.port(), second.port()])
        };
        let a = spawn_backend(config_at(&url, mode));
        a.acquire_until_granted(&acquire_request("before")).await;
        assert!(a.backend.check().await.unwrap().len() <= 2);

        // The first server was not stopped and still accepts writes.
        second.promote();
        host.route_to(&[second.port()]);
        wait_for("the promotion")
            .until(async || second.sql("SELECT pg_is_in_recovery()") == ["f"])
            .await;

        let findings = a.backend.check().await.unwrap();
        let is_split = |finding: &Finding| finding.reason == "ClusterSplit" && !finding.is_fatal;
        assert!(findings.iter().any(is_split), "{mode:?}: {findings:?}");
        wait_for("the backend to use the new primary")
            .until(async || {
                first.sql(&count_sessions) == ["0"] && second.sql(&count_sessions) != ["0"]
            })
            .await;
    }
}

/// A URL is refused if it lists servers of two clusters, or two writable copies of one cluster.
#[tokio::test]
async fn servers_that_are_not_one_cluster_are_refused() {
    let server = PostgresServer::start(PostgresOptions::default());
    let copy = PostgresServer::start(PostgresOptions::default());
    let other_cluster = PostgresServer::start(PostgresOptions {
        is_new_cluster: true,
        ..PostgresOptions::default()
    });

    for (other, expected) in [
        (&other_cluster, "different clusters"),
        (&copy, "accept writes"),
    ] {
        for mode in MODES {
            let config = config_at(&multi_host_url([server.port(), other.port()]), mode);
            let error = expect_acquire_error(config, ErrorCategory::Unsafe).await;
            assert!(error.to_string().contains(expected), "{error}");
            assert_eq!(error.reason(), Some("ClusterSplit"), "{error}");
        }
    }

    // Two names of one server count as one server.
    let two_names = format!(
        "postgres://127.0.0.1:{port},localhost:{port}/postgres",
        port = server.port()
    );
    assert_locking_works(config_at(&two_names, PostgresMode::Advisory)).await;

    // The check reports a server that is down, even though the primary still works.
    copy.crash();
    let sidecar = open_backend(config_at(
        &multi_host_url([server.port(), copy.port()]),
        PostgresMode::Row,
    ));
    sidecar.expect_granted(&acquire_request("k")).await;

    let findings = sidecar.backend.check().await.unwrap();
    let down = findings
        .iter()
        .find(|finding| finding.reason == "NodesDown");
    let down = down.unwrap_or_else(|| panic!("{findings:?}"));
    assert!(!down.is_fatal);
    assert!(down.message.contains(&copy.port().to_string()), "{down:?}");
}

#[tokio::test]
async fn a_unix_socket_works() {
    let dir = tempfile::tempdir().unwrap();
    fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o777)).unwrap();
    let directory = dir.path().display().to_string();
    let server = PostgresServer::start(PostgresOptions {
        hba: "local all all trust\nhost all all all trust".to_owned(),
        settings: vec![("unix_socket_directories", directory.clone())],
        ..PostgresOptions::default()
    });
    let url = format!(
        "postgres:///postgres?host={directory}&port={}",
        server.port()
    );

    for mode in MODES {
        assert_locking_works(config_at(&url, mode)).await;
    }

    let sidecar = spawn_backend(config_at(&url, PostgresMode::Advisory));
    sidecar.acquire_until_granted(&acquire_request("k")).await;
    let sessions = format!("SELECT count(*) {FROM_SIDECAR_SESSIONS} AND client_addr IS NULL");
    assert_eq!(server.sql(&sessions), ["1"]);

    server.terminate_sessions();
    sidecar
        .acquire_until_granted(&acquire_request("next").queued())
        .await;
}

/// Imitates Aurora, on which `pg_current_wal_lsn()` fails.
#[tokio::test]
async fn without_timelines_the_only_writable_server_is_used() {
    let primary = PostgresServer::start(PostgresOptions::default());
    primary.sql(
        "ALTER FUNCTION pg_current_wal_lsn RENAME TO unused; \
         CREATE FUNCTION pg_catalog.pg_current_wal_lsn() RETURNS pg_lsn LANGUAGE plpgsql \
         AS $$ BEGIN RAISE feature_not_supported; END $$",
    );
    let reader = primary.start_lagging_standby();
    let both = multi_host_url([reader.port(), primary.port()]);

    for url in [primary.url(), both.clone()] {
        let config = config_at(&url, PostgresMode::Row);
        assert_locking_works(config.clone()).await;

        let findings = open_backend(config).backend.check().await.unwrap();
        let is_reported = |finding: &Finding| finding.reason == "TimelineUnknown";
        assert!(findings.iter().any(is_reported), "{url}: {findings:?}");
        assert!(findings.iter().all(|finding| !finding.is_fatal));
    }

    reader.promote();
    let sidecar = open_backend(config_at(&both, PostgresMode::Row));
    let error = sidecar.backend.acquire(&acquire_request("k")).await;
    assert_eq!(error.unwrap_err().reason(), Some("ClusterSplit"));
}
