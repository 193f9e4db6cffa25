//! Watches the records that are in use.
//!
//! Each watch needs its own connection, so a process that uses many records watches its whole scope
//! instead.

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

/// The maximum number of records that are watched individually.
const MAX_WATCHES: usize = 16;
/// The server closes a watch after the requested 290 s. One that lasts this long must be on a dead
/// connection.
const LONGEST: Duration = Duration::from_mins(5);

impl KubernetesStore {
    /// Starts and stops watches as `watcher` requests, and reports their changes to it. Never
    /// returns.
    pub(super) async fn keep_watching(&self, watcher: &impl Watcher) {
        let mut names = HashSet::new();
        // The key `None` stands for the watch on the whole scope.
        let mut running: HashMap<Option<RecordName>, AbortHandle> = HashMap::new();
        let mut watches = FuturesUnordered::new();

        loop {
            tokio::select! {
                command = watcher.next_watch() => match command {
                    WatchCommand::Begin(name, _) => names.insert(Some(name)),
                    WatchCommand::End(name) => names.remove(&Some(name)),
                },
                Some(_) = watches.next() => continue,
            };

            // The threshold for leaving the scope watch is lower than for entering it, so that a
            // single record coming and going does not replace all watches each time.
            let max_watches = if running.contains_key(&None) {
                MAX_WATCHES / 4
            } else {
                MAX_WATCHES
            };
            let whole_scope = HashSet::from([None]);
            let wanted = if names.len() > max_watches {
                &whole_scope
            } else {
                &names
            };

            for (_, handle) in running.extract_if(|name, _| !wanted.contains(name)) {
                handle.abort();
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

    /// Watches one record or, if `name` is `None`, the whole scope. Restarts the watch after a
    /// backoff whenever it closes. Never returns.
    async fn follow(&self, watcher: &impl Watcher, name: Option<RecordName>) {
        let query = match &name {
            Some(name) => format!("fieldSelector=metadata.name%3D{}", self.leases.name(name)),
            None => self.leases.selector(),
        };

        let watch = async {
            let mut failures = 0;
            loop {
                let result = self.watch_once(watcher, &query, &mut failures).await;
                watches::pause(&mut failures, result).await;
            }
        };

        tokio::select! {
            () = watch => {}
            () = self.keep_reading_holds(watcher), if name.is_none() => {}
        }
    }

    /// Reports all records that `query` selects, and returns the list's `resourceVersion`.
    async fn report_all(
        &self,
        watcher: &impl Watcher,
        query: &str,
    ) -> Result<String, BackendError> {
        let mut continue_token = None;
        loop {
            let (page, version) = self.page(query, continue_token).await?;
            for (name, stored) in page.records {
                watcher.changed(&name, Some(stored), self.wall_clock_ms());
            }

            continue_token = page.next;
            if continue_token.is_none() {
                return Ok(version);
            }
        }
    }

    /// Reports the current records and then their changes, until the watch closes. Because it
    /// starts with a list, only deletions can be missed between two watches.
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

        let report_events = async {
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
            result = report_events => result.map_err(|error| match error {
                kube::Error::Api(status) if status.code < 500 => {
                    BackendError::not_applied(ErrorCategory::Config, status.message)
                }
                error => errors::unanswered(&error),
            }),
            () = client.discarded() => Ok(()),
            () = sleep(LONGEST) => Ok(()),
        }
    }

    /// Periodically lists the records whose holds this process's heartbeats extend. Never returns.
    ///
    /// A renewal has to read its record if it has not been seen for 3/5 of the ttl. Listing every
    /// 2/5 of the ttl avoids those reads.
    async fn keep_reading_holds(&self, watcher: &impl Watcher) {
        let mut next_list_at: HashMap<HeartbeatId, Instant> = HashMap::new();
        loop {
            let now = self.config.clock.now();
            next_list_at.retain(|_, due| *due > now);
            let mut heartbeats = watcher.own_heartbeats(now);
            heartbeats.retain(|(id, _)| !next_list_at.contains_key(id));

            for (id, ttl) in heartbeats {
                next_list_at.insert(id, now.saturating_add(ttl / 5 * 2));
                // An error can be ignored, because the renewals then read their records themselves.
                let query = format!("labelSelector={}", heartbeat_label(id));
                drop(self.report_all(watcher, &query).await);
            }

            sleep(Duration::from_millis(250)).await;
        }
    }
}
