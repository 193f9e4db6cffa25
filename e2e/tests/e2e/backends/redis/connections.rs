//! Connections that break, stall, or are cut between a call's effect and its answer.

use std::{sync::Arc, time::Duration};

use pawl_e2e::server::proxy::{Fault, Proxy};
use pawl_lock::{
    Backend,
    backend::{
        AcquireResponse, BackendEvent, CallOutcome, ErrorCategory, EventHandler, RenewResponse,
    },
};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep, timeout},
};

use super::bench::{
    PATIENCE, attempt, backend, fails, key, refused, release, renew, renewal, server, take,
    take_in_the_end,
};

/// R15: the script ran, but its answer was lost. The next call with the same id returns the outcome: one hold, one
/// token.
#[tokio::test]
async fn an_answer_that_was_lost_is_read_back() {
    let server = server(&[]);
    let proxy = Proxy::start(server.port()).await;
    let a = backend(format!("redis://127.0.0.1:{}", proxy.port()));
    let b = backend(server.url());
    let warm = attempt();
    let granted = take(&a, &warm).await;
    a.release(&release(&warm, granted)).await.unwrap();

    proxy.set(Fault::CutAnswers);
    let hold = attempt();
    let error = fails(&a, &hold).await;
    assert_eq!(
        (error.category(), error.outcome()),
        (ErrorCategory::Connection, CallOutcome::Unknown)
    );
    refused(&b, &attempt()).await;
    proxy.set(Fault::None);
    let granted = take_in_the_end(&a, &hold).await;
    let seen = b.inspect(&key()).await.unwrap();
    assert_eq!(seen.holders.len(), 1);
    assert_eq!(seen.holders[0].token, Some(granted.token));

    // The answer to a release was lost. The key is free nevertheless.
    proxy.set(Fault::CutAnswers);
    let error = a.release(&release(&hold, granted)).await.unwrap_err();
    assert_eq!(error.outcome(), CallOutcome::Unknown);
    proxy.set(Fault::None);
    let later = take_in_the_end(&b, &attempt()).await;
    assert!(later.token > granted.token);
}

/// N1 at the backend: requests arrive, but their answers are dropped. The call returns no grant and ends with the
/// caller's timeout.
#[tokio::test]
async fn answers_that_are_swallowed_are_no_grant() {
    let server = server(&[]);
    let proxy = Proxy::start(server.port()).await;
    let a = backend(format!("redis://127.0.0.1:{}", proxy.port()));
    let warm = attempt();
    let granted = take(&a, &warm).await;
    a.release(&release(&warm, granted)).await.unwrap();
    proxy.set(Fault::SwallowAnswers);
    let hold = attempt();
    assert!(
        timeout(Duration::from_millis(300), Backend::acquire(&*a, &hold))
            .await
            .is_err()
    );
    let b = backend(server.url());
    refused(&b, &attempt()).await;
}

/// R16 at the backend: clients are killed every 200 ms. The hold remains, no other caller gets the key, and the number
/// of sockets stays small. `e2e/tests/nemesis/clients.rs` does the same with whole sidecars for a minute.
#[tokio::test]
async fn killed_clients_come_back_one_by_one() {
    struct Silent;
    impl EventHandler for Silent {
        fn notify(&self, _: BackendEvent) {}
    }
    let server = server(&[]);
    let (a, b) = (backend(server.url()), backend(server.url()));
    let mut running = JoinSet::new();
    for backend in [&a, &b] {
        running.spawn(Arc::clone(backend).run(Arc::new(Silent)));
    }
    let hold = attempt();
    let granted = take(&a, &hold).await;
    let seconds = 5;
    let (mut most, mut renewed, mut refusals, mut failed, mut kills) = (0, 0, 0, 0, 0);
    let start = Instant::now();
    let mut next_kill = start;
    while start.elapsed() < Duration::from_secs(seconds) {
        if Instant::now() >= next_kill {
            server.kill_clients();
            kills += 1;
            next_kill = Instant::now() + Duration::from_millis(200);
        }
        match Backend::renew(&*a, &renewal(&hold, granted)).await {
            Ok(RenewResponse::Extended { .. }) => renewed += 1,
            Ok(RenewResponse::NotOwner) => panic!("the hold was lost"),
            Err(_) => failed += 1,
        }
        match Backend::acquire(&*b, &attempt()).await {
            Ok(AcquireResponse::Busy(_)) => refusals += 1,
            Ok(AcquireResponse::Granted(granted)) => panic!("a second believer: {granted:?}"),
            Err(_) => failed += 1,
        }
        let clients: String = server.run(&["CLIENT", "LIST"]);
        most = most.max(
            clients
                .lines()
                .filter(|line| line.contains("name=pawl"))
                .count(),
        );
        sleep(Duration::from_millis(10)).await;
    }
    eprintln!(
        "{kills} kills, {renewed} renewals, {refusals} refusals, {failed} failures, {most} sockets at most"
    );
    assert!(
        kills > 4 * seconds / 2 && renewed > 10 && refusals > 10,
        "it was not tried"
    );
    assert!(most <= 4, "{most} sockets");
}

/// The backend reconnects to an unreachable server with backoff. In between, calls fail at once.
#[tokio::test]
async fn a_server_that_is_away_is_asked_with_backoff() {
    let server = server(&[]);
    let proxy = Proxy::start(server.port()).await;
    server.kill();
    let a = backend(format!("redis://127.0.0.1:{}", proxy.port()));
    let start = Instant::now();
    let mut calls = 0;
    while start.elapsed() < Duration::from_secs(2) {
        let error = timeout(PATIENCE, fails(&a, &attempt())).await.unwrap();
        assert_eq!(
            (error.category(), error.outcome()),
            (ErrorCategory::Connection, CallOutcome::NotApplied)
        );
        calls += 1;
        sleep(Duration::from_millis(2)).await;
    }
    assert!(calls > 100, "{calls} calls");
    assert!(
        (2..60).contains(&proxy.accepted()),
        "{} tries",
        proxy.accepted()
    );
    server.start_again();
    let back = Instant::now();
    take_in_the_end(&a, &attempt()).await;
    assert!(
        back.elapsed() < Duration::from_secs(3),
        "{:?}",
        back.elapsed()
    );
    renew(
        &a,
        &attempt(),
        pawl_lock::backend::HoldGrant {
            token: pawl_lock::BackendToken::MIN,
            previous: None,
            session: 0,
            valid_for: None,
            wanted: None,
        },
    )
    .await;
}
