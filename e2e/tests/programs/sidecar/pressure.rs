//! Tests of a sidecar under heavy load, and with scarce resources.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use pawl_e2e::{
    http::HttpError,
    sidecar::SidecarProcess,
    sidecar::requests::{acquire, call, metric, redis_spec, send_request, start_redis},
};
use rand::RngExt;
use rustix::process::{Pid, Resource, Rlimit, Signal, prlimit};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep, timeout},
};

/// A release may race with a renewal, but afterwards nothing is renewed and the key is free.
#[tokio::test(flavor = "multi_thread")]
async fn released_holds_are_not_renewed() {
    const CALLERS: usize = 20;
    const ROUNDS_PER_CALLER: usize = 500;

    let server = start_redis(&[]);
    let sidecar = Arc::new(SidecarProcess::start(&redis_spec(&server.url())).await);

    let mut callers = JoinSet::new();
    for caller in 0..CALLERS {
        let sidecar = Arc::clone(&sidecar);
        callers.spawn(async move {
            let mut connection = sidecar.connect().await?;
            // Use the shortest ttl, so that a renewal is always about to be due.
            let body = r#"{"ttl":"100ms","wait":"30s"}"#;
            for round in 0..ROUNDS_PER_CALLER {
                let path = SidecarProcess::lock_path(&format!("k/{}", (caller + round) % 10));
                let lease = match connection.acquire(&path, body).await {
                    Ok(lease) => lease,
                    // On a busy machine, the lease may be lost before or after it is granted. The
                    // sidecar reports both cases, and neither fails the test.
                    Err(error) if error.to_string().contains("lost_while_acquiring") => continue,
                    // With this ttl, a backend call times out after 50 ms.
                    Err(error) if error.to_string().contains("backend_no_answer") => continue,
                    Err(error) => return Err(error),
                };

                // Release most leases almost immediately, and a few around the time of their first
                // renewal.
                let roll = rand::rng().random_range(0..40);
                let hold_ms = if roll > 35 { roll } else { roll / 20 };
                sleep(Duration::from_millis(hold_ms)).await;

                let released = connection.release(&lease.id).await;
                if let Err(error) = released
                    && !error.to_string().contains("lease_lost")
                {
                    return Err(error);
                }
            }
            Ok::<_, HttpError>(())
        });
    }
    while let Some(result) = callers.join_next().await {
        result.unwrap().unwrap();
    }

    // Wait longer than the policy's `lease.retain`, so that the last idle holds have been released.
    sleep(Duration::from_secs(2)).await;
    let renewals = metric(&sidecar, "pawl_lease_renewals_total").await;
    assert!(renewals > 0, "no hold was ever renewed");
    let other = SidecarProcess::start(&redis_spec(&server.url())).await;
    for key in 0..10 {
        let path = SidecarProcess::lock_path(&format!("k/{key}"));
        assert_eq!(call(&other, "GET", &path, "").await.body["held"], false);
        assert_eq!(call(&other, "POST", &path, "").await.status, 200);
    }

    assert_eq!(
        metric(&sidecar, "pawl_lease_renewals_total").await,
        renewals
    );
    assert_eq!(metric(&sidecar, "pawl_locks_held").await, 0);
}

/// With 5 % of a CPU, 64 file descriptors and 64 MiB of memory, the sidecar either renews a lease
/// in time or reports it as lost in time.
#[tokio::test(flavor = "multi_thread")]
async fn a_starved_sidecar_never_overstates_an_expiry() {
    let server = start_redis(&[]);
    let sidecar = SidecarProcess::start(&redis_spec(&server.url())).await;
    let other = SidecarProcess::start(&redis_spec(&server.url())).await;

    let pid = Pid::from_raw(sidecar.pid()).unwrap();
    let limit = |resource, max| {
        let rlimit = Rlimit {
            current: Some(max),
            maximum: Some(max),
        };
        prlimit(Some(pid), resource, rlimit).unwrap();
    };
    limit(Resource::Nofile, 64);
    limit(Resource::Data, 64 << 20);

    let stop = Arc::new(AtomicBool::new(false));
    let should_stop = Arc::clone(&stop);
    // Simulate a CPU quota of 5 ms per 100 ms.
    let quota = std::thread::spawn(move || {
        while !should_stop.load(Ordering::Relaxed) {
            for (signal, millis) in [(Signal::STOP, 95), (Signal::CONT, 5)] {
                rustix::process::kill_process(pid, signal).unwrap();
                std::thread::sleep(Duration::from_millis(millis));
            }
        }
    });

    let mut idle_connections = Vec::new();
    let mut last_token = 0;
    let start = Instant::now();
    let mut grants = 0;
    let mut refusals = 0;
    while start.elapsed() < Duration::from_secs(12) {
        // Pile up idle connections, to exhaust the sidecar's file descriptors.
        idle_connections.extend(std::net::TcpStream::connect(sidecar.api));

        let requested_at = Instant::now();
        let path = SidecarProcess::lock_path("k");
        let request = send_request(sidecar.api, "POST", &path, r#"{"ttl":"2s","wait":"5s"}"#);
        let response = timeout(Duration::from_secs(10), request.try_response()).await;
        let Some(response) = response
            .ok()
            .flatten()
            .filter(|response| response.status == 200)
        else {
            continue;
        };

        grants += 1;
        let token = response.body["fencingToken"].as_u64().unwrap();
        assert!(token > last_token, "tokens must increase");

        // The other sidecar must not get the key before the reported expiry. On a busy machine, its
        // call may time out instead of being refused.
        let valid_for_ms = response.body["expiresInMs"].as_u64().unwrap()
            + response.body["waitedMs"].as_u64().unwrap();
        let next = call(
            &other,
            "POST",
            &path,
            "{\"renew\":\"manual\",\"ttl\":\"100ms\"}",
        )
        .await;
        assert!(
            next.status != 200 || requested_at.elapsed() >= Duration::from_millis(valid_for_ms),
            "two holders: {next:?}"
        );
        refusals += u32::from(next.status == 423);

        last_token = next.body["fencingToken"]
            .as_u64()
            .unwrap_or(token)
            .max(token);

        let lease = format!("/v1/leases/{}", response.body["leaseId"].as_str().unwrap());
        let released = send_request(sidecar.api, "DELETE", &lease, "");
        let _ = timeout(Duration::from_secs(5), released.try_response()).await;
    }

    stop.store(true, Ordering::Relaxed);
    quota.join().unwrap();
    assert!(grants > 3, "only {grants} grants");
    assert!(refusals > 0, "the other sidecar never saw the holder");

    drop(idle_connections);
    let (lease, token) = acquire(&sidecar, "after", "").await;
    assert!(token > 0 && !sidecar.log().contains("panicked"));
    assert_eq!(call(&sidecar, "DELETE", &lease, "").await.status, 204);
}
