//! Tests of the recovery pause, which follows a restart, a failover or a flush.
//!
//! The policy's ttl is 10 s and that of [`attempt`] a minute, so the length of a pause shows which
//! of them it covers.

use std::time::Duration;

use pawl_backends::redis::RedisConfig;
use pawl_e2e::{
    harness::{
        AcquireRequestExt as _, BackendHandle, LONG_TTL, assert_extended, key, ttl, wait_for,
    },
    server::{
        clock::ShiftedClock,
        proxy::{ProxyFault, TcpProxy},
        redis::{RedisOptions, RedisServer},
    },
};
use pawl_lock::{
    backend::{AcquireRequest, AcquireResponse, BusyReason, ErrorCategory, RenewResponse},
    lease::LockMode,
};
use tokio::time::Instant;

use super::fixture::{
    KEY, RECOVERY_KEY, attempt, open_backend, open_backend_at, open_without_pause, start_replica,
    start_server,
};

mod addresses;
mod cross_slot;
mod new_sidecars;
mod topologies;

const POLICY_TTL: Duration = Duration::from_secs(10);

/// The ttl of the tests that wait for the end of a pause.
const SHORT_TTL: Duration = Duration::from_secs(1);

/// Builds an attempt with the policy's ttl, for a key that nobody holds.
fn short_attempt() -> AcquireRequest {
    attempt().with_key("free").with_ttl(POLICY_TTL)
}

/// Asserts that a response reports a pause, and returns the rest of that.
#[track_caller]
fn pause_in(response: AcquireResponse) -> Duration {
    match response {
        AcquireResponse::Busy(busy) if busy.reason == BusyReason::Recovering => {
            busy.retry_in.unwrap()
        }
        other => panic!("expected a recovery pause, but got {other:?}"),
    }
}

/// Asserts that a free key is refused, and returns for how long.
async fn expect_pause(sidecar: &BackendHandle) -> Duration {
    pause_in(sidecar.acquire_until_response(&short_attempt()).await)
}

/// Asserts that a free key is refused until a hold of [`attempt`] has expired, which was requested
/// after `requested_at`.
async fn expect_long_pause(sidecar: &BackendHandle, requested_at: Instant) {
    let pause = expect_pause(sidecar).await;
    assert!(pause <= LONG_TTL, "{pause:?}");
    assert!(pause + requested_at.elapsed() >= LONG_TTL, "{pause:?}");
}

fn start_persistent_server() -> RedisServer {
    RedisServer::start(RedisOptions {
        appendonly: true,
        ..RedisOptions::default()
    })
}

fn crash(server: &RedisServer) {
    server.kill();
    server.restart();
}

fn flush(server: &RedisServer) {
    server.run::<()>(&["FLUSHDB"]);
}

/// Waits until the record has a pause that outlasts the policy's ttl, without making a check.
async fn wait_for_long_pause(server: &RedisServer) {
    let pause_millis = || {
        let record: Option<String> = server.run(&["GET", RECOVERY_KEY]);
        let end: u128 = record?.split(' ').nth(2)?.parse().ok()?;
        let (seconds, _): (u128, u128) = server.run(&["TIME"]);
        end.checked_sub(seconds * 1_000)
    };
    wait_for("the holder's sidecar to extend the pause")
        .until(async || pause_millis() > Some(2 * POLICY_TTL.as_millis()))
        .await;
}

mod essential {
    use super::*;

    #[tokio::test]
    async fn a_lost_key_is_granted_only_after_its_hold_has_expired() {
        const TTL: Duration = Duration::from_secs(2);
        for lose_data in [crash, flush] {
            let server = start_server(&[]);
            let [a, b] = [(); 2].map(|()| {
                open_backend(RedisConfig {
                    ttl: ttl(TTL),
                    ..RedisConfig::new(server.url())
                })
            });
            b.backend.check().await.unwrap();
            let requested_at = Instant::now();
            a.expect_granted(&attempt().with_ttl(TTL)).await;

            lose_data(&server);

            // A call that is repeated on a new connection and refused ends its attempt.
            let try_lock = async || b.acquire_until_response(&attempt().with_ttl(TTL)).await;
            wait_for("the end of the pause")
                .until(async || matches!(try_lock().await, AcquireResponse::Granted(_)))
                .await;
            assert!(requested_at.elapsed() >= TTL);
            assert_eq!(b.backend.check().await.unwrap(), []);
        }
    }

