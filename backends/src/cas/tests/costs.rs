//! Measures the load on the store in worlds without faults.

use pawl_lock::record::MAX_CLAIMS;

use super::*;
use crate::{
    RECORD_FULL,
    cas::{store, store::bucket},
};

fn start_fifo_sidecar(world: &Arc<World>, number: usize, keys: &[Key]) -> SimulatedSidecar {
    let config = SlotConfig {
        order: QueueOrder::Fifo,
        poll_interval: millis(1_000),
        call_timeout: millis(2_000),
        ..random_slot_config()
    };
    SimulatedSidecar::start(world, SimulatedProcess::new(world, number), keys, &config)
}

/// Requests a lease with a ttl of 10 s.
fn request_lease(
    sidecar: &SimulatedSidecar,
    key: &Key,
) -> oneshot::Receiver<Option<pawl_lock::lease::LeaseGrant>> {
    let max_hold = Duration::from_hours(1);
    let wait_until = sidecar.process.now().saturating_add(max_hold);

    let (reply, response) = oneshot::channel();
    sidecar.send(
        key,
        SlotMessage::Acquire(
            NewWaiter {
                max_hold,
                ..new_waiter(1, 10_000, wait_until)
            },
            reply,
        ),
    );
    response
}

/// Creates a world without faults, whose store has the given queue write interval.
pub(super) fn fault_free_world(queue_write_interval: Duration) -> Arc<World> {
    let is_slow = false;
    let world = World::new(VersionScheme::Global, Flaw::None, is_slow);
    *world.queue_write_interval.lock() = queue_write_interval;
    world
}

/// Waits for a minute, and returns the number of writes and of bytes in that time.
async fn measure_load(world: &World) -> (u64, usize) {
    let (writes_before, bytes_before) = world.load();
    sleep(Duration::from_mins(1)).await;
    let (writes, bytes) = world.load();
    (writes - writes_before, bytes - bytes_before)
}

#[tokio::test(start_paused = true)]
async fn holds_of_all_ages_share_their_beats() {
    let world = fault_free_world(store::DEFAULT_QUEUE_WRITE_INTERVAL);
    let keys: Vec<_> = (0..200)
        .map(|key| Key::try_new(&format!("{key}")).unwrap())
        .collect();
    let sidecar = start_fifo_sidecar(&world, 1, &keys);

    for key in &keys {
        request_lease(&sidecar, key).await.unwrap().unwrap();
        sleep(millis(20)).await;
    }
    sleep(millis(5_000)).await;

    let (writes, _) = measure_load(&world).await;
    // At least one beat in each third of the ttl of 10 s, and at most one in each tenth.
    assert!((18..=61).contains(&writes), "{writes} writes in a minute");
}

mod at_scale {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn fifty_waiters_cause_a_bounded_write_load() {
        // The bucket's limit is 30 writes of the lock record, plus the holder's 20 beats, which go
        // to another object.
        for (interval, max_writes) in [
            (store::DEFAULT_QUEUE_WRITE_INTERVAL, 600),
            (bucket::QUEUE_WRITE_INTERVAL, 30 + 20),
        ] {
            let world = fault_free_world(interval);
            let keys = [Key::try_new("a").unwrap()];

            let mut sidecars = Vec::new();
            for number in 1..=51 {
                let sidecar = start_fifo_sidecar(&world, number, &keys);
                sidecars.push((request_lease(&sidecar, &keys[0]), sidecar));
                sleep(millis(50)).await;
            }

            let (writes, bytes) = measure_load(&world).await;
            println!("{interval:?}: {writes} writes, {bytes} bytes");
            assert!(
                writes <= max_writes && bytes <= 60_000_000,
                "{writes} writes, {bytes} bytes"
            );

            let (_, holder) = &sidecars[0];
            let inspection = holder.backend.inspect(&keys[0]).await.unwrap();
            assert_eq!(inspection.waiters, 50);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_full_record_refuses_waiters_until_queue_entries_expire() {
        let backend = crate::cas::store::memory::MemoryStore::new(
            SimulatedProcess::new(&fault_free_world(Duration::ZERO), 1).clock(),
        );
        let backend = backend.connect(&crate::Scope::with_prefix("s").unwrap());
        let waiter = || scenarios::queued_request(Ttl::MAX.as_duration(), millis(3_000));

        for _ in 0..MAX_CLAIMS {
            backend.acquire(&waiter()).await.unwrap();
        }

        let error = backend.acquire(&waiter()).await.unwrap_err();
        assert_eq!(error.reason(), Some(RECORD_FULL), "{error}");

        sleep(millis(4_000)).await;
        backend.acquire(&waiter()).await.unwrap();
    }
}
