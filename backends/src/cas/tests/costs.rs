//! The load on the store, counted in worlds without faults.

use pawl_lock::record::MAX_CLAIMS;

use super::*;
use crate::{
    RECORD_FULL,
    cas::{store, store::bucket},
};

fn sidecar(world: &Arc<World>, number: usize, keys: &[Key]) -> Sidecar {
    let terms = SlotConfig {
        order: QueueOrder::Fifo,
        poll_interval: millis(1_000),
        call_timeout: millis(2_000),
        ..terms()
    };
    Sidecar::start(world, Process::new(world, number), keys, &terms)
}

/// Asks for a lease with a ttl of 10 s.
fn ask(sidecar: &Sidecar, key: &Key) -> oneshot::Receiver<Option<pawl_lock::lease::LeaseGrant>> {
    let max_hold = Duration::from_hours(1);
    let wait_until = sidecar.process.now().saturating_add(max_hold);
    let (answer, answered) = oneshot::channel();
    sidecar.tell(
        key,
        Message::Acquire(
            NewWaiter {
                max_hold,
                ..acquire(1, 10_000, wait_until)
            },
            answer,
        ),
    );
    answered
}

pub(super) fn calm(pace: Duration) -> Arc<World> {
    let world = World::new(Versions::Global, Flaw::None, false);
    *world.pace.lock() = pace;
    world
}

/// The writes and bytes of a minute.
async fn load(world: &World) -> (u64, usize) {
    let before = world.load();
    sleep(Duration::from_mins(1)).await;
    let after = world.load();
    (after.0 - before.0, after.1 - before.1)
}

#[tokio::test(start_paused = true)]
async fn holds_of_all_ages_share_their_beats() {
    let world = calm(store::PACE);
    let keys: Vec<_> = (0..200)
        .map(|key| Key::try_new(&format!("{key}")).unwrap())
        .collect();
    let sidecar = sidecar(&world, 1, &keys);
    for key in &keys {
        ask(&sidecar, key).await.unwrap().unwrap();
        sleep(millis(20)).await;
    }
    sleep(millis(5_000)).await;
    let (writes, _) = load(&world).await;
    assert!((18..=61).contains(&writes), "{writes} writes in a minute");
}

mod at_scale {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn fifty_waiters_cause_no_storm() {
        // The 20 beats of the holder go to another object.
        for (pace, most) in [(store::PACE, 600), (bucket::PACE, 30 + 20)] {
            let (world, keys) = (calm(pace), [Key::try_new("a").unwrap()]);
            let mut sidecars = Vec::new();
            for number in 1..=51 {
                let sidecar = sidecar(&world, number, &keys);
                sidecars.push((ask(&sidecar, &keys[0]), sidecar));
                sleep(millis(50)).await;
            }
            let (writes, bytes) = load(&world).await;
            println!("{pace:?}: {writes} writes, {bytes} bytes");
            assert!(
                writes <= most && bytes <= 60_000_000,
                "{writes} writes, {bytes} bytes"
            );
            assert_eq!(
                sidecars[0]
                    .1
                    .backend
                    .inspect(&keys[0])
                    .await
                    .unwrap()
                    .waiters,
                50
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_full_record_refuses_waiters_until_places_expire() {
        let backend = crate::cas::store::memory::MemoryStore::new(
            Process::new(&calm(Duration::ZERO), 1).clock(),
        );
        let backend = backend.connect(&crate::Scope::with_prefix("s").unwrap());
        let waiter = || stories::waiter(Ttl::MAX.as_duration(), millis(3_000));
        for _ in 0..MAX_CLAIMS {
            backend.acquire(&waiter()).await.unwrap();
        }
        let error = backend.acquire(&waiter()).await.unwrap_err();
        assert_eq!(error.reason(), Some(RECORD_FULL), "{error}");
        sleep(millis(4_000)).await;
        backend.acquire(&waiter()).await.unwrap();
    }
}