    #[tokio::test]
    async fn a_lagging_replica_pauses_a_new_sidecar_for_the_longest_ttl_and_renews() {
        let primary = start_server(&[]);
        let link = TcpProxy::start(primary.port()).await;
        let replica = start_replica(&primary, link.port()).await;
        let a = open_backend_at(primary.url());
        let kept = attempt().with_key("kept");
        let kept_token = a.expect_granted(&kept).await.token;
        wait_for("the replica to have the hold")
            .until(async || replica.run::<bool>(&["EXISTS", "pawl:{faults/redis|kept}"]))
            .await;

        link.set_fault(ProxyFault::StallExisting);
        let requested_at = Instant::now();
        a.expect_granted(&attempt()).await;
        primary.kill();
        replica.run::<()>(&["REPLICAOF", "NO", "ONE"]);

        let newcomer = open_backend_at(replica.url());
        expect_long_pause(&newcomer, requested_at).await;
        assert_extended(newcomer.renew(&kept, kept_token).await);
        newcomer.expect_released(&kept, kept_token).await;
    }
}

#[tokio::test]
async fn only_a_new_server_pauses_its_first_use() {
    let old = start_server(&[]);
    let sidecar = open_backend_at(old.url());
    assert!(!sidecar.inspect(&key(KEY)).await.is_recovering);
    sidecar.expect_granted(&attempt()).await;

    // The pause does not depend on the ttl of the first request.
    let new = RedisServer::start_new();
    let pause = pause_in(open_backend_at(new.url()).acquire(&attempt()).await);
    assert!(pause <= POLICY_TTL, "{pause:?}");
}

/// Policies with the same prefix, or the versions of one, may differ in their ttl.
#[tokio::test]
async fn a_new_server_pauses_for_the_longest_ttl_of_any_policy() {
    let server = RedisServer::start_new();
    open_backend_at(server.url()).backend.check().await.unwrap();

    let sidecar = open_backend(RedisConfig {
        ttl: ttl(LONG_TTL),
        ..RedisConfig::new(server.url())
    });

    assert!(expect_pause(&sidecar).await > POLICY_TTL);
}

/// Its lag has begun before the first lock.
#[tokio::test]
async fn a_replica_that_has_missed_the_record_pauses_a_new_sidecar() {
    let primary = start_server(&[]);
    let link = TcpProxy::start(primary.port()).await;
    let replica = start_replica(&primary, link.port()).await;
    link.set_fault(ProxyFault::StallExisting);
    open_backend_at(primary.url())
        .expect_granted(&short_attempt())
        .await;

    primary.kill();
    replica.run::<()>(&["REPLICAOF", "NO", "ONE"]);

    expect_pause(&open_backend_at(replica.url())).await;
}

#[tokio::test]
async fn a_sidecar_remembers_its_lost_lease_across_a_second_restart() {
    let server = start_server(&[]);
    let mut holder = open_backend_at(server.url());
    holder.expect_granted(&attempt()).await;
    holder.start_background_task();

    for _ in 0..2 {
        crash(&server);
        wait_for_long_pause(&server).await;
    }
}

/// None of these can lose a hold.
#[tokio::test]
async fn a_reconnect_or_a_new_replica_causes_no_pause() {
    let server = start_server(&[]);
    let sidecar = open_backend_at(server.url());
    sidecar.expect_granted(&attempt()).await;

    let _replica = start_replica(&server, server.port()).await;
    server.kill_clients();

    let response = sidecar.acquire_until_response(&short_attempt()).await;
    assert!(
        matches!(response, AcquireResponse::Granted(_)),
        "{response:?}"
    );
}

