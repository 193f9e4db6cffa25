//! Tests with failing sidecars and sessions: when a hold must be lost, and when its key becomes
//! free again.

use std::{thread, time::Duration};

use pawl_backends::postgres::PostgresMode;
use pawl_e2e::{
    harness::{AcquireRequestExt as _, acquire_request, wait_for},
    server::{
        postgres::{PostgresOptions, PostgresServer, boot_clock_now},
        veth::VethLink,
    },
};
use pawl_lock::backend::{BackendEvent, RenewResponse};
use tokio::time::{Instant, sleep};

use super::fixture::{
    EXTENDED, MODES, config_at, count_advisory_locks,
    holders::{FrozenSidecar, start_holder, start_holder_behind},
    spawn_backend_at, wait_for_advisory_locks,
};

/// The key of a killed sidecar stays held until the deadline that was reported to the application,
/// because the application may still be running. After that the key is free.
#[tokio::test]
async fn a_killed_sidecar_keeps_its_keys_until_the_reported_expiry() {
    for mode in MODES {
        let server = PostgresServer::start(PostgresOptions::default());
        let holder = start_holder(&server.url(), mode, "k", Duration::from_secs(2));
        let waiter = spawn_backend_at(&server, mode);
        let request = acquire_request("k").queued();
        assert!(waiter.is_busy(&request).await);

        holder.kill();
        let reported = holder.last_report();
        let granted = waiter.acquire_until_granted(&request).await;
        let freed_at = boot_clock_now();

        assert!(
            freed_at > reported.deadline,
            "{mode:?}: the key was freed before the reported expiry"
        );
        let delay = freed_at.saturating_since(reported.deadline);
        assert!(delay < Duration::from_secs(2), "{mode:?}: {delay:?} late");
        assert!(granted.token.millis() > reported.token);
    }
}

/// A sidecar that is paused for longer than its ttl keeps its connection. Its key becomes free soon
/// after the deadline, and not before. When the sidecar resumes, it reports the lease as lost
/// instead of renewing it.
#[tokio::test]
async fn a_paused_sidecar_loses_its_keys_after_its_ttl() {
    for mode in MODES {
        let server = PostgresServer::start(PostgresOptions::default());
        let ttl = Duration::from_secs(2);
        let holder = start_holder(&server.url(), mode, "k", ttl);
        let waiter = spawn_backend_at(&server, mode);
        let request = acquire_request("k").queued();

        holder.pause();
        // This is the last deadline before the pause, because all earlier ones are read from the
        // pipe first.
        let reported = holder.last_report();
        let granted = waiter.acquire_until_granted(&request).await;
        let freed_at = boot_clock_now();

        assert!(
            freed_at > reported.deadline,
            "{mode:?}: the key was freed before the deadline"
        );
        let delay = freed_at.saturating_since(reported.deadline);
        assert!(
            delay < Duration::from_secs(2),
            "{mode:?}: the key was freed {delay:?} after the deadline"
        );
        assert!(granted.token.millis() > reported.token);

        holder.resume();
        let (reason, _) = holder.wait_for_loss();
        assert_eq!(reason, "expired", "{mode:?}");
        assert_eq!(
            holder.last_report(),
            reported,
            "{mode:?}: the holder renewed its lost lease"
        );
        assert_eq!(
            waiter.renew_until_response(&request, granted.token).await,
            EXTENDED
        );
    }
}

