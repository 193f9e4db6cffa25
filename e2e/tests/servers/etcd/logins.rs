//! Tests that count logins, which are expensive for the server.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use futures::future::join_all;
use parking_lot::Mutex;
use pawl_backends::etcd::EtcdConfig;
use pawl_e2e::{
    harness::{AcquireRequestExt as _, BackendHandle, key, ttl, wait_for},
    server::{
        etcd::{EtcdServer, cluster::EtcdCluster},
        proxy::TcpProxy,
    },
    stalls::StallMeter,
};
use pawl_lock::backend::{BackendEvent, ErrorCategory};
use serde_json::json;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _, copy},
    net::{TcpListener, TcpStream},
    task::JoinSet,
    time::{Instant, sleep, timeout},
};

use super::fixture::{
    assert_hold_survives, assert_new_key_is_watched, attempt_with_ttl_secs, call_as_root, config,
    config_with_login, count_logins, enable_auth, login, spawn_backend,
};

/// How a login of the user `app` starts on the wire.
const LOGIN_REQUEST: &[u8] = b"\x0a\x03app\x12";

/// A proxy that delays each login, as a server that is short of CPU time does. It also counts the
/// logins that their client gives up.
struct SlowLoginProxy {
    url: String,
    logins: Arc<AtomicU32>,
    _tasks: JoinSet<()>,
}

impl SlowLoginProxy {
    async fn start(server: &EtcdServer, delay: Duration) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let server_port = server.port();
        let logins = Arc::new(AtomicU32::new(0));
        let counter = Arc::clone(&logins);

        let mut tasks = JoinSet::new();
        tasks.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((client, _)) = listener.accept().await {
                connections.spawn(forward(client, server_port, delay, Arc::clone(&counter)));
            }
        });

        Self {
            url,
            logins,
            _tasks: tasks,
        }
    }

    fn take_login_count(&self) -> u32 {
        self.logins.swap(0, Ordering::Relaxed)
    }
}

async fn forward(
    mut client: TcpStream,
    server_port: u16,
    delay: Duration,
    logins: Arc<AtomicU32>,
) -> std::io::Result<()> {
    let mut server = TcpStream::connect(("127.0.0.1", server_port)).await?;
    let (mut from_client, mut to_client) = client.split();
    let (mut from_server, mut to_server) = server.split();

    let requests = async {
        let mut buffer = vec![0; 16 * 1024];
        while let count @ 1.. = from_client.read(&mut buffer).await? {
            let data = &buffer[..count];
            let mut windows = data.windows(LOGIN_REQUEST.len());
            if windows.any(|window| window == LOGIN_REQUEST) {
                logins.fetch_add(1, Ordering::Relaxed);
                sleep(delay).await;
            }
            to_server.write_all(data).await?;
        }
        Ok(())
    };
    tokio::select! {
        result = requests => result,
        result = copy(&mut from_server, &mut to_client) => result.map(drop),
    }
}

/// Sets the password of the user `app`, which invalidates its auth tokens.
async fn set_password(server: &EtcdServer, password: &str) {
    let change = json!({"name": "app", "password": password});
    call_as_root(server, "auth/user/changepw", &change).await;
}

