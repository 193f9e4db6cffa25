//! Measures the load on the store in worlds without faults.

use pawl_lock::{backend::BackendProfile, record::MAX_CLAIMS, slot::SlotEvent};

use super::{world::RequestCounts, *};
use crate::{
    RECORD_FULL,
    cas::{store, store::bucket},
};

const DAY: Duration = Duration::from_hours(24);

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
    let plan = StorePlan {
        queue_write_interval,
        ..StorePlan::PLAIN
    };
    World::new(plan, Flaw::None)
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

#[tokio::test(start_paused = true)]
async fn sidecars_that_take_turns_rarely_write_in_vain() {
    const SIDECARS: usize = 4;
    const TURNS: usize = 50;

    let world = fault_free_world(store::DEFAULT_QUEUE_WRITE_INTERVAL);
    let keys = [Key::try_new("a").unwrap()];
    let take_turns = async |number| {
        let sidecar = start_fifo_sidecar(&world, number, &keys);
        for _ in 0..TURNS {
            let grant = request_lease(&sidecar, &keys[0]).await.unwrap().unwrap();
            sleep(millis(30)).await;
            let release = SlotMessage::Event(SlotEvent::Release(grant.lease));
            sidecar.send(&keys[0], release);
            sleep(millis(1)).await;
        }
        sidecar
    };
    let _sidecars = futures::future::join_all((1..=SIDECARS).map(take_turns)).await;

    // A turn takes a queue entry, a hold and a release.
    let writes = world.requests.lock().writes;
    assert!(writes < SIDECARS * TURNS * 7 / 2, "{writes} writes");
}

/// Starts a sidecar on a bucket, and a request that waits for the key `a` for `wait`.
fn wait_on_bucket(
    world: &Arc<World>,
    order: QueueOrder,
    ttl: Duration,
    wait: Duration,
) -> (
    SimulatedSidecar,
    oneshot::Receiver<Option<pawl_lock::lease::LeaseGrant>>,
) {
    let config = SlotConfig {
        order,
        lock_delay: Duration::ZERO,
        idle_limit: Some(DAY),
        poll_interval: BackendProfile::BUCKET.poll_interval,
        max_poll_interval: BackendProfile::BUCKET.max_poll_interval,
        ..random_slot_config()
    };
    let keys = [Key::try_new("a").unwrap()];
    let sidecar = SimulatedSidecar::start(world, SimulatedProcess::new(world, 1), &keys, &config);

    let waiter = NewWaiter {
        ttl: Ttl::try_new(ttl).unwrap(),
        max_hold: DAY,
        ..new_waiter(1, 1_000, sidecar.process.now().saturating_add(wait))
    };
    let (reply, response) = oneshot::channel();
    sidecar.send(&keys[0], SlotMessage::Acquire(waiter, reply));
    (sidecar, response)
}

/// `docs/backends/bucket.md` states the typical numbers, plus four reads for the health checks.
#[tokio::test(start_paused = true)]
async fn a_holder_and_a_standby_on_a_bucket_send_fewer_requests_with_a_longer_ttl() {
    const MINUTES: u32 = 30;

    for (ttl_secs, max_writes, max_reads) in [(10, 31, 88), (30, 11, 30), (60, 6, 15), (300, 2, 9)]
    {
        for order in [QueueOrder::Fifo, QueueOrder::Any] {
            // At the shortest interval, waiters without an order poll as their backoff allows.
            if ttl_secs == 10 && order == QueueOrder::Any {
                continue;
            }

            let world = World::new(StorePlan::BUCKET, Flaw::None);
            let start = || wait_on_bucket(&world, order, Duration::from_secs(ttl_secs), DAY);
            let (_holder, granted) = start();
            granted.await.unwrap().unwrap();
            let (_standby, mut waiting) = start();

            // Let the sweeps slow down.
            sleep(Duration::from_mins(40)).await;
            *world.requests.lock() = RequestCounts::default();
            sleep(Duration::from_mins(MINUTES.into())).await;

            let RequestCounts { reads, writes } = *world.requests.lock();
            let per_minute = |count: usize| count.div_ceil(MINUTES as usize);
            let summary = format!("{ttl_secs} s, {order:?}: {writes} writes, {reads} reads");
            println!("{summary}");
            assert!(per_minute(writes) <= max_writes, "{summary}");
            assert!(per_minute(reads) <= max_reads, "{summary}");
            assert!(waiting.try_recv().is_err());
        }
    }
}

#[tokio::test(start_paused = true)]
async fn slow_polls_prolong_a_wait_by_a_fifth_at_most_and_never_outlast_it() {
    // The last pairs are freed 1.5 s before the waiter times out.
    for (held_ms, wait_ms) in [(2_000, 600_000), (20_000, 600_000), (300_000, 600_000)]
        .into_iter()
        .chain((60..70).map(|secs| (secs * 1_000, secs * 1_000 + 1_500)))
    {
        let world = World::new(StorePlan::BUCKET, Flaw::None);
        let ttl = Duration::from_mins(5);
        let start = || wait_on_bucket(&world, QueueOrder::Fifo, ttl, millis(wait_ms));
        let (holder, granted) = start();
        let lease = granted.await.unwrap().unwrap().lease;
        let (_waiter, granted) = start();

        sleep(millis(held_ms)).await;
        let release = SlotMessage::Event(SlotEvent::Release(lease));
        holder.send(&Key::try_new("a").unwrap(), release);

        let limit = millis((held_ms / 5).clamp(1_000, 10_000) + 200);
        let grant = timeout(limit, granted).await;
        assert!(matches!(grant, Ok(Ok(Some(_)))), "{held_ms} ms: {grant:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn slow_polls_keep_a_key_closed_for_little_more_than_a_ttl_after_all_have_died() {
    let ttl = Duration::from_mins(1);

    // The entries of a few waiters expire together with the hold. Those of a long queue last
    // longer, and their owners get one turn.
    for (waiters, limit) in [(10, ttl * 21 / 20), (30, ttl * 29 / 20)] {
        let world = World::new(StorePlan::BUCKET, Flaw::None);
        let start = || wait_on_bucket(&world, QueueOrder::Fifo, ttl, DAY);
        let dead: Vec<_> = (0..=waiters).map(|_| start()).collect();
        sleep(ttl).await;
        drop(dead);

        let (_newcomer, granted) = start();
        let grant = timeout(limit, granted).await;
        assert!(matches!(grant, Ok(Ok(Some(_)))), "{waiters}: {grant:?}");
    }
}

mod at_scale {
    use super::*;

    #[tokio::test(start_paused = true)]
    #[ignore = "takes a minute or more"]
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
    #[ignore = "takes a minute or more"]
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
