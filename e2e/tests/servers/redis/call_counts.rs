//! Tests of how many commands each operation needs, as counted by the server.

use std::time::Duration;

use futures::future::join_all;
use pawl_e2e::{
    harness::{AcquireRequestExt as _, BackendHandle, is_wakeup, renew_request},
    server::redis::RedisServer,
};
use pawl_lock::{
    BackendToken,
    backend::{AcquireRequest, AcquireResponse, QueueEntry, RenewResponse},
    profile::BackendProfile,
};
use tokio::time::Instant;

use super::fixture::{attempt, open_backend_at, start_server};

fn count_script_calls(server: &RedisServer) -> u64 {
    server.call_count("evalsha") + server.call_count("eval")
}

#[tokio::test]
async fn a_cold_cycle_takes_two_commands_and_publishes_nothing() {
    let server = start_server(&[]);
    let a = open_backend_at(server.url());
    let warm_up = attempt();
    let granted = a.expect_granted(&warm_up).await;
    a.renew(&warm_up, granted.token).await;
    a.release(&warm_up, granted.token).await;

    let _: String = server.run(&["CONFIG", "RESETSTAT"]);
    for n in 0..50 {
        let hold = attempt().with_key(&format!("fresh/{n}"));
        let granted = a.expect_granted(&hold).await;
        a.renew(&hold, granted.token).await;
        a.release(&hold, granted.token).await;
    }

    // Each cycle has one renewal in addition to its acquire and its release.
    let expected = 50 * (BackendProfile::REDIS.round_trips + 1);
    assert_eq!(count_script_calls(&server), expected as u64);
    assert_eq!(server.call_count("publish"), 0);
}

/// Concurrent renewals share commands. A renewal that fails does not affect the others.
#[tokio::test]
async fn a_thousand_renewals_take_a_few_commands() {
    const RELEASED_INDEX: usize = 7;
    const CORRUPTED_INDEX: usize = 8;
    let server = start_server(&[]);
    let a = open_backend_at(server.url());
    let holds: Vec<_> = (0..1_000)
        .map(|n| attempt().with_key(&format!("held/{n}")))
        .collect();
    let granted = join_all(holds.iter().map(|hold| a.expect_granted(hold))).await;

    // The first renewal also sends the script's text.
    let first = a
        .backend
        .renew(&renew_request(&holds[0], granted[0].token))
        .await;
    assert!(matches!(first, Ok(RenewResponse::Extended { .. })));

    a.release(&holds[RELEASED_INDEX], granted[RELEASED_INDEX].token)
        .await;
    let pattern = format!("pawl:{{*held/{CORRUPTED_INDEX}}}");
    let head_keys: Vec<String> = server.run(&["KEYS", &pattern]);
    let _: String = server.run(&["SET", &head_keys[0], "not a head"]);

    let _: String = server.run(&["CONFIG", "RESETSTAT"]);
    let requests: Vec<_> = holds
        .iter()
        .zip(&granted)
        .map(|(hold, granted)| renew_request(hold, granted.token))
        .collect();
    let renewals = requests.iter().map(|request| a.backend.renew(request));
    let renewed = join_all(renewals).await;
    // There is one command per 128 holds, one more for the hold that failed, and a check of the
    // recovery record for the hold that was missing.
    assert_eq!(count_script_calls(&server), 10);

    for (n, renewed) in renewed.into_iter().enumerate() {
        match (n, renewed) {
            (CORRUPTED_INDEX, Err(error)) => {
                assert!(error.to_string().contains("unknown format"), "{error}");
            }
            (RELEASED_INDEX, Ok(RenewResponse::NotOwner))
            | (_, Ok(RenewResponse::Extended { .. })) => {}
            (_, renewed) => panic!("hold {n}: {renewed:?}"),
        }
    }
}

/// Four sidecars with sixteen waiters each contend for one key in FIFO order. A release also
/// acquires for the next local waiter, and a waiter that is woken sends one more acquire.
#[tokio::test]
async fn a_contended_cycle_takes_at_most_three_commands() {
    const WAITERS: usize = 16;
    const ROUNDS: usize = 10;
    let server = start_server(&[]);
    let mut sidecars = [(); 4].map(|()| open_backend_at(server.url()));
    for sidecar in &mut sidecars {
        sidecar.start_background_task();
        sidecar.backend.check().await.unwrap();
    }

    let _: String = server.run(&["CONFIG", "RESETSTAT"]);
    let base = Instant::now();
    let waiters = |number| (0..WAITERS * ROUNDS).map(move |waiter| 4 * waiter + number);
    let serving = (0..)
        .zip(&sidecars)
        .map(|(number, sidecar)| serve_waiters(sidecar, base, waiters(number)));
    let mut served = join_all(serving).await.concat();

    let cycles = served.len();
    assert_eq!(cycles, 4 * WAITERS * ROUNDS);
    served.sort_by_key(|(token, _)| *token);
    let mut order: Vec<usize> = served.into_iter().map(|(_, waiter)| waiter).collect();
    // The first calls race for the free key. All later waiters are queued.
    order.drain(..4);
    assert!(
        order.is_sorted(),
        "the waiters were not served in the order of their arrival: {order:?}"
    );

    let commands = count_script_calls(&server);
    let max_commands = 3 * u64::try_from(cycles).unwrap();
    // The hold must pass from sidecar to sidecar, or the count proves nothing.
    assert!(
        server.call_count("publish") >= max_commands / 6,
        "the waiters did not take turns"
    );
    eprintln!(
        "{commands} commands, {} hints for {cycles} cycles",
        server.call_count("publish")
    );
    assert!(
        commands <= max_commands,
        "{commands} commands for {cycles} cycles"
    );
}

/// Uses a backend the way a slot does: one call at a time, one queue entry, and each release also
/// acquires for the next local waiter. Returns the token and the number of each waiter.
///
/// Waiter `n` is backdated as if it had arrived at `base` minus one hour plus `n` seconds. So the
/// waiters of all sidecars alternate in the queue, at intervals that are longer than a request
/// takes.
async fn serve_waiters(
    sidecar: &BackendHandle,
    base: Instant,
    waiters: impl Iterator<Item = usize>,
) -> Vec<(BackendToken, usize)> {
    let mut waiters = waiters.map(|waiter| {
        let arrival = Duration::from_secs(waiter as u64);
        let entry = QueueEntry {
            age: (base.elapsed() + Duration::from_hours(1)).saturating_sub(arrival),
            ttl: Duration::from_secs(30),
            sequence: 0,
            accepts_handover: true,
        };
        let request = AcquireRequest {
            queue_entry: Some(entry),
            ..attempt()
        };
        (waiter, request)
    });

    let mut served = Vec::new();
    let Some((mut waiter, mut request)) = waiters.next() else {
        return served;
    };
    let mut response = sidecar.acquire(&request).await;

    loop {
        let AcquireResponse::Granted(granted) = response else {
            sidecar
                .expect_event(|event| is_wakeup(event, &request.key))
                .await;
            sidecar.clear_events();
            response = sidecar.acquire(&request).await;
            continue;
        };
        served.push((granted.token, waiter));

        let Some((next_waiter, next_request)) = waiters.next() else {
            sidecar.expect_released(&request, granted.token).await;
            return served;
        };
        let released = sidecar
            .release_with_next(&request, granted.token, next_request.clone())
            .await;
        assert!(released.was_owner);

        waiter = next_waiter;
        request = next_request;
        response = released.next.unwrap();
    }
}