async fn wait_until_rejected(sidecar: &BackendHandle) {
    wait_for("the password to be rejected")
        .until(async || {
            let result = sidecar.backend.inspect(&key("k")).await;
            result.is_err_and(|error| error.category() == ErrorCategory::Config)
        })
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_hold_survives_a_frozen_member_without_a_login() {
    let cluster = tokio::task::block_in_place(|| EtcdCluster::start(3));
    let members = cluster.members();
    enable_auth(&members[0]).await;
    let sidecar = spawn_backend(cluster_config(&cluster, &members[0]));

    let hold = attempt_with_ttl_secs(30);
    let granted = sidecar.acquire_until_granted(&hold).await;
    let logins = async || join_all(members.iter().map(count_logins)).await;
    let before = logins().await;

    for member in members {
        member.pause();
        assert_hold_survives(&sidecar, &hold, granted.token).await;
        member.resume();
    }
    assert_eq!(logins().await, before);
}

/// Returns a configuration with a login for all members, which starts with `first`.
fn cluster_config(cluster: &EtcdCluster, first: &EtcdServer) -> EtcdConfig {
    let mut config = config_with_login(first.url());
    let urls = cluster.members().iter().map(EtcdServer::url);
    config
        .endpoints
        .extend(urls.filter(|url| *url != first.url()));
    config
}

/// Ends the auth token of a holder that uses `member`, and then calls `break_member`.
async fn assert_login_is_in_time_for_a_renewal(
    cluster: &EtcdCluster,
    member: &EtcdServer,
    break_member: impl FnOnce(),
) {
    enable_auth(member).await;
    let sidecar = spawn_backend(cluster_config(cluster, member));
    let hold = attempt_with_ttl_secs(10);
    let granted = sidecar.acquire_until_granted(&hold).await;

    set_password(member, "a").await;
    break_member();
    let start = Instant::now();
    let stalls = StallMeter::start();
    assert_hold_survives(&sidecar, &hold, granted.token).await;

    let took = start.elapsed();
    let time_to_renew = hold.ttl.as_duration() * 2 / 3;
    assert!(took < time_to_renew + stalls.total(), "{took:?}");
}

/// By default, a member forgets an auth token that it has not seen for five minutes.
#[tokio::test(flavor = "multi_thread")]
async fn a_login_after_a_frozen_leader_is_in_time_for_a_renewal() {
    let cluster = tokio::task::block_in_place(|| EtcdCluster::start(3));
    let leader = cluster.leader().await;
    assert_login_is_in_time_for_a_renewal(&cluster, leader, || leader.pause()).await;
}

/// Such a member rejects the auth token of a write at once, but cannot complete a login.
#[tokio::test(flavor = "multi_thread")]
async fn a_login_after_a_member_has_lost_its_quorum_is_in_time_for_a_renewal() {
    let cluster = tokio::task::block_in_place(|| EtcdCluster::start(3));
    let isolate = || cluster.set_first_isolated(true);
    assert_login_is_in_time_for_a_renewal(&cluster, &cluster.members()[0], isolate).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_sidecar_does_not_log_in_at_a_member_without_a_quorum() {
    let cluster = tokio::task::block_in_place(|| EtcdCluster::start(3));
    let isolated = &cluster.members()[0];
    enable_auth(isolated).await;
    cluster.set_first_isolated(true);

    let sidecar = spawn_backend(cluster_config(&cluster, isolated));
    sidecar
        .acquire_until_granted(&attempt_with_ttl_secs(10))
        .await;
    assert_eq!(count_logins(isolated).await, 0);
}

/// A dial to one of several members may take only a second.
#[tokio::test]
async fn a_slow_login_is_not_abandoned() {
    let server = EtcdServer::start();
    enable_auth(&server).await;
    let proxy = SlowLoginProxy::start(&server, Duration::from_secs(3)).await;
    let mut config = config_with_login(&proxy.url);
    config.endpoints = vec![proxy.url.clone(); 3];
    let sidecar = spawn_backend(config);
    let attempt = |name| attempt_with_ttl_secs(10).with_key(name);

    sidecar.acquire_until_granted(&attempt("first")).await;
    assert_eq!(proxy.take_login_count(), 1, "on a new connection");

    set_password(&server, "a").await;
    sidecar.acquire_until_granted(&attempt("second")).await;
    assert_eq!(
        proxy.take_login_count(),
        1,
        "after the auth token has ended"
    );
}

#[tokio::test]
async fn a_login_that_has_timed_out_gets_more_time() {
    let server = EtcdServer::start();
    enable_auth(&server).await;
    // The first login may take 10 s. The second also outlasts the usual timeout of a ping.
    let proxy = SlowLoginProxy::start(&server, Duration::from_secs(11)).await;
    let sidecar = spawn_backend(config_with_login(&proxy.url));

    wait_for("the second login")
        .within(Duration::from_mins(1))
        .until_ok(async || sidecar.backend.check().await)
        .await;
    assert_eq!(proxy.take_login_count(), 2);
}

#[tokio::test]
async fn a_login_outlives_the_calls_that_wait_for_it() {
    let server = EtcdServer::start();
    enable_auth(&server).await;
    let proxy = SlowLoginProxy::start(&server, Duration::from_millis(500)).await;
    let mut sidecar = spawn_backend(config_with_login(&proxy.url));
    // The long ttl gives each login enough time on a busy machine.
    let hold = attempt_with_ttl_secs(100);
    sidecar.acquire_until_granted(&hold).await;
    sidecar.stop_background_task();

    proxy.take_login_count();
    set_password(&server, "a").await;
    wait_for("a short call to succeed")
        .until_ok(async || {
            let call = sidecar.backend.check();
            let result = timeout(Duration::from_millis(300), call).await;
            result.map_err(|_| None)?.map_err(Some)
        })
        .await;
    assert_eq!(proxy.take_login_count(), 1);
}

#[tokio::test]
async fn a_revoked_password_stops_calls_until_the_secret_has_the_new_one() {
    let server = EtcdServer::start();
    enable_auth(&server).await;
    let password = Arc::new(Mutex::new("a"));
    let secret = Arc::clone(&password);
    let proxy = TcpProxy::start(server.port()).await;
    let sidecar = spawn_backend(EtcdConfig {
        login: Arc::new(move || Ok(Some(login("app", *secret.lock())))),
        ..config(format!("http://127.0.0.1:{}", proxy.port()))
    });
    let attempt = |name| attempt_with_ttl_secs(10).with_key(name);
    sidecar.acquire_until_granted(&attempt("before")).await;

    set_password(&server, "b").await;
    wait_until_rejected(&sidecar).await;
    *password.lock() = "b";
    sidecar.acquire_until_granted(&attempt("after")).await;

    // The next connection uses a changed Secret, although the auth token is still valid.
    *password.lock() = "wrong";
    proxy.close_connections();
    wait_until_rejected(&sidecar).await;
}

#[tokio::test]
async fn a_new_key_is_watched_after_a_change_of_the_password() {
    let server = EtcdServer::start();
    enable_auth(&server).await;
    let [holder, waiter] = [(); 2].map(|()| spawn_backend(config_with_login(server.url())));
    waiter
        .expect_event(|event| *event == BackendEvent::Resync)
        .await;

    set_password(&server, "a").await;
    assert_new_key_is_watched(&holder, &waiter).await;
}

#[tokio::test]
async fn a_watch_without_permission_is_retried_without_a_login() {
    let server = EtcdServer::start();
    enable_auth(&server).await;
    let mut sidecar = spawn_backend(config_with_login(server.url()));
    sidecar
        .acquire_until_granted(&attempt_with_ttl_secs(10))
        .await;
    sidecar.stop_background_task();

    let role = json!({"name": "app", "role": "pawl"});
    call_as_root(&server, "auth/user/revoke", &role).await;
    wait_until_rejected(&sidecar).await;

    let count_streams = || server.counter("grpc_server_started_total{grpc_method=\"Watch\"");
    let logins = count_logins(&server).await;
    let streams = count_streams().await;
    sidecar.start_background_task();
    wait_for("a refused watch to be retried")
        .until(async || count_streams().await >= streams + 2)
        .await;
    assert_eq!(count_logins(&server).await, logins);
}

/// etcd blocks a call until its log has reached the position at which the auth token was issued.
#[tokio::test(flavor = "multi_thread")]
async fn an_auth_token_from_before_a_restore_blocks_nothing() {
    let server = EtcdServer::start();
    enable_auth(&server).await;
    tokio::task::block_in_place(|| server.back_up());

    let writer = spawn_backend(config_with_login(server.url()));
    for number in 0..100 {
        let attempt = attempt_with_ttl_secs(2).with_key(&format!("k{number}"));
        writer.acquire_until_granted(&attempt).await;
    }
    drop(writer);

    let sidecar = spawn_backend(EtcdConfig {
        max_ttl: ttl(Duration::from_secs(2)),
        ..config_with_login(server.url())
    });
    let attempt = |name| attempt_with_ttl_secs(2).with_key(name);
    sidecar.acquire_until_granted(&attempt("before")).await;

    tokio::task::block_in_place(|| server.restore());
    sidecar.acquire_until_granted(&attempt("after")).await;
}
