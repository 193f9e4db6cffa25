//! The number of commands for each operation, counted by the server.

use std::{sync::Arc, time::Duration};

use futures::future::join_all;
use pawl_backends::redis::Redis;
use pawl_e2e::server::redis::RedisServer;
use pawl_lock::{
    Backend, BackendToken,
    backend::{
        AcquireRequest, AcquireResponse, BackendEvent, EventHandler, QueueEntry, RenewResponse,
    },
    profile::BackendProfile,
};
use tokio::{
    sync::Notify,
    task::JoinSet,
    time::{Instant, timeout},
};

use super::bench::{PATIENCE, attempt, backend, release, renewal, server, take};

fn commands(server: &RedisServer) -> u64 {
    server.calls("evalsha") + server.calls("eval")
}

#[tokio::test]
async fn a_cold_cycle_is_two_commands_and_publishes_nothing() {
    let server = server(&[]);
    let a = backend(server.url());
    let warm = attempt();
    let granted = take(&a, &warm).await;
    Backend::renew(&*a, &renewal(&warm, granted)).await.unwrap();
    a.release(&release(&warm, granted)).await.unwrap();
    let _: String = server.run(&["CONFIG", "RESETSTAT"]);
    for n in 0..50 {
        let hold = AcquireRequest {
            key: pawl_lock::Key::try_new(&format!("fresh/{n}")).unwrap(),
            ..attempt()
        };
        let granted = take(&a, &hold).await;
        Backend::renew(&*a, &renewal(&hold, granted)).await.unwrap();
        a.release(&release(&hold, granted)).await.unwrap();
    }
    // A renewal is one more.
    let expected = 50 * (BackendProfile::REDIS.round_trips + 1);
    assert_eq!(commands(&server), expected as u64);
    assert_eq!(server.calls("publish"), 0);
}

/// Renewals of the same moment share commands. One that fails costs no other hold.
#[tokio::test]
async fn a_thousand_renewals_are_a_few_commands() {
    let server = server(&[]);
    let a = backend(server.url());
    let holds = (0..1_000).map(|n| AcquireRequest {
        key: pawl_lock::Key::try_new(&format!("held/{n}")).unwrap(),
        ..attempt()
    });
    let holds: Vec<_> = holds.collect();
    let granted = join_all(holds.iter().map(|hold| take(&a, hold))).await;
    // The first renewal also sends the script's text.
    let first = Backend::renew(&*a, &renewal(&holds[0], granted[0])).await;
    assert!(matches!(first, Ok(RenewResponse::Extended { .. })));
    a.release(&release(&holds[7], granted[7])).await.unwrap();
    let names: Vec<String> = server.run(&["KEYS", "pawl:{*held/8}"]);
    let _: String = server.run(&["SET", &names[0], "not a head"]);
    let _: String = server.run(&["CONFIG", "RESETSTAT"]);
    let renewals = holds.iter().zip(&granted).map(|(hold, granted)| {
        let (a, renewal) = (&a, renewal(hold, *granted));
        async move { Backend::renew(&**a, &renewal).await }
    });
    let renewed = join_all(renewals).await;
    // A command for 128 holds each, and another one for the hold that failed.
    assert_eq!(commands(&server), 9);
    for (n, renewed) in renewed.into_iter().enumerate() {
        match (n, renewed) {
            (8, Err(error)) => assert!(error.to_string().contains("unknown format"), "{error}"),
            (7, Ok(RenewResponse::NotOwner)) | (_, Ok(RenewResponse::Extended { .. })) => {}
            (_, renewed) => panic!("hold {n}: {renewed:?}"),
        }
    }
}

