//! Tests of applications with two sidecars that share keys, on each real server.

use std::{ffi::OsString, sync::OnceLock, time::Duration};

use hyper::{Method, body::Bytes};
use pawl_e2e::{
    http::Lease,
    server::{
        etcd::EtcdServer,
        postgres::{PostgresOptions, PostgresServer},
        redis::{RedisOptions, RedisServer},
        zookeeper::ZookeeperServer,
    },
    sidecar::Sidecar,
    stalls::Stalls,
};
use pawl_kit::clock::Clock;
use pawl_lock::token::LEASES_PER_HOLD;
use rustix::process::Signal;
use serde_json::{Value, json};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep};

/// The servers that all tests share. Each test has its own keys.
struct Servers {
    redis: RedisServer,
    nodes: [RedisServer; 3],
    postgres: PostgresServer,
    etcd: EtcdServer,
}

fn servers() -> &'static Servers {
    static SERVERS: OnceLock<Servers> = OnceLock::new();
    SERVERS.get_or_init(|| Servers {
        redis: RedisServer::start(RedisOptions::default()),
        nodes: [(); 3].map(|()| RedisServer::start(RedisOptions::default())),
        postgres: PostgresServer::start(PostgresOptions::default()),
        etcd: EtcdServer::start(),
    })
}

/// Only the tests for `make test-all` need it.
fn zookeeper() -> &'static ZookeeperServer {
    static SERVER: OnceLock<ZookeeperServer> = OnceLock::new();
    SERVER.get_or_init(|| ZookeeperServer::start(Duration::from_millis(500)))
}

fn spec(backend: &str) -> Value {
    let servers = servers();
    let postgres = |mode: &str| {
        let url = servers
            .postgres
            .url()
            .replace("postgres://", "postgres://postgres@");
        json!({ "postgres": { "url": url, "mode": mode } })
    };
    let (backend, acquire) = match backend {
        "redis" => (
            json!({ "redis": { "url": servers.redis.url() } }),
            json!({}),
        ),
        "redlock" => {
            let nodes: Vec<_> = servers
                .nodes
                .iter()
                .map(|node| json!({ "url": node.url() }))
                .collect();
            (
                json!({ "redlock": { "nodes": nodes } }),
                json!({ "order": "Any" }),
            )
        }
        "advisory" => (postgres("Advisory"), json!({})),
        "etcd" => (
            json!({ "etcd": { "endpoints": [servers.etcd.url()] } }),
            json!({}),
        ),
        "zookeeper" => {
            let server = format!("127.0.0.1:{}", zookeeper().port());
            let zookeeper = json!({ "servers": [server] });
            (json!({ "zookeeper": zookeeper }), json!({}))
        }
        _ => (postgres("Row"), json!({})),
    };
    json!({ "backend": backend, "lease": { "ttl": "2s", "maxTtl": "2s" }, "acquire": acquire })
}

async fn two(backend: &str) -> [Sidecar; 2] {
    let spec = spec(backend);
    let (one, other) = tokio::join!(
        Sidecar::start_as("one", &spec),
        Sidecar::start_as("other", &spec)
    );
    // The first lock takes longer, because tables are created and Redlock nodes count only after the longest ttl.
    until_free(&one, &format!("{backend}/one")).await;
    until_free(&other, &format!("{backend}/other")).await;
    [one, other]
}

/// The path of a key that only this backend's tests use, because both modes of Postgres share one server.
fn lock(backend: &str, key: &str) -> String {
    Sidecar::lock(&format!("{backend}/{key}"))
}

async fn until_free(sidecar: &Sidecar, key: &str) {
    let mut connection = sidecar.connect().await.unwrap();
    for _ in 0..200 {
        if connection.cycle(&Sidecar::lock(key), "").await.is_ok() {
            return;
        }
        sleep(Duration::from_millis(50)).await;
    }
    panic!("no lock within 10 s: {}", sidecar.log());
}

