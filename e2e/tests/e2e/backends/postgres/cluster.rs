//! Several servers in one URL, and Unix sockets.

use std::{
    fs,
    os::unix::fs::PermissionsExt as _,
    sync::{
        Arc,
        atomic::{AtomicU16, Ordering},
    },
    time::Duration,
};

use pawl_backends::postgres::{Postgres, PostgresMode};
use pawl_e2e::server::postgres::{PostgresOptions, PostgresServer};
use pawl_lock::{
    Backend,
    backend::{AcquireRequest, ErrorCategory, Finding},
};
use tokio::{
    io::copy_bidirectional,
    net::{TcpListener, TcpStream},
    task::JoinSet,
    time::{Instant, sleep},
};

use crate::backends::postgres::helpers::*;

const TTL: Duration = Duration::from_secs(3);

fn replicated() -> PostgresServer {
    PostgresServer::start(PostgresOptions {
        hba: "host all all all trust\nhost replication all all trust".to_owned(),
        ..PostgresOptions::default()
    })
}

/// One URL for these servers, in this order.
fn url_of(servers: &[&PostgresServer]) -> String {
    let hosts: Vec<_> = servers
        .iter()
        .map(|server| format!("127.0.0.1:{}", server.port()))
        .collect();
    format!("postgres://{}/postgres", hosts.join(","))
}

/// The primary serves at any position in the URL. After a promotion the new primary serves, in a new epoch. The former
/// primary is refused even though it accepts writes, and even while the new one is down.
#[tokio::test]
async fn the_primary_alone_serves() {
    for mode in MODES {
        let sidecar = |url: &str| {
            let mut config = at(url, mode);
            (config.ttl, config.max_ttl) = (ttl(TTL), ttl(TTL));
            Sidecar::with(config)
        };
        let held = AcquireRequest {
            ttl: ttl(TTL),
            ..attempt("k")
        };
        let first = replicated();
        // The standby has the tables, but misses later grants.
        let single = sidecar(&first.url());
        let granted = single.take(&held).await;
        let_go(&single.backend, &held, granted).await;
        let second = first.lagging_standby();
        let a = sidecar(&url_of(&[&second, &first]));
        let granted = a.take(&held).await;
        assert!(single.is_busy(&attempt("k")).await);

        first.crash();
        assert_eq!(second.sql("SELECT pg_promote()"), ["t"]);
        until("it uses the new primary", || {
            second.sql("SELECT quiet_until > clock_timestamp() FROM pawl.epochs") == ["t"]
        })
        .await;
        // The pause after a promotion has its own test (`recovery.rs`).
        second.end_pause();
        let next = a.take(&waiting("k")).await;
        assert!(next.token > granted.token, "{mode:?}");

        first.launch();
        assert!(first.try_sql("CREATE TABLE written ()").is_ok());
        let b = sidecar(&url_of(&[&first, &second]));
        assert!(
            b.is_busy(&attempt("k")).await,
            "{mode:?}: at the former primary"
        );
        let findings = b.backend.check().await.unwrap();
        assert!(
            findings.iter().all(|finding| !finding.is_fatal),
            "{findings:?}"
        );

        second.crash();
        let start = Instant::now();
        let error = loop {
            // The first calls may fail because their connection ends.
            match b.backend.acquire(&attempt("other")).await {
                Err(error) if error.to_string().contains("timeline") => break error,
                Err(error) => assert!(start.elapsed() < PATIENCE, "{error}"),
                Ok(answer) => panic!("{mode:?}: {answer:?}"),
            }
            sleep(Duration::from_millis(5)).await;
        };
        assert_eq!(error.category(), ErrorCategory::Unavailable, "{error}");
        assert_eq!(error.reason(), Some("ClusterSplit"), "{error}");
    }
}

/// A planned switch-over: the primary accepts no more writes, and a standby is promoted. The holds move to it.
#[tokio::test]
async fn holds_outlast_a_switch_over() {
    for mode in MODES {
        let first = replicated();
        let held = attempt("k");
        let granted = Sidecar::at(&first, mode).take(&held).await;
        let second = first.lagging_standby();
        let mut config = at(&url_of(&[&first, &second]), mode);
        config.ttl = ttl(TTL);
        let a = Sidecar::with(config);
        assert_eq!(a.renew(&held, granted).await, EXTENDED);
        first.set_read_only(true);
        assert_eq!(second.sql("SELECT pg_promote()"), ["t"]);
        let promoted = Instant::now();
        assert_eq!(a.renew(&held, granted).await, EXTENDED);
        let took = promoted.elapsed();
        assert!(took < TTL, "{mode:?}: {took:?}");
    }
}

