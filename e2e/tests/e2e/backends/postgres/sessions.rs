//! Faults of sidecars and their sessions: when a hold must be lost, and when its key is free again.

use std::time::Duration;

use pawl_backends::postgres::PostgresMode;
use pawl_e2e::server::{
    postgres::{PostgresOptions, PostgresServer, boot_clock},
    wire::Wire,
};
use pawl_lock::backend::{AcquireRequest, BackendEvent, RenewResponse};
use tokio::time::{Instant, sleep};

use crate::backends::postgres::helpers::*;

/// P1: the key of a killed sidecar stays held until the deadline that the application received, because the application
/// may still run. Then it is free.
#[tokio::test]
async fn a_killed_sidecar_keeps_its_keys_until_the_promised_expiry() {
    for mode in MODES {
        let server = PostgresServer::start(PostgresOptions::default());
        let holder = holder(&server, &format!("{mode:?}"), "k", Duration::from_secs(2));
        let waiter = Sidecar::at(&server, mode);
        let request = waiting("k");
        assert!(waiter.is_busy(&request).await);
        holder.kill();
        let belief = holder.belief();
        let granted = waiter.take(&request).await;
        let freed = boot_clock();
        assert!(freed > belief.deadline, "{mode:?}: before the time told");
        let late = freed.saturating_since(belief.deadline);
        assert!(late < Duration::from_secs(2), "{mode:?}: {late:?} late");
        assert!(granted.token.get() > belief.token);
    }
}

/// S2 at this backend: a sidecar that is stopped for longer than its ttl keeps its connection. Its key is free soon
/// after the deadline, and not before. When the sidecar resumes, it reports the lease as lost before it renews.
#[tokio::test]
async fn a_stopped_sidecar_loses_its_keys_after_its_ttl() {
    for mode in MODES {
        let server = PostgresServer::start(PostgresOptions::default());
        let ttl = Duration::from_secs(2);
        let holder = holder(&server, &format!("{mode:?}"), "k", ttl);
        let waiter = Sidecar::at(&server, mode);
        let request = waiting("k");
        holder.pause();
        // The last deadline before the stop. Earlier ones are read from the pipe first.
        let belief = holder.belief();
        let granted = waiter.take(&request).await;
        let freed = boot_clock();
        assert!(
            freed > belief.deadline,
            "{mode:?}: it was freed before the deadline"
        );
        let late = freed.saturating_since(belief.deadline);
        assert!(
            late < Duration::from_secs(2),
            "{mode:?}: it was freed {late:?} after it"
        );
        assert!(granted.token.get() > belief.token);
        holder.resume();
        let (reason, _) = holder.lost();
        assert_eq!(reason, "expired", "{mode:?}");
        assert_eq!(holder.belief(), belief, "{mode:?}: it believed again");
        assert_eq!(waiter.renew(&request, granted).await, EXTENDED);
    }
}

/// Law 11: the waiter that gets an expired key of a stopped sidecar does not take its other keys, whose leases are
/// still valid.
#[tokio::test]
async fn a_taker_leaves_the_other_keys_of_a_stopped_sidecar() {
    for mode in MODES {
        let server = PostgresServer::start(PostgresOptions::default());
        let stopped = Stopped::holding(
            at(&server.url(), PostgresMode::Advisory),
            &[
                ("due", Duration::from_secs(1)),
                ("held", Duration::from_secs(60)),
            ],
        );
        let taker = Sidecar::at(&server, mode);
        taker.take(&waiting("due")).await;
        let taken = Instant::now();
        while taken.elapsed() < Duration::from_secs(1) {
            assert!(taker.is_busy(&attempt("held")).await, "{mode:?}");
            sleep(Duration::from_millis(20)).await;
        }
        let renewed = stopped.renews();
        assert_eq!(renewed, [RenewResponse::NotOwner, EXTENDED], "{mode:?}");
    }
}

/// A stopped session keeps the advisory lock of a key that it has lost. The lock blocks no caller in either mode,
/// however often the key changes hands, and is released when the sidecar resumes.
#[tokio::test]
async fn a_stale_advisory_lock_blocks_no_acquire() {
    let server = PostgresServer::start(PostgresOptions::default());
    let stopped = Stopped::holding(
        at(&server.url(), PostgresMode::Advisory),
        &[("k", Duration::from_secs(1))],
    );
    let takers = [PostgresMode::Row, PostgresMode::Advisory, PostgresMode::Row];
    let takers = takers.map(|mode| Sidecar::at(&server, mode));
    let first = waiting("k");
    let granted = takers[0].take(&first).await;
    let_go(&takers[0].backend, &first, granted).await;
    for _ in 0..2 {
        for taker in &takers {
            let request = attempt("k");
            let granted = take(&taker.backend, &request).await;
            for other in &takers {
                assert!(other.is_busy(&attempt("k")).await);
            }
            assert_eq!(taker.renew(&request, granted).await, EXTENDED);
            let_go(&taker.backend, &request, granted).await;
        }
    }
    assert_eq!(locks(&server), 1, "nobody ended the stopped session");
    assert_eq!(stopped.renews(), [RenewResponse::NotOwner]);
}