/// Law 10: a key is free for all sidecars once its release was answered, even if its sidecar retains it.
async fn a_try_follows_a_release(backend: &str) {
    const BUSY: Duration = Duration::from_millis(55);
    let sidecars = two(backend).await;
    let mut callers = [
        sidecars[0].connect().await.unwrap(),
        sidecars[1].connect().await.unwrap(),
    ];
    let path = lock(backend, "released");
    let mut refused = Vec::new();
    let mut since_release = Stalls::from_now();
    for round in 0..50 {
        let caller = &mut callers[round % 2];
        // Twice, so that the second hold is retained.
        for _ in 0..2 {
            let asked = Instant::now();
            match caller.acquire(&path, "").await {
                Ok(lease) => {
                    since_release = Stalls::from_now();
                    caller.release(&lease.id).await.unwrap();
                }
                // A try waits for 50 ms. If that takes longer, the machine is busy, and the other sidecar may be late too.
                Err(error) if asked.elapsed() > BUSY || !since_release.sum().is_zero() => {
                    println!("{backend}: {error}");
                }
                Err(error) => refused.push(format!("{round}: {error}")),
            }
        }
    }
    // A try waits 10 ms for a release that is on its way. A busy machine delays a few for longer, which law 10 allows.
    assert!(refused.len() <= 3, "{backend}: {refused:#?}");
}

/// A sidecar does not retain a key that another one held since its own last use. Postgres does not report that.
#[tokio::test]
async fn sidecars_that_take_turns_retain_nothing() {
    for backend in ["redis", "redlock", "etcd"] {
        let [one, other] = two(backend).await;
        let path = lock(backend, "in-turns");
        // Only the first lease of a hold has a token that is a multiple of the number of its leases.
        let is_from_retained = async |sidecar: &Sidecar| {
            let lease = wait_for(sidecar, &path).await;
            let mut caller = sidecar.connect().await.unwrap();
            caller.release(&lease.id).await.unwrap();
            // The release reaches the server meanwhile, so that the next acquire does not find the key busy.
            sleep(Duration::from_millis(30)).await;
            !lease.token.is_multiple_of(LEASES_PER_HOLD.into())
        };
        for sidecar in [&one, &other, &one, &other, &one, &one] {
            assert!(!is_from_retained(sidecar).await, "{backend}");
        }
        let mut leases = 0;
        while !is_from_retained(&one).await {
            leases += 1;
            assert!(leases < 10, "{backend}: a key of its own is not retained");
        }
    }
}

/// A try with an event stream behaves like any other: an ordinary refusal while another pod uses the key, or a grant as
/// the first event.
async fn a_stream_that_does_not_wait_is_a_try(backend: &str) {
    let [one, other] = two(backend).await;
    let path = lock(backend, "streamed");
    let mut owner = one.connect().await.unwrap();
    let lease = owner.acquire(&path, "").await.unwrap();
    let refused = other.connect().await.unwrap().stream(&path, "").await;
    let Err(error) = refused else {
        panic!("{backend}: it is held");
    };
    assert!(error.to_string().contains("423"), "{backend}: {error}");
    owner.release(&lease.id).await.unwrap();
    let stream = other.connect().await.unwrap().stream(&path, "").await;
    let first = stream.unwrap().next().await.unwrap();
    assert_eq!(first.expect("it is open").0, "granted", "{backend}");
}

/// Two pods that try every 250 ms, offset by half an interval, and hold for 10 ms.
async fn pollers_share_a_key(backend: &str) {
    const TRIES: usize = 24;
    let sidecars = two(backend).await;
    let poll = async |sidecar: &Sidecar, offset| {
        let mut caller = sidecar.connect().await.unwrap();
        sleep(Duration::from_millis(offset)).await;
        let mut turns = interval(Duration::from_millis(250));
        // Delayed ticks are skipped, so that the offset remains.
        turns.set_missed_tick_behavior(MissedTickBehavior::Skip);
        let mut tries = Vec::new();
        for _ in 0..TRIES {
            turns.tick().await;
            let (began, stalls) = (Instant::now(), Stalls::from_now());
            let lease = caller.acquire(&lock(backend, "polled"), "").await;
            let is_fine = lease.is_ok() || !stalls.sum().is_zero();
            if let Ok(lease) = lease {
                sleep(Duration::from_millis(10)).await;
                caller.release(&lease.id).await.unwrap();
            }
            tries.push((began, Instant::now(), is_fine));
        }
        tries
    };
    let (one, other) = tokio::join!(poll(&sidecars[0], 0), poll(&sidecars[1], 125));
    // On a busy machine two tries can still overlap, and then one is refused correctly.
    let share = |own: &[Try], others: &[Try]| {
        let met = |one: &&Try| {
            others
                .iter()
                .any(|other| other.0 < one.1 && one.0 < other.1)
        };
        let alone: Vec<_> = own.iter().filter(|one| !met(one)).collect();
        let granted = alone.iter().filter(|one| one.2).count();
        // 95 in 100 on an idle machine. With so few tries, one more may fail on a busy one.
        assert!(
            granted + 2 >= alone.len() && !alone.is_empty(),
            "{backend}: {granted} of {} tries that met no other",
            alone.len()
        );
    };
    share(&one, &other);
    share(&other, &one);
}