/// One key with sixteen waiters in each of four sidecars, in Fifo order. A release also asks for the next local waiter,
/// and the waiter whose turn has come calls again.
#[tokio::test]
async fn a_contended_cycle_is_at_most_three_commands() {
    const WAITERS: usize = 16;
    const ROUNDS: usize = 10;
    let server = server(&[]);
    let sidecars: Vec<Sidecar> = (0..4).map(|_| Sidecar::start(&server)).collect();
    for sidecar in &sidecars {
        sidecar.backend.check().await.unwrap();
    }
    let _: String = server.run(&["CONFIG", "RESETSTAT"]);
    let base = Instant::now();
    let waiters = |number| (0..WAITERS * ROUNDS).map(move |waiter| 4 * waiter + number);
    let serving = (0..)
        .zip(&sidecars)
        .map(|(number, sidecar)| sidecar.serve(base, waiters(number)));
    let mut served = join_all(serving).await.concat();
    let cycles = served.len();
    assert_eq!(cycles, 4 * WAITERS * ROUNDS);
    served.sort_by_key(|(token, _)| *token);
    let mut order: Vec<usize> = served.into_iter().map(|(_, waiter)| waiter).collect();
    // The first calls race for the free key. All later waiters are queued.
    order.drain(..4);
    assert!(
        order.is_sorted(),
        "not in the order in which they came: {order:?}"
    );
    let commands = commands(&server);
    let most = 3 * u64::try_from(cycles).unwrap();
    // The hold must pass from sidecar to sidecar, or the count proves nothing.
    assert!(
        server.calls("publish") >= most / 6,
        "the waiters did not take turns"
    );
    eprintln!(
        "{commands} commands, {} hints for {cycles} cycles",
        server.calls("publish")
    );
    assert!(commands <= most, "{commands} commands for {cycles} cycles");
}

/// A backend that is used as the slot uses it: one call at a time, one place in the queue, and each release also asks
/// for the next local waiter.
struct Sidecar {
    backend: Arc<Redis>,
    turn: Arc<Turn>,
    _running: JoinSet<()>,
}

#[derive(Default)]
struct Turn(Notify);

impl EventHandler for Turn {
    fn notify(&self, event: BackendEvent) {
        if matches!(
            event,
            BackendEvent::MayBeFree { .. } | BackendEvent::Granted { .. }
        ) {
            self.0.notify_one();
        }
    }
}

impl Sidecar {
    fn start(server: &RedisServer) -> Self {
        let backend = backend(server.url());
        let turn = Arc::new(Turn::default());
        let mut running = JoinSet::new();
        running.spawn(Arc::clone(&backend).run(Arc::clone(&turn) as Arc<dyn EventHandler>));
        Self {
            backend,
            turn,
            _running: running,
        }
    }

    /// Serves its waiters one after another, and returns their tokens and numbers. Waiter `n` is dated `n` seconds
    /// after the hour before `base`. The waiters of all sidecars alternate in the queue, at distances that are longer
    /// than a request takes.
    async fn serve(
        &self,
        base: Instant,
        waiters: impl Iterator<Item = usize>,
    ) -> Vec<(BackendToken, usize)> {
        let ask = |waiter: usize| {
            let came = Duration::from_secs(waiter as u64);
            let request = AcquireRequest {
                queue_entry: Some(QueueEntry {
                    age: (base.elapsed() + Duration::from_hours(1)).saturating_sub(came),
                    ttl: Duration::from_secs(30),
                    sequence: 0,
                }),
                ..attempt()
            };
            (waiter, request)
        };
        let mut served = Vec::new();
        let mut waiters = waiters.map(ask);
        let Some((mut waiter, mut asking)) = waiters.next() else {
            return served;
        };
        let mut answer = Backend::acquire(&*self.backend, &asking).await.unwrap();
        loop {
            let granted = loop {
                match answer {
                    AcquireResponse::Granted(granted) => break granted,
                    AcquireResponse::Busy(_) => {
                        let turn = timeout(PATIENCE, self.turn.0.notified());
                        turn.await.expect("its turn comes");
                        answer = Backend::acquire(&*self.backend, &asking).await.unwrap();
                    }
                }
            };
            served.push((granted.token, waiter));
            let next = waiters.next();
            let mut request = release(&asking, granted);
            request.next = next.as_ref().map(|(_, next)| next.clone());
            let released = self.backend.release(&request).await.unwrap();
            assert!(released.was_owner);
            match (next, released.next) {
                (Some(next), Some(released)) => {
                    (waiter, asking) = next;
                    answer = released;
                }
                _ => return served,
            }
        }
    }
}
