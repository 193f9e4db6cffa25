//! P10: a server that may have lost its last commits.

use std::time::Duration;

use pawl_backends::postgres::{PostgresMode, SchemaName, schema_sql};
use pawl_e2e::server::{
    pgbouncer::PgBouncer,
    postgres::{PostgresOptions, PostgresServer, boot_clock},
};
use pawl_lock::{Backend, Deadline, backend::AcquireRequest};
use tokio::time::{Instant, sleep};

use crate::backends::postgres::helpers::*;

const TTL: Duration = Duration::from_secs(3);

/// How long a sidecar may use a former primary, without the ttl of its last renewal there.
const FORMER_PRIMARY: Duration = Duration::from_secs(45);

fn lasting(name: &str, lasts: Duration) -> AcquireRequest {
    AcquireRequest {
        ttl: ttl(lasts),
        ..waiting(name)
    }
}

/// One process of the server is killed, or all of them. In mode Advisory the last commits are lost, but their holder
/// may rely on its lease until the deadline, so the key is not granted before. Durable holds are renewed throughout.
#[tokio::test]
async fn a_crash_grants_nothing_that_may_be_held() {
    let crashes: [fn(&PostgresServer); 2] = [
        PostgresServer::kill_a_process,
        PostgresServer::kill_and_restart,
    ];
    for (mode, crash) in MODES
        .into_iter()
        .flat_map(|mode| crashes.map(|crash| (mode, crash)))
    {
        // With this setting the server would lose the last commits in both modes, so mode Row must ask for more
        // durability itself.
        let server = PostgresServer::start(PostgresOptions {
            settings: vec![("synchronous_commit", "off".to_owned())],
            ..PostgresOptions::default()
        });
        let [a, b] = [(); 2].map(|()| Sidecar::at(&server, mode));
        // This hold is durable, so its long ttl does not lengthen the wait after the crash.
        let kept = attempt("kept");
        let kept_grant = a.take(&kept).await;
        assert!(b.is_busy(&attempt("kept")).await);
        server.sql("UPDATE pawl.epochs SET served_ms = 0");
        server.sql("CHECKPOINT");
        server.stop_its_log_writer();
        let lost = lasting("lost", TTL);
        let before = a.take(&lost).await;
        let_go(&a.backend, &lost, before).await;
        // Simulates a burst of grants, which made the tokens higher than the clock.
        server.sql("SET synchronous_commit = off; UPDATE pawl.locks SET token = token + 1000000 WHERE key = 'lost'");
        let lost = lasting("lost", TTL);
        let asked = boot_clock();
        let granted = a.take(&lost).await;
        crash(&server);
        let crashed = Instant::now();
        let remembered = server.sql("SELECT token FROM pawl.locks WHERE key = 'lost'");
        let is_forgotten = remembered != [granted.token.to_string()];
        assert_eq!(is_forgotten, mode == PostgresMode::Advisory, "{mode:?}");
        let next = async {
            let next = b.take(&lasting("lost", TTL)).await;
            assert!(
                Deadline::after(asked, lost.ttl).has_passed(boot_clock()),
                "{mode:?}: before the deadline"
            );
            assert!(next.token > granted.token, "{mode:?}: {next:?} {granted:?}");
            let took = crashed.elapsed();
            assert!(took < TTL + Duration::from_secs(2), "{mode:?}: {took:?}");
        };
        let goes_on = async {
            while crashed.elapsed() < TTL + Duration::from_millis(500) {
                assert_eq!(a.renew(&kept, kept_grant).await, EXTENDED, "{mode:?}");
                sleep(Duration::from_millis(100)).await;
            }
        };
        tokio::join!(next, goes_on);
    }
}

/// A clean restart loses no commit, so new callers do not wait for the longest possible hold.
#[tokio::test]
async fn a_clean_restart_waits_for_nothing() {
    for mode in MODES {
        let server = PostgresServer::start(PostgresOptions::default());
        let [a, b] = [(); 2].map(|()| Sidecar::at(&server, mode));
        let held = attempt("held");
        let granted = a.take(&held).await;
        server.stop();
        server.launch();
        let started = Instant::now();
        b.take(&attempt("free")).await;
        // This includes the pause between two attempts to connect.
        let took = started.elapsed();
        assert!(took < Duration::from_secs(6), "{mode:?}: {took:?}");
        assert_eq!(a.renew(&held, granted).await, EXTENDED, "{mode:?}");
        assert!(b.is_busy(&attempt("held")).await, "{mode:?}");
    }
}