/// A waiter that takes over an expired key of a frozen sidecar does not affect that sidecar's other
/// keys, whose leases are still valid (invariant: Locks outlive connections).
#[tokio::test]
async fn a_takeover_leaves_the_other_keys_of_a_frozen_sidecar() {
    for mode in MODES {
        let server = PostgresServer::start(PostgresOptions::default());
        let frozen = FrozenSidecar::holding(
            config_at(&server.url(), PostgresMode::Advisory),
            &[
                ("due", Duration::from_secs(1)),
                ("held", Duration::from_secs(60)),
            ],
        );

        let successor = spawn_backend_at(&server, mode);
        successor
            .acquire_until_granted(&acquire_request("due").queued())
            .await;
        let acquired_at = Instant::now();
        while acquired_at.elapsed() < Duration::from_secs(1) {
            assert!(
                successor.is_busy(&acquire_request("held")).await,
                "{mode:?}"
            );
            sleep(Duration::from_millis(20)).await;
        }

        let renewed = frozen.resume_and_renew();
        assert_eq!(renewed, [RenewResponse::NotOwner, EXTENDED], "{mode:?}");
    }
}

/// The session of a frozen sidecar keeps the advisory lock of a key that it has lost. That lock
/// blocks no caller in either mode, however often the key changes hands, and is released when the
/// sidecar resumes.
#[tokio::test]
async fn a_stale_advisory_lock_blocks_no_acquire() {
    let server = PostgresServer::start(PostgresOptions::default());
    let frozen = FrozenSidecar::holding(
        config_at(&server.url(), PostgresMode::Advisory),
        &[("k", Duration::from_secs(1))],
    );
    let successors = [PostgresMode::Row, PostgresMode::Advisory, PostgresMode::Row];
    let successors = successors.map(|mode| spawn_backend_at(&server, mode));

    let first = acquire_request("k").queued();
    let granted = successors[0].acquire_until_granted(&first).await;
    successors[0].expect_released(&first, granted.token).await;

    for _ in 0..2 {
        for successor in &successors {
            let request = acquire_request("k");
            let granted = successor.expect_granted(&request).await;
            for other in &successors {
                assert!(other.is_busy(&acquire_request("k")).await);
            }
            assert_eq!(
                successor
                    .renew_until_response(&request, granted.token)
                    .await,
                EXTENDED
            );
            successor.expect_released(&request, granted.token).await;
        }
    }

    assert_eq!(
        count_advisory_locks(&server),
        1,
        "the frozen session should still have its advisory lock"
    );
    assert_eq!(frozen.resume_and_renew(), [RenewResponse::NotOwner]);
}

/// If a running sidecar misses the renewal of one key, it keeps its session and its other keys. The
/// advisory lock of the expired hold is released.
#[tokio::test]
async fn an_expired_hold_does_not_end_the_session() {
    let server = PostgresServer::start(PostgresOptions::default());
    let [a, b] = [(); 2].map(|()| spawn_backend_at(&server, PostgresMode::Advisory));
    let kept = acquire_request("kept");
    let expiring = acquire_request("lapsed").with_ttl(Duration::from_millis(500));

    let granted = a.acquire_until_granted(&kept).await;
    a.acquire_until_granted(&expiring).await;

    let acquired_at = Instant::now();
    b.acquire_until_granted(&acquire_request("lapsed").queued())
        .await;
    assert!(
        acquired_at.elapsed() < Duration::from_secs(2),
        "{:?}",
        acquired_at.elapsed()
    );

    let is_session_lost = |event: &BackendEvent| matches!(event, BackendEvent::SessionLost { .. });
    assert!(!a.events().iter().any(is_session_lost));
    assert_eq!(a.renew_until_response(&kept, granted.token).await, EXTENDED);
    assert!(b.is_busy(&acquire_request("kept")).await);
    wait_for("the advisory lock of the expired hold to be released")
        .until(async || count_advisory_locks(&server) <= 2)
        .await;
}

mod privileged {
    use super::*;

    /// All packets between the sidecar and the server are dropped. The holder loses the key at its
    /// deadline, and the server closes the session soon afterwards.
    #[test]
    fn a_silent_partition_frees_keys_after_the_deadline() {
        for seconds in [1, 2, 5] {
            assert_partition_frees_key(Duration::from_secs(seconds));
        }
    }
}

