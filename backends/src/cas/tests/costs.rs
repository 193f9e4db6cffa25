//! Measures the load on the store in worlds without faults.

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

/// Requests a lease with a ttl of 10 s.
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

/// Creates a world without faults, whose store has the given queue write interval.
pub(super) fn calm(pace: Duration) -> Arc<World> {
    let world = World::new(Versions::Global, Flaw::None, false);
    *world.pace.lock() = pace;
    world
}

/// Waits for a minute, and returns the number of writes and of bytes in that time.
async fn load(world: &World) -> (u64, usize) {
    let (writes_before, bytes_before) = world.load();
    sleep(Duration::from_mins(1)).await;
    let (writes, bytes) = world.load();
    (writes - writes_before, bytes - bytes_before)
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
        // The bucket's limit is 30 writes of the lock record, plus the holder's 20 beats, which go
        // to another object.
        for (pace, most) in [(store::PACE, 600), (bucket::PACE, 30 + 20)] {
            let world = calm(pace);
            let keys = [Key::try_new("a").unwrap()];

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

            let (_, holder) = &sidecars[0];
            let inspection = holder.backend.inspect(&keys[0]).await.unwrap();
            assert_eq!(inspection.waiters, 50);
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
