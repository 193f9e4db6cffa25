//! The sidecars of a world, and the faults that happen to them.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;
use pawl_lock::Key;
use tokio::{
    task::JoinSet,
    time::{Instant, sleep, sleep_until, timeout_at},
};

use super::{
    application::{hold_private_key, run_application},
    history::WorldHistory,
    plan::{Course, Fault, Flaw, WorldPlan},
    sidecar::SimulatedSidecar,
    world::{SimulatedProcess, World, between, chance, millis, pick, random_index, random_skew},
};

const POD_COUNT: usize = 3;
const APPLICATIONS_PER_POD: usize = 3;
/// How long applications may take to finish, and idle sidecars to disconnect.
const WIND_DOWN_TIMEOUT: Duration = Duration::from_mins(2);

/// The pods of a world. Each has a sidecar, which is replaced when it is killed.
pub(super) struct Fleet {
    pub(super) plan: WorldPlan,
    pub(super) world: Arc<World>,
    /// The keys that the applications compete for.
    pub(super) keys: Vec<Key>,
    pub(super) history: WorldHistory,
    sidecars: Mutex<Vec<Arc<SimulatedSidecar>>>,
    process_count: AtomicUsize,
    private_holders: Mutex<JoinSet<()>>,
    is_resting: AtomicBool,
}

impl Fleet {
    pub(super) fn new(plan: WorldPlan, flaw: Flaw) -> Arc<Self> {
        let key = |number| Key::try_new(&format!("key/{number}")).unwrap();
        let fleet = Self {
            world: World::new(plan.store, flaw),
            keys: (0..plan.workload.key_count).map(key).collect(),
            history: WorldHistory::default(),
            sidecars: Mutex::default(),
            process_count: AtomicUsize::new(0),
            private_holders: Mutex::default(),
            is_resting: AtomicBool::new(false),
            plan,
        };

        *fleet.sidecars.lock() = (0..POD_COUNT).map(|_| fleet.start_sidecar()).collect();
        Arc::new(fleet)
    }

    pub(super) fn sidecar(&self, pod: usize) -> Arc<SimulatedSidecar> {
        Arc::clone(&self.sidecars.lock()[pod])
    }

    pub(super) fn is_resting(&self) -> bool {
        self.is_resting.load(Ordering::Relaxed)
    }

    /// Starts a sidecar that belongs to no pod yet.
    pub(super) fn start_sidecar(&self) -> Arc<SimulatedSidecar> {
        let number = self.process_count.fetch_add(1, Ordering::Relaxed);
        let process = SimulatedProcess::new(&self.world, number);
        let mut keys = self.keys.clone();
        keys.extend(self.private_keys(&process).map(|(key, _)| key));

        let config = &self.plan.config;
        Arc::new(SimulatedSidecar::start(&self.world, process, &keys, config))
    }

    /// Runs the applications and injects faults. Returns when the applications have finished, or
    /// at once after `duration` if the sidecars `will_crash`.
    pub(super) async fn run_round(
        self: &Arc<Self>,
        duration: Duration,
        will_crash: bool,
    ) -> Result<(), String> {
        let stop_at = Instant::now() + duration;
        self.is_resting.store(false, Ordering::Relaxed);
        self.world.is_faulty.store(true, Ordering::Relaxed);

        let mut applications = JoinSet::new();
        let mut faults = JoinSet::new();
        faults.spawn(Arc::clone(self).inject_faults());
        for pod in 0..POD_COUNT {
            self.hold_private_keys(&self.sidecar(pod));
            for _ in 0..APPLICATIONS_PER_POD {
                applications.spawn(run_application(Arc::clone(self), pod, stop_at));
            }
            if self.plan.course == Course::Jobs {
                faults.spawn(Arc::clone(self).end_jobs(pod));
            }
        }

        sleep_until(stop_at).await;
        faults.shutdown().await;
        if will_crash {
            self.kill_all();
        }

        let finished = timeout_at(stop_at + WIND_DOWN_TIMEOUT, applications.join_all()).await;
        self.world.is_faulty.store(false, Ordering::Relaxed);
        finished
            .map(drop)
            .map_err(|_| "an application did not finish".to_owned())
    }

    /// Waits until all sidecars have disconnected, and then for up to two days.
    pub(super) async fn rest(&self) -> Result<(), String> {
        self.is_resting.store(true, Ordering::Relaxed);

        let start = Instant::now();
        while (0..POD_COUNT).any(|pod| self.sidecar(pod).is_connected()) {
            if start.elapsed() > WIND_DOWN_TIMEOUT {
                return Err("an idle sidecar did not disconnect".to_owned());
            }
            sleep(millis(1_000)).await;
        }
        self.private_holders.lock().abort_all();

        let max_minutes = pick(&[1, 4 * 60, 48 * 60]);
        sleep(millis(between(0, max_minutes * 60_000))).await;
        Ok(())
    }

    pub(super) fn kill_all(&self) {
        for sidecar in &*self.sidecars.lock() {
            sidecar.kill();
        }
    }

    /// Returns a key that only this process uses for each ttl, and that ttl in milliseconds.
    fn private_keys(&self, process: &SimulatedProcess) -> [(Key, u64); 2] {
        self.plan.workload.ttls_ms.map(|ttl_ms| {
            let key = format!("own/{}/{ttl_ms}", process.number);
            (Key::try_new(&key).unwrap(), ttl_ms)
        })
    }

    /// Keeps some of the sidecar's heartbeats beating. The others are silent between its leases.
    fn hold_private_keys(self: &Arc<Self>, sidecar: &Arc<SimulatedSidecar>) {
        for (key, ttl_ms) in self.private_keys(&sidecar.process) {
            if chance(50) {
                let holder = hold_private_key(Arc::clone(self), Arc::clone(sidecar), key, ttl_ms);
                self.private_holders.lock().spawn(holder);
            }
        }
    }

    fn replace_sidecar(self: &Arc<Self>, pod: usize) {
        self.sidecar(pod).kill();
        let sidecar = self.start_sidecar();
        self.hold_private_keys(&sidecar);
        self.sidecars.lock()[pod] = sidecar;
    }

    /// Ends each sidecar of a pod after a few seconds. Never returns.
    async fn end_jobs(self: Arc<Self>, pod: usize) {
        loop {
            let max_life_ms = if chance(80) { 3_000 } else { 20_000 };
            sleep(millis(between(300, max_life_ms))).await;
            self.replace_sidecar(pod);
        }
    }

    /// Injects the plan's faults at random times. Never returns.
    async fn inject_faults(self: Arc<Self>) {
        loop {
            sleep(millis(between(200, self.plan.max_fault_gap_ms))).await;

            let pod = random_index(POD_COUNT);
            let sidecar = self.sidecar(pod);
            match pick(&self.plan.faults) {
                Fault::Partition => sidecar.process.partition(millis(between(100, 6_000))),
                Fault::Freeze => sidecar.process.freeze(millis(between(50, 2_500))),
                Fault::Kill => self.replace_sidecar(pod),
                Fault::SkewClock => {
                    let skew_ms = random_skew(pick(&[1, 72]));
                    sidecar.process.set_wall_clock_skew(skew_ms);
                }
                Fault::Evict => {
                    sidecar.backend.local.evict_records();
                    if chance(30) {
                        sidecar.backend.local.evict_observations();
                    }
                }
                Fault::DeleteHeartbeats => self.world.delete_heartbeats(),
            }
        }
    }
}