/// A standby is promoted that missed the last grant, which had the longest ttl. New grants therefore wait for the
/// longest ttl that the policy allows.
#[tokio::test]
async fn a_promoted_standby_waits_for_grants_that_it_missed() {
    for mode in MODES {
        let server = PostgresServer::start(PostgresOptions {
            hba: "host all all all trust\nhost replication all all trust".to_owned(),
            ..PostgresOptions::default()
        });
        let allowing = |server: &PostgresServer| {
            let mut config = at(&server.url(), mode);
            (config.ttl, config.max_ttl) = (ttl(TTL / 4), ttl(TTL * 2));
            Sidecar::with(config)
        };
        let a = allowing(&server);
        let request = lasting("k", TTL / 4);
        let granted = a.take(&request).await;
        let_go(&a.backend, &request, granted).await;
        let standby = server.lagging_standby();
        let missed = lasting("k", TTL * 2);
        let asked = boot_clock();
        let granted = a.take(&missed).await;
        server.crash();
        assert_eq!(standby.sql("SELECT pg_promote()"), ["t"]);
        let b = allowing(&standby);
        assert!(b.is_busy(&attempt("k")).await, "{mode:?}");
        let pause = standby.sql(&format!(
            "SELECT quiet_until > clock_timestamp() + interval '{} s' FROM pawl.epochs",
            (FORMER_PRIMARY + TTL).as_secs()
        ));
        assert_eq!(pause, ["t"], "{mode:?}: a former primary may still be used");
        while !Deadline::after(asked, missed.ttl).has_passed(boot_clock()) {
            assert!(b.is_busy(&attempt("k")).await, "{mode:?}");
            sleep(Duration::from_millis(50)).await;
        }
        standby.end_pause();
        let next = b.take(&waiting("k")).await;
        assert!(next.token > granted.token, "{mode:?}");
    }
}

/// The ways in which an older state of the tables replaces the current one.
#[derive(Clone, Copy, Debug)]
enum Restore {
    Clean,
    /// As a dump of a standby, which cannot read unlogged tables.
    WithoutMarks,
    DataOnly,
    NewDatabase,
    Template,
    /// The sidecar creates the tables before the dump arrives.
    EmptyDatabase,
}

impl Restore {
    fn save(self, server: &PostgresServer, file: &str) {
        let options = match self {
            Self::Template => {
                return server.run("psql", "template1", &[
                    "-qc",
                    "ALTER DATABASE postgres ALLOW_CONNECTIONS false",
                    "-c",
                    "DO $$ BEGIN PERFORM pg_terminate_backend(pid, 5000) FROM pg_stat_activity WHERE datname = 'postgres'; END $$",
                    "-c",
                    "CREATE DATABASE saved TEMPLATE postgres",
                    "-c",
                    "ALTER DATABASE postgres ALLOW_CONNECTIONS true",
                ]);
            }
            Self::WithoutMarks => "--no-unlogged-table-data",
            _ => "--no-comments",
        };
        server.run("pg_dump", "postgres", &["-Fc", "-f", file, options]);
    }

    fn put_back(self, server: &PostgresServer, file: &str) {
        const DROP: &str = "DROP DATABASE postgres WITH (FORCE)";
        const RENAME: &str = "ALTER DATABASE saved RENAME TO postgres";
        let restore = |database, options: &[&str]| {
            server.run("pg_restore", database, &[options, &[file]].concat());
        };
        let psql = |commands: &[&str]| {
            let commands: Vec<_> = commands.iter().flat_map(|sql| ["-qc", sql]).collect();
            server.run("psql", "template1", &commands);
        };
        match self {
            Self::Clean | Self::WithoutMarks => restore("postgres", &["--clean", "--if-exists"]),
            Self::DataOnly => {
                server.sql(
                    "TRUNCATE pawl.schema_version, pawl.locks, pawl.sharers, pawl.waiters, pawl.abandoned, pawl.fences, \
                     pawl.heartbeats, pawl.epochs, pawl.canaries",
                );
                restore("postgres", &["--data-only"]);
            }
            Self::NewDatabase => {
                psql(&["CREATE DATABASE saved"]);
                restore("saved", &[]);
                psql(&[DROP, RENAME]);
            }
            Self::Template => psql(&[DROP, RENAME]),
            Self::EmptyDatabase => psql(&[DROP, "CREATE DATABASE postgres"]),
        }
    }
}

