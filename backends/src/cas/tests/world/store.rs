//! The simulated network between a process and the store.

use pawl_lock::{BackendError, backend::BackendProfile};
use serde_json::Value;
use tokio::sync::oneshot;

use super::*;
use crate::cas::store::{ConditionalWrite, RecordPage, Store, StoreWatcher};

/// A process's [`Store`], which reaches the world's records over the faulty network.
pub(crate) struct SimulatedStore {
    pub(in crate::cas::tests) world: Arc<World>,
    pub(in crate::cas::tests) process: Arc<SimulatedProcess>,
}

impl SimulatedStore {
    /// Sends a write, or a deletion if `value` is `None`. The request may be lost or duplicated,
    /// and the response may be lost. Never returns if no response arrives.
    async fn send(
        &self,
        name: &RecordName,
        value: Option<Vec<u8>>,
        version: Option<&RecordVersion>,
        floor: u64,
    ) -> WriteResult {
        self.process.wait_until_running().await;

        let world = &self.world;
        let (reply, response) = oneshot::channel();
        let mut reply = Some(reply);
        let copies = if world.is_faulty() && chance(5) { 2 } else { 1 };
        for copy in 0..copies {
            if (world.is_faulty() && chance(2)) || self.process.is_partitioned() {
                continue;
            }

            let world = Arc::clone(world);
            let name = name.clone();
            let value = value.clone();
            let version = version.cloned();
            let delay = if copy == 0 {
                world.delay()
            } else {
                millis(between(0, MAX_DELAY_MS))
            };
            let reply = reply.take();

            let mut messages = self.world.messages.lock();
            while messages.try_join_next().is_some() {}
            messages.spawn(async move {
                sleep(delay).await;
                let result = world.apply(&name, value, version.as_ref(), floor);
                sleep(world.delay()).await;
                if let Some(reply) = reply.filter(|_| !(world.is_faulty() && chance(3))) {
                    let _ = reply.send(result);
                }
            });
        }
        drop(reply);

        let Ok(result) = response.await else {
            return std::future::pending().await;
        };
        self.process.wait_until_running().await;
        result
    }
}

impl Store for SimulatedStore {
    const PROFILE: BackendProfile = BackendProfile::ETCD;

    fn queue_write_interval(&self) -> Duration {
        *self.world.queue_write_interval.lock()
    }

    fn removal_command(&self, _: &RecordName) -> String {
        String::new()
    }

    async fn read(&self, name: &RecordName) -> Result<Option<StoredRecord>, BackendError> {
        self.process.wait_until_running().await;

        let world = &self.world;
        sleep(world.delay()).await;
        let mut stored = world.get(name);
        sleep(world.delay()).await;
        if (world.is_faulty() && chance(3)) || self.process.is_partitioned() {
            std::future::pending::<()>().await;
        }
        self.process.wait_until_running().await;

        if let Some(stored) = &mut stored {
            match world.flaw {
                Flaw::OverestimatesAge => stored.age = millis(400),
                Flaw::StopsEarly if matches!(name, RecordName::Heartbeat(_)) => {
                    stored.age = millis(900);
                }
                Flaw::TrustsWallClocks => {
                    let json: Value = serde_json::from_slice(&stored.value).unwrap();
                    let written_ms = json["writtenMs"].as_i64().unwrap_or_default();
                    let age = u64::try_from(self.wall_clock_ms() - written_ms).unwrap_or_default();
                    stored.age = millis(age);
                }
                _ => {}
            }
        }
        Ok(stored)
    }

    async fn write(&self, write: ConditionalWrite<'_>) -> Result<WriteResult, BackendError> {
        let mut value = write.value;
        // Process 0 runs the newer version, which adds a field to lock records.
        if self.process.number == 0
            && write.lock.is_some()
            && !value.ends_with(NEWER_VERSION_SUFFIX)
        {
            value.pop();
            value.extend(NEWER_VERSION_SUFFIX);
        } else if self.world.flaw == Flaw::DropsFields
            && let Some(known_fields) = value.strip_suffix(NEWER_VERSION_SUFFIX)
        {
            value = [known_fields, b"}"].concat();
        }

        Ok(self
            .send(write.name, Some(value), write.version, write.floor)
            .await)
    }

    async fn floor(&self) -> Result<u64, BackendError> {
        Ok(self.world.state.lock().floor)
    }

    fn wall_clock_ms(&self) -> i64 {
        let elapsed_ms = i64::try_from(self.process.start.elapsed().as_millis()).unwrap();
        1_700_000_000_000 + elapsed_ms + *self.process.skew_ms.lock()
    }

    async fn watch(&self, watcher: &impl StoreWatcher) {
        let mut changes = self.world.changes.subscribe();
        let mut previous_values = BTreeMap::new();
        while let Ok(name) = changes.recv().await {
            let loss_percent = if self.world.is_slow { 70 } else { 10 };
            if self.process.is_partitioned() || (self.world.is_faulty() && chance(loss_percent)) {
                continue;
            }

            sleep(Duration::from_micros(between(200, 2_000))).await;
            self.process.wait_until_running().await;

            // Sometimes report a stale value, as a lagging cluster member would.
            let stored = self.world.get(&name);
            let stale = previous_values.insert(name.clone(), stored.clone());
            let stale = stale.filter(|_| self.world.is_faulty() && chance(5));
            watcher.on_change(&name, stale.unwrap_or(stored), self.wall_clock_ms());
        }
    }

    fn unused_after(&self) -> Duration {
        // The worlds that set a write interval count their writes, which frequent sweeps would
        // distort.
        if self.queue_write_interval().is_zero() {
            millis(600)
        } else {
            Duration::from_hours(1)
        }
    }

    async fn list(&self, _: Option<String>) -> Result<RecordPage, BackendError> {
        let names: Vec<RecordName> = self.world.state.lock().records.keys().cloned().collect();
        let records = names.into_iter().filter_map(|name| {
            let stored = self.world.get(&name)?;
            Some((name, stored))
        });
        Ok(RecordPage {
            records: records.collect(),
            next_cursor: None,
        })
    }

    async fn delete(
        &self,
        records: Vec<(RecordName, RecordVersion)>,
        floor: u64,
    ) -> Result<(), BackendError> {
        if self.world.flaw != Flaw::ForgetsFloor {
            let mut state = self.world.state.lock();
            state.floor = state.floor.max(floor);
        }

        let floor = self.world.state.lock().floor;
        for (name, version) in records {
            self.send(&name, None, Some(&version), floor).await;
        }
        Ok(())
    }
}
