//! Simulates a leader and its idle standbys. Their entries are refreshed together, which must save
//! writes, and must not make any failure last longer.

use std::sync::atomic::Ordering;

use pawl_lock::{LeaseRef, lease::LeaseGrant, slot::SlotEvent};

use super::{scenarios::new_backend, *};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The lifetime of an entry in a short queue.
const ENTRY_TTL: Duration = Duration::from_secs(3);
const TTL: Duration = Duration::from_secs(10);
/// Allows for a few round trips, and for the rates of the clocks.
const SLACK: Duration = Duration::from_millis(250);

/// Sidecars that request one key, in the order of their arrival.
struct Replicas {
    world: Arc<World>,
    key: Key,
    sidecars: Vec<SimulatedSidecar>,
    grants: Vec<oneshot::Receiver<Option<LeaseGrant>>>,
}

impl Replicas {
    /// Starts the replicas, and waits until the first standby refreshes all entries.
    async fn start(count: usize, ttl: Duration) -> Self {
        let world = World::new(StorePlan::PLAIN, Flaw::None);
        let key = Key::try_new("a").unwrap();
        let config = SlotConfig {
            order: QueueOrder::Fifo,
            lock_delay: Duration::ZERO,
            poll_interval: POLL_INTERVAL,
            ..random_slot_config()
        };

        let mut sidecars = Vec::new();
        let mut grants = Vec::new();
        for number in 1..=count {
            let process = SimulatedProcess::new(&world, number);
            let max_hold = Duration::from_hours(1);
            let waiter = NewWaiter {
                ttl: Ttl::try_new(ttl).unwrap(),
                max_hold,
                ..new_waiter(1, 1_000, process.now().saturating_add(max_hold))
            };

            let sidecar =
                SimulatedSidecar::start(&world, process, std::slice::from_ref(&key), &config);
            let (reply, grant) = oneshot::channel();
            sidecar.send(&key, SlotMessage::Acquire(waiter, reply));
            sidecars.push(sidecar);
            grants.push(grant);
            sleep(millis(700)).await;
        }

        sleep(millis(between(8_000, 12_000))).await;
        Self {
            world,
            key,
            sidecars,
            grants,
        }
    }

    fn kill(&self, replicas: impl IntoIterator<Item = usize>) {
        for replica in replicas {
            self.sidecars[replica].kill();
        }
    }

    async fn expect_grant(&mut self, replica: usize, within: Duration) -> LeaseRef {
        let Ok(grant) = timeout(within + SLACK, &mut self.grants[replica]).await else {
            let record = self.world.describe_record(&self.key);
            panic!("replica {replica} has no grant after {within:?}: {record}");
        };
        grant.unwrap().unwrap().lease
    }

    fn release(&self, replica: usize, lease: LeaseRef) {
        self.sidecars[replica].send(&self.key, SlotMessage::Event(SlotEvent::Release(lease)));
    }

    async fn release_leader(&mut self) {
        let lease = self.expect_grant(0, Duration::ZERO).await;
        self.release(0, lease);
    }

    async fn stored_entries(&self) -> u32 {
        new_backend(&self.world)
            .inspect(&self.key)
            .await
            .unwrap()
            .waiters
    }

    async fn count_writes(&self, period: Duration) -> u64 {
        let (before, _) = self.world.load();
        sleep(period).await;
        self.world.load().0 - before
    }
}

#[tokio::test(start_paused = true)]
async fn one_write_refreshes_all_standbys_whichever_is_first() {
    let replicas = Replicas::start(10, TTL).await;

    // The leader dies after the first round, and the first standby after the second.
    for (standbys, victim) in [(9, 0), (8, 2), (7, 1)] {
        // These are 6 beats, and one write for each poll of one standby.
        let writes = replicas.count_writes(TTL * 2).await;
        assert!(writes <= 6 + 27, "{writes} writes for {standbys} standbys");
        assert_eq!(replicas.stored_entries().await, standbys);

        replicas.kill([victim]);
        sleep(TTL + ENTRY_TTL * 2).await;
    }
}

#[tokio::test(start_paused = true)]
async fn the_key_of_a_dead_leader_moves_at_its_expiry_however_many_standbys_die_with_it() {
    for survivor in 1..6 {
        let mut replicas = Replicas::start(7, TTL).await;
        replicas.kill(0..survivor);
        sleep(TTL / 2).await;

        let inspection = replicas.sidecars[survivor]
            .backend
            .inspect(&replicas.key)
            .await;
        let expires_in = inspection.unwrap().holders[0].expires_in.unwrap();
        assert!(expires_in < TTL, "{expires_in:?}");
        replicas.expect_grant(survivor, expires_in).await;
    }
}

#[tokio::test(start_paused = true)]
async fn dead_standbys_reserve_a_key_for_one_entry_ttl_whatever_the_ttl() {
    for ttl in [TTL, Ttl::MAX.as_duration()] {
        for dead_for in [Duration::ZERO, ENTRY_TTL] {
            let mut replicas = Replicas::start(6, ttl).await;
            replicas.kill(1..4);
            sleep(dead_for).await;

            replicas.release_leader().await;
            replicas
                .expect_grant(4, ENTRY_TTL.saturating_sub(dead_for))
                .await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn dead_standbys_between_live_ones_delay_a_moving_queue_only_once() {
    for work in [Duration::ZERO, millis(1_200)] {
        for (dead, live) in [([1, 3, 5, 7], [2, 4, 6, 8]), ([4, 6, 7, 8], [1, 2, 3, 5])] {
            let mut replicas = Replicas::start(9, TTL).await;
            replicas.kill(dead);
            replicas.release_leader().await;
            let expired_at = Instant::now() + ENTRY_TTL;

            for replica in live {
                let within = expired_at.saturating_duration_since(Instant::now());
                let lease = replicas.expect_grant(replica, within).await;
                sleep(work).await;
                replicas.release(replica, lease);
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_lost_notification_costs_one_poll() {
    let mut replicas = Replicas::start(6, Ttl::MAX.as_duration()).await;
    replicas
        .world
        .loses_all_events
        .store(true, Ordering::Relaxed);
    sleep(TTL).await;

    for replica in 0..6 {
        let lease = replicas.expect_grant(replica, POLL_INTERVAL).await;
        replicas.release(replica, lease);
    }
}

#[tokio::test(start_paused = true)]
async fn a_dead_standby_leaves_the_record_within_five_minutes_whatever_the_clocks_say() {
    for skew_ms in [0, -scenarios::DAY_MS] {
        let replicas = Replicas::start(4, TTL).await;
        replicas.kill([2]);
        replicas.sidecars[1].process.set_wall_clock_skew(skew_ms);

        sleep(Duration::from_mins(5)).await;
        assert_eq!(replicas.stored_entries().await, 2);
    }
}
