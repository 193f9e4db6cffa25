//! The simulated network between a process and the store.

use pawl_lock::{BackendError, backend::BackendProfile};
use serde_json::Value;
use tokio::sync::oneshot;

use super::*;
use crate::cas::store::{ConditionalWrite, RecordPage, Store, Watcher};

/// A process's [`Store`], which reaches the world's records over the faulty network.
pub(crate) struct Wire {
    pub(in crate::cas::tests) world: Arc<World>,
    pub(in crate::cas::tests) process: Arc<Process>,
}

impl Wire {
    /// Sends a write, or a deletion if `value` is `None`. The request may be lost or duplicated,
    /// and the response may be lost. Never returns if no response arrives.
    async fn send(
        &self,
        name: &RecordName,
        value: Option<Vec<u8>>,
        version: Option<&RecordVersion>,
        floor: u64,
    ) -> WriteResult {
        self.process.thaw().await;

        let world = &self.world;
        let (answer, answered) = oneshot::channel();
        let mut answer = Some(answer);
        let copies = if world.is_faulty() && chance(5) { 2 } else { 1 };
        for copy in 0..copies {
            if (world.is_faulty() && chance(2)) || self.process.is_cut() {
                continue;
            }

            let world = Arc::clone(world);
            let name = name.clone();
            let value = value.clone();
            let version = version.cloned();
            let after = if copy == 0 {
                world.delay()
            } else {
                millis(between(0, LATEST))
            };
            let answer = answer.take();

            let mut messages = self.world.messages.lock();
            while messages.try_join_next().is_some() {}
            messages.spawn(async move {
                sleep(after).await;
                let written = world.apply(&name, value, version.as_ref(), floor);
                sleep(world.delay()).await;
                if let Some(answer) = answer.filter(|_| !(world.is_faulty() && chance(3))) {
                    let _ = answer.send(written);
                }
            });
        }
        drop(answer);

        let Ok(written) = answered.await else {
            return std::future::pending().await;
        };
        self.process.thaw().await;
        written
    }
}

impl Store for Wire {
    const PROFILE: BackendProfile = BackendProfile::ETCD;

    fn pace(&self) -> Duration {
        *self.world.pace.lock()
    }

    fn removal(&self, _: &RecordName) -> String {
        String::new()
    }

    async fn read(&self, name: &RecordName) -> Result<Option<StoredRecord>, BackendError> {
        self.process.thaw().await;

        let world = &self.world;
        sleep(world.delay()).await;
        let mut stored = world.get(name);
        sleep(world.delay()).await;
        if (world.is_faulty() && chance(3)) || self.process.is_cut() {
            std::future::pending::<()>().await;
        }
        self.process.thaw().await;

        if let Some(stored) = &mut stored {
            match world.flaw {
                Flaw::CountsFromBefore => stored.age = millis(400),
                Flaw::StopsEarly if matches!(name, RecordName::Heartbeat(_)) => {
                    stored.age = millis(900)
                }
                Flaw::TrustsWallClocks => {
                    let json: Value = serde_json::from_slice(&stored.value).unwrap();
                    let written = json["writtenMs"].as_i64().unwrap_or_default();
                    let age = u64::try_from(self.wall_clock_ms() - written).unwrap_or_default();
                    stored.age = millis(age);
                }
                _ => {}
            }
        }
        Ok(stored)
    }

    async fn write(&self, put: ConditionalWrite<'_>) -> Result<WriteResult, BackendError> {
        let mut value = put.value;
        // Process 0 runs the newer version, which adds a field to lock records.
        if self.process.number == 0 && put.lock.is_some() && !value.ends_with(NEWER) {
            value.pop();
            value.extend(NEWER);
        } else if self.world.flaw == Flaw::DropsFields
            && let Some(known) = value.strip_suffix(NEWER)
        {
            value = [known, b"}"].concat();
        }

        Ok(self
            .send(put.name, Some(value), put.version, put.floor)
            .await)
    }

    async fn floor(&self) -> Result<u64, BackendError> {
        Ok(self.world.state.lock().floor)
    }

    fn wall_clock_ms(&self) -> i64 {
        let passed = i64::try_from(self.process.start.elapsed().as_millis()).unwrap();
        1_700_000_000_000 + passed + *self.process.skew.lock()
    }

    async fn watch(&self, watcher: &impl Watcher) {
        let mut changes = self.world.changes.subscribe();
        let mut earlier = BTreeMap::new();
        while let Ok(name) = changes.recv().await {
            let lost = if self.world.is_slow { 70 } else { 10 };
            if self.process.is_cut() || (self.world.is_faulty() && chance(lost)) {
                continue;
            }

            sleep(Duration::from_micros(between(200, 2_000))).await;
            self.process.thaw().await;

            // Sometimes report a stale value, as a lagging cluster member would.
            let stored = self.world.get(&name);
            let old = earlier.insert(name.clone(), stored.clone());
            let old = old.filter(|_| self.world.is_faulty() && chance(5));
            watcher.changed(&name, old.unwrap_or(stored), self.wall_clock_ms());
        }
    }

    fn unused_after(&self) -> Duration {
        // The worlds that set a write interval count their writes, which frequent sweeps would
        // distort.
        if self.pace().is_zero() {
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
            next: None,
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