/// When a try started, when its lease was released or refused, and whether it was granted.
type Try = (Instant, Instant, bool);

/// Law 13: an application that keeps running keeps its promised validity when its sidecar is restarted.
async fn promised_expiries_outlive_the_sidecar(backend: &str) {
    let clock = Clock::system();
    for signal in [Signal::TERM, Signal::KILL] {
        let [one, other] = two(backend).await;
        let path = lock(
            backend,
            if signal == Signal::TERM {
                "term"
            } else {
                "kill"
            },
        );
        let mut owner = one.connect().await.unwrap();
        let asked = clock.now();
        let lease = owner.acquire(&path, "").await.unwrap();
        let told = asked.saturating_add(Duration::from_millis(lease.expires_in_ms));
        one.signal(signal);
        let next = wait_for(&other, &path).await;
        let late = clock.now().saturating_since(told);
        assert!(
            clock.now() >= told,
            "{backend}, {signal:?}: granted before the promised expiry"
        );
        // A lease of etcd lasts longer than the hold, and its server ends leases twice a second.
        let most = Duration::from_secs(if backend == "etcd" { 5 } else { 3 });
        assert!(late < most, "{backend}, {signal:?}: {late:?} late");
        assert!(next.token > lease.token);
    }
}

async fn wait_for(sidecar: &Sidecar, path: &str) -> Lease {
    let mut caller = sidecar.connect().await.unwrap();
    caller.acquire(path, r#"{"wait":"20s"}"#).await.unwrap()
}

/// S9, S15: a sidecar as the injector sets it up gets SIGTERM, and its application goes on. With `Correctness` the key
/// stays with the application for as long as it was told. With `Efficiency` it has 3 s to end.
async fn an_application_that_outlives_sigterm_keeps_its_key(backend: &str) {
    let clock = Clock::system();
    let is_safe = !matches!(backend, "redis" | "redlock");
    let mut spec = spec(backend);
    if is_safe {
        spec["purpose"] = "Correctness".into();
    }
    let environment = [("PAWL_ON_TERM", OsString::from("release"))];
    let one = Sidecar::start_in(&environment, "one", &spec).await;
    let other = Sidecar::start_as("other", &spec).await;
    until_free(&one, &format!("{backend}/warm")).await;
    let path = lock(backend, "outlives");
    let asked = clock.now();
    // The connection is closed, so nothing shows whether the application lives.
    let lease = one
        .connect()
        .await
        .unwrap()
        .acquire(&path, "")
        .await
        .unwrap();
    let (terminated, stalls) = (clock.now(), Stalls::from_now());
    one.signal(Signal::TERM);
    let application = async {
        let mut told = asked.saturating_add(Duration::from_millis(lease.expires_in_ms));
        let mut answers = 0;
        while let Some(until) = expiry(&clock, &one, &lease.id).await {
            told = told.max(until);
            answers += 1;
            sleep(Duration::from_millis(20)).await;
        }
        assert!(answers > 0, "{backend}: the sidecar answered no longer");
        told
    };
    let next = async {
        let next = wait_for(&other, &path).await;
        (clock.now(), next.token)
    };
    let (told, (granted, token)) = tokio::join!(application, next);
    let waited = granted.saturating_since(terminated);
    if is_safe {
        assert!(
            granted >= told,
            "{backend}: granted to two after {waited:?}"
        );
    } else {
        let free_after = Duration::from_secs(3)..Duration::from_secs(4) + stalls.sum();
        assert!(free_after.contains(&waited), "{backend}: {waited:?}");
    }
    assert!(token > lease.token);
}

/// Until when an application may rely on a lease, as its sidecar answers; none once it does not answer, or the lease is
/// lost.
async fn expiry(clock: &Clock, sidecar: &Sidecar, lease: &str) -> Option<pawl_lock::Instant> {
    let asked = clock.now();
    let mut caller = sidecar.connect().await.ok()?;
    let path = format!("/v1/leases/{lease}");
    let (status, body) = caller.send(Method::GET, &path, Bytes::new()).await.ok()?;
    let lease: Value = serde_json::from_slice(&body).unwrap();
    let left = lease["expiresInMs"]
        .as_u64()
        .filter(|_| status.is_success());
    left.map(|left| asked.saturating_add(Duration::from_millis(left)))
}

macro_rules! on {
    ($($backend:ident)*) => {$(
        mod $backend {
            #[tokio::test]
            async fn a_try_follows_a_release() {
                crate::sidecar::together::a_try_follows_a_release(stringify!($backend)).await;
            }

            #[tokio::test]
            async fn a_stream_that_does_not_wait_is_a_try() {
                crate::sidecar::together::a_stream_that_does_not_wait_is_a_try(stringify!($backend)).await;
            }

            #[tokio::test]
            async fn pollers_share_a_key() {
                crate::sidecar::together::pollers_share_a_key(stringify!($backend)).await;
            }

            #[tokio::test]
            async fn promised_expiries_outlive_the_sidecar() {
                crate::sidecar::together::promised_expiries_outlive_the_sidecar(stringify!($backend)).await;
            }

            #[tokio::test]
            async fn an_application_that_outlives_sigterm_keeps_its_key() {
                crate::sidecar::together::an_application_that_outlives_sigterm_keeps_its_key(stringify!($backend)).await;
            }
        }
    )*};
}

on!(redis redlock advisory etcd);

on!(row zookeeper);

/// The sockets of a process: those that it listens on, and its connections.
fn sockets(sidecar: &Sidecar) -> usize {
    let files = std::fs::read_dir(format!("/proc/{}/fd", sidecar.id())).unwrap();
    let targets = files.filter_map(|file| std::fs::read_link(file.ok()?.path()).ok());
    targets
        .filter(|target| target.to_string_lossy().starts_with("socket:"))
        .count()
}

/// A sidecar closes its connections a minute after its last use, and one with a lease does not. The first try after the pause is
/// granted, and its sidecar receives notifications again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_sidecars_disconnect() {
    let local = Sidecar::start_as("local", &json!({"backend": {"memory": {}}})).await;
    let idles = ["redis", "redlock", "advisory", "row", "etcd", "zookeeper"].map(async |backend| {
        let [idle, holder] = two(backend).await;
        let (path, held) = (lock(backend, "idle"), lock(backend, "not-idle"));
        let mut owner = holder.connect().await.unwrap();
        let lease = owner.acquire(&held, "").await.unwrap();
        let start = Instant::now();
        let before = idle
            .connect()
            .await
            .unwrap()
            .acquire(&path, "")
            .await
            .unwrap();
        idle.connect()
            .await
            .unwrap()
            .release(&before.id)
            .await
            .unwrap();
        while sockets(&idle) > sockets(&local) {
            assert!(
                start.elapsed() < Duration::from_secs(100),
                "{backend}: it stays connected"
            );
            sleep(Duration::from_millis(200)).await;
        }
        assert!(
            start.elapsed() > Duration::from_mins(1),
            "{backend}: {:?}",
            start.elapsed()
        );
        let after = idle
            .connect()
            .await
            .unwrap()
            .acquire(&path, "")
            .await
            .unwrap();
        assert!(after.token > before.token, "{backend}");
        let released = async {
            sleep(Duration::from_millis(200)).await;
            // It fails if the lease was lost.
            holder
                .connect()
                .await
                .unwrap()
                .release(&lease.id)
                .await
                .unwrap();
        };
        tokio::join!(wait_for(&idle, &held), released);
    });
    futures::future::join_all(idles).await;
}