fn assert_partition_frees_key(ttl: Duration) {
    let link = VethLink::create();
    let server = PostgresServer::start(PostgresOptions {
        address: link.host_address(),
        ..PostgresOptions::default()
    });
    let holder = start_holder_behind(&link, &server, "k", ttl);
    wait_for("a renewal").block_until(|| holder.renewal_count() > 0);
    assert_eq!(count_advisory_locks(&server), 1);

    link.cut();
    // There is no other caller, so only the server's keepalive can close the session.
    while count_advisory_locks(&server) == 1 {
        thread::sleep(Duration::from_millis(20));
        let delay = boot_clock_now().saturating_since(holder.last_report().deadline);
        assert!(
            delay < Duration::from_secs(4),
            "ttl {ttl:?}: the server still keeps the session"
        );
    }

    let freed_at = boot_clock_now();
    let deadline = holder.last_report().deadline;
    assert!(
        freed_at > deadline,
        "ttl {ttl:?}: freed before the deadline"
    );

    let (reason, lost_at) = holder.wait_for_loss();
    let delay = lost_at.saturating_since(deadline);
    assert!(
        delay < Duration::from_millis(500),
        "ttl {ttl:?}: the holder noticed the loss {delay:?} late"
    );
    assert_eq!(reason, "expired", "ttl {ttl:?}");
    eprintln!(
        "ttl {ttl:?}: free {:?} after the deadline",
        freed_at.saturating_since(deadline)
    );
}

/// The server terminates the holder's session. The sidecar is notified immediately and renews the
/// hold in its next session. No other caller gets the key in between.
#[tokio::test]
async fn a_hold_survives_a_terminated_session() {
    let server = PostgresServer::start(PostgresOptions::default());
    let [a, b] = [(); 2].map(|()| spawn_backend_at(&server, PostgresMode::Advisory));

    let request = acquire_request("k");
    let granted = a.acquire_until_granted(&request).await;
    assert_ne!(granted.session, 0);
    assert!(b.is_busy(&acquire_request("k")).await);

    wait_for_advisory_locks(&server, 1).await;
    server.sql("SELECT pg_terminate_backend(pid) FROM pg_locks WHERE locktype = 'advisory'");
    let terminated_at = Instant::now();
    let session_lost = BackendEvent::SessionLost {
        session: granted.session,
    };

    let notice_and_renew = async {
        a.expect_event(|event| *event == session_lost).await;
        let took = terminated_at.elapsed();
        assert!(took < Duration::from_secs(1), "{took:?}");
        a.renew_until_response(&request, granted.token).await
    };
    let contend = async {
        for _ in 0..50 {
            assert!(
                b.is_busy(&acquire_request("k")).await,
                "{:?}",
                terminated_at.elapsed()
            );
            sleep(Duration::from_millis(5)).await;
        }
    };
    let (renewed, ()) = tokio::join!(notice_and_renew, contend);
    assert_eq!(renewed, EXTENDED);

    // The new session takes the advisory lock again.
    wait_for_advisory_locks(&server, 1).await;
    a.expect_released(&request, granted.token).await;
    let next = b.acquire_until_granted(&acquire_request("k")).await;
    assert!(next.token > granted.token);
}

/// If a sidecar's session closes and the sidecar does not reconnect, its hold remains until it
/// expires.
#[tokio::test]
async fn a_terminated_session_frees_nothing_early() {
    for mode in MODES {
        let server = PostgresServer::start(PostgresOptions::default());
        let a = spawn_backend_at(&server, mode);
        let b = spawn_backend_at(&server, mode);
        let request = acquire_request("k").with_ttl(Duration::from_secs(2));

        let requested_at = Instant::now();
        let granted = a.acquire_until_granted(&request).await;
        drop(a);
        let next = b
            .acquire_until_granted(&acquire_request("k").queued())
            .await;

        let took = requested_at.elapsed();
        assert!(took >= Duration::from_secs(2), "{mode:?}: after {took:?}");
        assert!(took < Duration::from_secs(5), "{mode:?}: after {took:?}");
        assert!(next.token > granted.token);
    }
}