/// S17: an older state of the tables is restored, which lacks a hold. Its key is not granted, because the holder still relies on it.
#[tokio::test]
async fn a_restore_grants_nothing_that_may_be_held() {
    let folder = tempfile::tempdir().unwrap();
    for restore in [
        Restore::Clean,
        Restore::WithoutMarks,
        Restore::DataOnly,
        Restore::NewDatabase,
        Restore::Template,
        Restore::EmptyDatabase,
    ] {
        let file = folder.path().join(format!("{restore:?}"));
        let file = file.to_str().unwrap();
        let server = PostgresServer::start(PostgresOptions::default());
        let a = Sidecar::at(&server, PostgresMode::Row);
        let request = lasting("k", TTL);
        let granted = a.take(&request).await;
        let_go(&a.backend, &request, granted).await;
        restore.save(&server, file);
        let granted = a.take(&attempt("k")).await;
        restore.put_back(&server, file);
        until("the tables are back", || {
            server.try_sql("SELECT pawl.enter_epoch(0)").is_ok()
        })
        .await;
        let b = Sidecar::at(&server, PostgresMode::Row);
        assert!(
            b.is_busy(&attempt("k")).await,
            "{restore:?}: it has two holders"
        );
        // The largest ttl that the policy allows counts, and the time in which a former server may be used.
        let pause = server
            .sql("SELECT quiet_until > clock_timestamp() + interval '100 s' FROM pawl.epochs");
        assert_eq!(pause, ["t"], "{restore:?}");
        server.end_pause();
        let next = b.take(&waiting("k")).await;
        assert!(next.token > granted.token, "{restore:?}");
    }
}

/// The tables are dropped while a key is held. They begin with the pause of a restore, whether a sidecar creates them that has used
/// them, or a new one that sees the hold in `pg_locks`.
#[tokio::test]
async fn dropped_tables_grant_nothing_that_may_be_held() {
    for mode in MODES {
        let server = PostgresServer::start(PostgresOptions::default());
        let a = Sidecar::at(&server, mode);
        a.take(&attempt("k")).await;
        until_locks(&server, usize::from(mode == PostgresMode::Advisory)).await;
        server.sql("DROP SCHEMA pawl CASCADE");
        if mode == PostgresMode::Row {
            assert!(a.backend.check().await.is_err());
            a.backend.check().await.expect("it has created them");
        }
        let b = Sidecar::at(&server, mode);
        assert!(b.is_busy(&attempt("k")).await, "{mode:?}");
        server.end_pause();
        b.take(&attempt("k")).await;
    }
}

/// Tables that another program creates anew begin the pause as soon as a sidecar connects that has used the old ones.
#[tokio::test]
async fn new_tables_pause_when_a_user_of_the_old_ones_connects() {
    let server = PostgresServer::start(PostgresOptions::default());
    let a = Sidecar::at(&server, PostgresMode::Row);
    a.take(&attempt("k")).await;
    server.sql("DROP SCHEMA pawl CASCADE");
    server.sql(&schema_sql(&SchemaName::default()));
    server.end_sessions();
    let is_paused = "SELECT quiet_until > clock_timestamp() + interval '100 s' FROM pawl.epochs";
    until("there is no pause", || server.sql(is_paused) == ["t"]).await;
}

/// After the pause, a policy whose longest ttl no sidecar has named during the pause still waits for that ttl.
#[tokio::test]
async fn a_policy_waits_for_its_own_longest_ttl_after_a_restore() {
    let server = PostgresServer::start(PostgresOptions::default());
    let pooler = PgBouncer::start(&server, "transaction", 2);
    Sidecar::at(&server, PostgresMode::Row)
        .take(&attempt("first"))
        .await;
    let long_ago = FORMER_PRIMARY + TTL * 2;
    server.sql(&format!(
        "UPDATE pawl.epochs SET quiet_until = clock_timestamp(), replaced_at = clock_timestamp() - interval '{} s'",
        long_ago.as_secs()
    ));
    for (url, mode) in [
        (server.url(), PostgresMode::Advisory),
        (server.url(), PostgresMode::Row),
        (pooler.url(), PostgresMode::Row),
    ] {
        let allowing = |max_ttl| {
            let mut config = at(&url, mode);
            (config.ttl, config.max_ttl) = (ttl(TTL), ttl(max_ttl));
            Sidecar::with(config)
        };
        let (short, long) = (allowing(TTL), allowing(TTL * 10));
        assert!(long.is_busy(&attempt("k")).await, "{mode:?} at {url}");
        let request = attempt("k");
        let granted = short.take(&request).await;
        let_go(&short.backend, &request, granted).await;
    }
}