#[tokio::test]
async fn a_restart_with_data_pauses_for_the_longest_ttl_of_any_sidecar() {
    let server = start_persistent_server();
    let requested_at = Instant::now();
    open_backend_at(server.url())
        .expect_granted(&attempt())
        .await;

    crash(&server);

    let newcomer = open_backend_at(server.url());
    assert!(newcomer.inspect(&key("free")).await.is_recovering);
    expect_long_pause(&newcomer, requested_at).await;
    let findings = newcomer.backend.check().await.unwrap();
    assert!(
        matches!(&*findings, [it] if it.reason == "Recovering" && it.recovers_at.is_some()),
        "{findings:?}"
    );
}

/// The holder makes no call of its own. A flush does not even close its connection.
#[tokio::test]
async fn a_sidecar_with_a_longer_lease_extends_the_pause() {
    for lose_data in [crash, flush] {
        let server = start_server(&[]);
        let mut holder = open_backend_at(server.url());
        let requested_at = Instant::now();
        holder.expect_granted(&attempt()).await;

        lose_data(&server);
        open_backend_at(server.url()).backend.check().await.unwrap();
        holder.start_background_task();

        wait_for_long_pause(&server).await;
        expect_long_pause(&open_backend_at(server.url()), requested_at).await;
    }
}

/// Without the server's counters, a new sidecar takes a flushed server for one in its first use.
/// The others can tell.
#[tokio::test]
async fn a_flush_that_a_new_sidecar_has_missed_is_found_by_a_renewal_or_an_acquire() {
    for is_renewal in [true, false] {
        let server = start_server(&[]);
        let [holder, newcomer] = [(); 2].map(|()| open_backend_at(server.url()));
        let (hold, requested_at) = (attempt(), Instant::now());
        let token = holder.expect_granted(&hold).await.token;

        flush(&server);
        server.run::<()>(&["CONFIG", "RESETSTAT"]);
        newcomer.expect_granted(&attempt().with_key("other")).await;

        if is_renewal {
            assert_eq!(holder.renew(&hold, token).await, RenewResponse::NotOwner);
        } else {
            expect_pause(&holder).await;
        }
        expect_long_pause(&newcomer, requested_at).await;
    }
}

/// The server's `run_id` is the same afterwards, and the other primary's grants are lost.
#[tokio::test]
async fn a_primary_that_is_demoted_and_promoted_again_pauses() {
    let server = start_server(&[]);
    open_backend_at(server.url()).backend.check().await.unwrap();
    let successor = start_replica(&server, server.port()).await;

    successor.run::<()>(&["REPLICAOF", "NO", "ONE"]);
    server.run::<()>(&["REPLICAOF", "127.0.0.1", &successor.port().to_string()]);
    server.run::<()>(&["REPLICAOF", "NO", "ONE"]);

    expect_pause(&open_backend_at(server.url())).await;
}

#[tokio::test]
async fn no_kind_of_grant_gets_through_a_pause() {
    let server = start_persistent_server();
    let [a, mut b] = [(); 2].map(|()| open_backend_at(server.url()));
    let names = ["released", "abandoned", "passed on", "repeated"];
    let holds = names.map(|name| attempt().with_key(name));
    let waiters = names.map(|name| attempt().with_key(name).queued_with_ttl(LONG_TTL));
    let mut tokens = Vec::new();
    for hold in &holds {
        tokens.push(a.expect_granted(hold).await.token);
    }
    let shared = || attempt().with_mode(LockMode::Shared);
    a.expect_granted(&shared()).await;
    b.start_background_task();
    for waiter in &waiters[..2] {
        b.expect_busy(waiter).await;
    }

    crash(&server);
    // A handover needs the waiter's sidecar to be connected.
    expect_pause(&b).await;

    assert_extended(a.renew_until_response(&holds[0], tokens[0]).await);
    a.expect_released(&holds[0], tokens[0]).await;
    a.abandon(&holds[1]).await;
    let next = waiters[2].clone();
    let released = a.release_with_next(&holds[2], tokens[2], next).await;
    assert!(released.was_owner);
    pause_in(released.next.unwrap());

    for waiter in &waiters[..3] {
        let inspection = a.inspect(&waiter.key).await;
        assert_eq!((inspection.holders.len(), inspection.waiters), (0, 1));
    }
    pause_in(a.acquire(&holds[3]).await);
    pause_in(b.acquire(&shared()).await);
}

