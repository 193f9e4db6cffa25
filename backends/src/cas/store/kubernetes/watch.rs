//! Receives the changes of the records in use.
//!
//! Each watch needs a connection of its own. So a process that uses many records watches its whole scope instead.

use std::{
    collections::{HashMap, HashSet},
    pin::pin,
    time::Duration,
};

use futures::{
    StreamExt as _, TryStreamExt as _,
    future::{AbortHandle, abortable},
    stream::FuturesUnordered,
};
use k8s_openapi::api::coordination::v1::Lease;
use kube::api::WatchEvent;
use pawl_lock::{BackendError, Instant, backend::ErrorCategory, record::heartbeat::HeartbeatId};
use tokio::time::sleep;

use super::{KubernetesStore, errors, lease::heartbeat_label};
use crate::cas::{
    store::{RecordName, Store as _, WatchCommand, Watcher},
    watches,
};

/// The most records with a watch of their own.
const MAX_WATCHES: usize = 16;
/// The server ends a watch after 290 s. One that lasts longer has a silent connection.
const LONGEST: Duration = Duration::from_mins(5);

impl KubernetesStore {
    /// Does not end.
    pub(super) async fn keep_watching(&self, watcher: &impl Watcher) {
        let mut names = HashSet::new();
        // The watch of the scope has no name.
        let mut running: HashMap<Option<RecordName>, AbortHandle> = HashMap::new();
        let mut watches = FuturesUnordered::new();
        loop {
            tokio::select! {
                watch = watcher.next_watch() => match watch {
                    WatchCommand::Begin(name, _) => names.insert(Some(name)),
                    WatchCommand::End(name) => names.remove(&Some(name)),
                },
                Some(_) = watches.next() => continue,
            };
            // Two limits, so that one record more or less does not replace all watches each time.
            let most = if running.contains_key(&None) {
                MAX_WATCHES / 4
            } else {
                MAX_WATCHES
            };
            let scope = HashSet::from([None]);
            let wanted = if names.len() > most { &scope } else { &names };
            for (_, watch) in running.extract_if(|name, _| !wanted.contains(name)) {
                watch.abort();
            }
            for name in wanted {
                running.entry(name.clone()).or_insert_with(|| {
                    let (watch, handle) = abortable(self.follow(watcher, name.clone()));
                    watches.push(watch);
                    handle
                });
            }
        }
    }

    /// Watches a record, or the scope. Does not end.
    async fn follow(&self, watcher: &impl Watcher, name: Option<RecordName>) {
        let query = match &name {
            Some(name) => format!("fieldSelector=metadata.name%3D{}", self.leases.name(name)),
            None => self.leases.selector(),
        };
        let watch = async {
            let mut failures = 0;
            loop {
                let ended = self.watch_once(watcher, &query, &mut failures).await;
                watches::pause(&mut failures, ended).await;
            }
        };
        tokio::select! {
            () = watch => {}
            () = self.keep_reading_holds(watcher), if name.is_none() => {}
        }
    }

    /// Reports the records that a query selects. Returns the version of their list.
    async fn report_all(
        &self,
        watcher: &impl Watcher,
        query: &str,
    ) -> Result<String, BackendError> {
        let mut from = None;
        loop {
            let (page, version) = self.page(query, from).await?;
            for (name, stored) in page.records {
                watcher.changed(&name, Some(stored), self.wall_clock_ms());
            }
            from = page.next;
            if from.is_none() {
                return Ok(version);
            }
        }
    }

    /// Reports the present state, and then its changes. So only deletions can be missed between two watches.
    async fn watch_once(
        &self,
        watcher: &impl Watcher,
        query: &str,
        failures: &mut u32,
    ) -> Result<(), BackendError> {
        self.admit().await?;
        let version = self.report_all(watcher, query).await?;
        if *failures > 0 {
            watcher.resync();
        }
        let client = self.link.connection().await?;
        let url = self.url(&format!(
            "?watch=true&{query}&resourceVersion={version}&timeoutSeconds=290"
        ));
        let request = http::Request::get(url)
            .body(Vec::new())
            .map_err(errors::not_a_request)?;
        let report = async {
            let mut events = pin!(client.request_events::<Lease>(request).await?);
            while let Some(event) = events.try_next().await? {
                let (lease, exists) = match event {
                    WatchEvent::Added(lease) | WatchEvent::Modified(lease) => (lease, true),
                    WatchEvent::Deleted(lease) => (lease, false),
                    WatchEvent::Bookmark(_) => continue,
                    WatchEvent::Error(status) => return Err(kube::Error::Api(status)),
                };
                *failures = 0;
                if let Some((name, stored)) = self.leases.named(lease) {
                    watcher.changed(&name, exists.then_some(stored), self.wall_clock_ms());
                }
            }
            Ok(())
        };
        tokio::select! {
            ended = report => ended.map_err(|error| match error {
                kube::Error::Api(status) if status.code < 500 => BackendError::not_applied(ErrorCategory::Config, status.message),
                error => errors::unanswered(&error),
            }),
            () = client.discarded() => Ok(()),
            () = sleep(LONGEST) => Ok(()),
        }
    }

    /// Lists the records that the heartbeats of this process extend, so often that no renewal has to read its own. Does not end.
    async fn keep_reading_holds(&self, watcher: &impl Watcher) {
        let mut due: HashMap<HeartbeatId, Instant> = HashMap::new();
        loop {
            let now = self.config.clock.now();
            due.retain(|_, due| *due > now);
            let mut heartbeats = watcher.own_heartbeats(now);
            heartbeats.retain(|(id, _)| !due.contains_key(id));
            for (id, ttl) in heartbeats {
                due.insert(id, now.saturating_add(ttl / 5 * 2));
                // After an error the renewals read their records.
                let query = format!("labelSelector={}", heartbeat_label(id));
                drop(self.report_all(watcher, &query).await);
            }
            sleep(Duration::from_millis(250)).await;
        }
    }
}