/// The next check finds a newer primary, also behind the only name of the URL, and closes the connection to the former one. It
/// reports that the former one still accepts writes.
#[tokio::test]
async fn a_check_finds_the_new_primary() {
    const SESSIONS: &str =
        "SELECT count(*) FROM pg_stat_activity WHERE application_name LIKE 'pawl/%'";
    for (mode, has_one_name) in MODES
        .into_iter()
        .flat_map(|mode| [(mode, true), (mode, false)])
    {
        let first = replicated();
        let second = first.lagging_standby();
        let name = Name::start(first.port()).await;
        let url = if has_one_name {
            format!("postgres://127.0.0.1:{}/postgres", name.port)
        } else {
            url_of(&[&first, &second])
        };
        let a = Sidecar::with(at(&url, mode));
        a.take(&attempt("before")).await;
        assert!(a.backend.check().await.unwrap().len() <= 2);
        // The first server was not stopped and still accepts writes.
        assert_eq!(second.sql("SELECT pg_promote()"), ["t"]);
        name.leads_to.store(second.port(), Ordering::Relaxed);
        until("it is promoted", || {
            second.sql("SELECT pg_is_in_recovery()") == ["f"]
        })
        .await;
        let findings = a.backend.check().await.unwrap();
        let is_split = |finding: &Finding| finding.reason == "ClusterSplit" && !finding.is_fatal;
        assert!(findings.iter().any(is_split), "{mode:?}: {findings:?}");
        until("it uses the new primary", || {
            first.sql(SESSIONS) == ["0"] && second.sql(SESSIONS) != ["0"]
        })
        .await;
    }
}

/// A host name that can be given to another server. Open connections stay where they are.
struct Name {
    port: u16,
    leads_to: Arc<AtomicU16>,
    _tasks: JoinSet<()>,
}

impl Name {
    async fn start(server: u16) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let leads_to = Arc::new(AtomicU16::new(server));
        let (mut tasks, now) = (JoinSet::new(), Arc::clone(&leads_to));
        tasks.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((mut client, _)) = listener.accept().await {
                let server = ("127.0.0.1", now.load(Ordering::Relaxed));
                connections.spawn(async move {
                    let mut server = TcpStream::connect(server).await?;
                    copy_bidirectional(&mut client, &mut server).await
                });
            }
        });
        Self {
            port,
            leads_to,
            _tasks: tasks,
        }
    }
}

/// Servers of two clusters in one URL are refused, and so are two writable copies of one cluster.
#[tokio::test]
async fn servers_that_are_not_one_cluster_are_refused() {
    let server = PostgresServer::start(PostgresOptions::default());
    let copy = PostgresServer::start(PostgresOptions::default());
    let stranger = PostgresServer::start(PostgresOptions {
        is_new_cluster: true,
        ..PostgresOptions::default()
    });
    for (other, why) in [(&stranger, "different clusters"), (&copy, "accept writes")] {
        for mode in MODES {
            let config = at(&url_of(&[&server, other]), mode);
            let error = fails(config, ErrorCategory::Unsafe).await;
            assert!(error.to_string().contains(why), "{error}");
            assert_eq!(error.reason(), Some("ClusterSplit"), "{error}");
        }
    }
    // Two names of one server count as one server.
    let twice = format!(
        "postgres://127.0.0.1:{port},localhost:{port}/postgres",
        port = server.port()
    );
    works(at(&twice, PostgresMode::Advisory)).await;
    // The check reports a server that is down, although the primary still serves.
    copy.crash();
    let backend = Postgres::new(at(&url_of(&[&server, &copy]), PostgresMode::Row));
    take(&backend, &attempt("k")).await;
    let findings = backend.check().await.unwrap();
    let down = findings
        .iter()
        .find(|finding| finding.reason == "NodesDown");
    let down = down.unwrap_or_else(|| panic!("{findings:?}"));
    assert!(!down.is_fatal);
    assert!(down.message.contains(&copy.port().to_string()), "{down:?}");
}

#[tokio::test]
async fn a_unix_socket_serves() {
    let folder = tempfile::tempdir().unwrap();
    fs::set_permissions(folder.path(), fs::Permissions::from_mode(0o777)).unwrap();
    let directory = folder.path().display().to_string();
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
        works(at(&url, mode)).await;
    }
    let sidecar = Sidecar::with(at(&url, PostgresMode::Advisory));
    sidecar.take(&attempt("k")).await;
    let sessions = "SELECT count(*) FROM pg_stat_activity WHERE application_name LIKE 'pawl/%' AND client_addr IS NULL";
    assert_eq!(server.sql(sessions), ["1"]);
    server.end_sessions();
    sidecar.take(&waiting("next")).await;
}