#[tokio::test]
async fn a_long_ttl_is_forgotten_once_its_holds_have_expired() {
    let clock = ShiftedClock::new();
    let server = RedisServer::start(RedisOptions {
        environment: clock.environment(),
        ..RedisOptions::default()
    });
    let a = open_backend_at(server.url());
    let b = open_backend_at(server.url());
    a.expect_granted(&attempt()).await;

    for minutes in [3, 6] {
        clock.set_offset(minutes * 60);
        b.backend.check().await.unwrap();
    }
    flush(&server);

    let pause = expect_pause(&b).await;
    assert!(pause <= POLICY_TTL, "{pause:?}");

    // A clock that is set back does not prolong the pause.
    clock.set_offset(-3_600);
    let pause = expect_pause(&open_backend_at(server.url())).await;
    assert!(pause <= POLICY_TTL, "{pause:?}");
}

#[tokio::test]
async fn without_the_pause_a_lost_key_is_granted_at_once() {
    let server = start_server(&[]);
    let sidecar = open_without_pause(RedisConfig::new(server.url()));
    sidecar.expect_granted(&attempt()).await;

    flush(&server);

    sidecar.expect_granted(&attempt()).await;
    assert!(!server.run::<bool>(&["EXISTS", RECOVERY_KEY]));
}

#[tokio::test]
async fn a_user_without_info_must_turn_the_pause_off_but_keeps_its_holds() {
    let server = start_server(&[]);
    let config = RedisConfig {
        allow_eviction: true,
        ..RedisConfig::new(server.url())
    };
    let hold = attempt();
    let token = open_backend(config.clone())
        .expect_granted(&hold)
        .await
        .token;
    server.run::<()>(&["ACL", "SETUSER", "default", "-info"]);

    let sidecar = open_backend(config.clone());
    let error = sidecar.expect_error(&short_attempt()).await;
    assert_eq!(error.category(), ErrorCategory::Unsafe);
    let remedy = "grant the user +info, or set recoveryPause: Disabled";
    assert!(error.to_string().contains(remedy), "{error}");
    let findings = sidecar.backend.check().await.unwrap();
    let fatal = findings.iter().find(|finding| finding.is_fatal).unwrap();
    assert!(fatal.message.contains(remedy), "{findings:?}");

    assert_extended(sidecar.renew(&hold, token).await);
    sidecar.expect_released(&hold, token).await;
    open_without_pause(config).expect_granted(&attempt()).await;
}

#[tokio::test]
async fn a_record_keeps_its_additions_and_an_unknown_one_is_not_rewritten() {
    let server = start_server(&[]);
    let sidecar = open_backend_at(server.url());
    let record = || server.run::<String>(&["GET", RECOVERY_KEY]);
    sidecar.backend.check().await.unwrap();

    let with_addition = record().replace("pawl1", "pawl1;later=1");
    server.run::<()>(&["SET", RECOVERY_KEY, &with_addition]);
    sidecar.expect_granted(&attempt()).await;
    assert!(record().starts_with("pawl1;later=1 "), "{}", record());

    let newer = record().replace("pawl1", "pawl2");
    server.run::<()>(&["SET", RECOVERY_KEY, &newer]);
    let error = sidecar.expect_error(&short_attempt()).await;
    assert_eq!(error.reason(), Some("VersionUnsupported"), "{error}");
    assert_eq!(record(), newer);
}