/// If a running sidecar misses the renewal of one key, its session and the other keys of that session remain. The
/// advisory lock of the expired hold is released.
#[tokio::test]
async fn a_lapsed_hold_does_not_cost_the_session() {
    let server = PostgresServer::start(PostgresOptions::default());
    let [a, b] = [(); 2].map(|()| Sidecar::at(&server, PostgresMode::Advisory));
    let (kept, lapsed) = (
        attempt("kept"),
        AcquireRequest {
            ttl: ttl(Duration::from_millis(500)),
            ..attempt("lapsed")
        },
    );
    let held = a.take(&kept).await;
    a.take(&lapsed).await;
    let taken = Instant::now();
    b.take(&waiting("lapsed")).await;
    assert!(
        taken.elapsed() < Duration::from_secs(2),
        "{:?}",
        taken.elapsed()
    );
    assert!(!a.has_lost_a_session());
    assert_eq!(a.renew(&kept, held).await, EXTENDED);
    assert!(b.is_busy(&attempt("kept")).await);
    until("the lapsed lock is not given back", || locks(&server) <= 2).await;
}

/// P2: all packets between sidecar and server are dropped. The holder loses the key at its deadline. After that, and
/// not much later, the server ends the session.
#[test]
fn a_silent_partition_frees_keys_after_the_deadline() {
    for seconds in [1, 2, 5] {
        partition(Duration::from_secs(seconds));
    }
}

fn partition(ttl: Duration) {
    let wire = Wire::lay();
    let server = PostgresServer::start(PostgresOptions {
        address: wire.near(),
        ..PostgresOptions::default()
    });
    let holder = far_holder(&wire, &server, "k", ttl);
    while holder.renewals() == 0 {
        std::thread::sleep(Duration::from_millis(5));
    }
    assert_eq!(locks(&server), 1);
    wire.cut();
    // There is no other caller, so only the server's keepalive can end the session.
    while locks(&server) == 1 {
        std::thread::sleep(Duration::from_millis(20));
        let late = boot_clock().saturating_since(holder.belief().deadline);
        assert!(
            late < Duration::from_secs(4),
            "ttl {ttl:?}: the server still keeps it"
        );
    }
    let freed = boot_clock();
    let deadline = holder.belief().deadline;
    assert!(freed > deadline, "ttl {ttl:?}: freed before the deadline");
    let (reason, lost) = holder.lost();
    let late = lost.saturating_since(deadline);
    assert!(
        late < Duration::from_millis(500),
        "ttl {ttl:?}: it learned {late:?} late"
    );
    assert_eq!(reason, "expired", "ttl {ttl:?}");
    eprintln!(
        "ttl {ttl:?}: free {:?} after the deadline",
        freed.saturating_since(deadline)
    );
}

/// P3: the server ends the holder's session. The sidecar is notified at once, and its next session renews the hold. No
/// other caller gets the key in between.
#[tokio::test]
async fn a_terminated_session_costs_no_hold() {
    let server = PostgresServer::start(PostgresOptions::default());
    let [a, b] = [(); 2].map(|()| Sidecar::at(&server, PostgresMode::Advisory));
    let request = attempt("k");
    let granted = a.take(&request).await;
    assert_ne!(granted.session, 0);
    assert!(b.is_busy(&attempt("k")).await);
    until_locks(&server, 1).await;
    server.sql("SELECT pg_terminate_backend(pid) FROM pg_locks WHERE locktype = 'advisory'");
    let ended = Instant::now();
    let lost = BackendEvent::SessionLost {
        session: granted.session,
    };
    let told = async {
        a.wait_for(|event| *event == lost).await;
        let took = ended.elapsed();
        assert!(took < Duration::from_secs(1), "{took:?}");
        a.renew(&request, granted).await
    };
    let wanted = async {
        for _ in 0..50 {
            assert!(b.is_busy(&attempt("k")).await, "{:?}", ended.elapsed());
            sleep(Duration::from_millis(5)).await;
        }
    };
    let (renewed, ()) = tokio::join!(told, wanted);
    assert_eq!(renewed, EXTENDED);
    // The next session takes the lock.
    until_locks(&server, 1).await;
    let_go(&a.backend, &request, granted).await;
    let next = b.take(&attempt("k")).await;
    assert!(next.token > granted.token);
}

/// The server ends the session of a sidecar that does not reconnect: the hold remains until it expires.
#[tokio::test]
async fn a_terminated_session_frees_nothing_early() {
    for mode in MODES {
        let server = PostgresServer::start(PostgresOptions::default());
        let (a, b) = (Sidecar::at(&server, mode), Sidecar::at(&server, mode));
        let request = AcquireRequest {
            ttl: ttl(Duration::from_secs(2)),
            ..attempt("k")
        };
        let asked = Instant::now();
        let granted = a.take(&request).await;
        drop(a);
        let next = b.take(&waiting("k")).await;
        let took = asked.elapsed();
        assert!(took >= Duration::from_secs(2), "{mode:?}: after {took:?}");
        assert!(took < Duration::from_secs(5), "{mode:?}: after {took:?}");
        assert!(next.token > granted.token);
    }
}
