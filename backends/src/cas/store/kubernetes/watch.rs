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
use http::StatusCode;
use k8s_openapi::api::coordination::v1::Lease;
use kube::{api::WatchEvent, core::Status};
use parking_lot::Mutex;
use pawl_lock::{BackendError, Instant, record::heartbeat::HeartbeatId};
use tokio::time::sleep;

use super::{
    KubernetesConfig, KubernetesStore,
    errors::{self, ApiOperation},
    lease::heartbeat_label,
};
use crate::cas::{
    store::{RecordName, Store as _, StoreWatcher, WatchCommand},
    watches,
};

/// The maximum number of records that are watched individually.
const MAX_WATCHES: usize = 16;
/// The maximum duration of a watch. The request asks the server to close it after 290 s, so a watch
/// that lasts longer must be on a dead connection.
const WATCH_TIMEOUT: Duration = Duration::from_mins(5);
/// How long a watch is trusted whatever becomes of other requests, so that a slow server does not
/// get a new list after each timeout.
const MIN_WATCH_TIME: Duration = Duration::from_secs(5);

/// Why a watch has ended without an error.
enum WatchEnd {
    Closed,
    /// Another request has hung. That may only mean that the server is slow.
    MaybeSilenced,
}

impl KubernetesStore {
    /// Starts and stops watches as `watcher` requests, and reports their changes to it. Never
    /// returns.
    pub(super) async fn watch_loop(&self, watcher: &impl StoreWatcher) {
        // In both collections, `None` stands for the watch on the whole scope.
        let mut requested_watches = HashSet::new();
        let mut running: HashMap<Option<RecordName>, AbortHandle> = HashMap::new();
        let mut watches = FuturesUnordered::new();

        loop {
            tokio::select! {
                command = watcher.next_command() => match command {
                    WatchCommand::Start(name, _) => requested_watches.insert(Some(name)),
                    WatchCommand::Stop(name) => requested_watches.remove(&Some(name)),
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
            let desired_watches = if requested_watches.len() > max_watches {
                &whole_scope
            } else {
                &requested_watches
            };

            for (_, handle) in running.extract_if(|name, _| !desired_watches.contains(name)) {
                handle.abort();
            }
            for name in desired_watches {
                running.entry(name.clone()).or_insert_with(|| {
                    let (watch, handle) = abortable(self.run_watch(watcher, name.clone()));
                    watches.push(watch);
                    handle
                });
            }
        }
    }

    /// Watches one record or, if `name` is `None`, the whole scope. Restarts the watch after a
    /// backoff whenever it closes. Never returns.
    async fn run_watch(&self, watcher: &impl StoreWatcher, name: Option<RecordName>) {
        let query = match &name {
            Some(name) => format!(
                "fieldSelector=metadata.name%3D{}",
                self.lease_mapper.lease_name(name)
            ),
            None => self.lease_mapper.selector(),
        };

        let watch = async {
            let mut failures = 0;
            loop {
                match self.list_and_watch(watcher, &query, &mut failures).await {
                    // No resync, which would make every waiter and hold call a slow server at once.
                    // Their next calls notice a deletion that the list cannot report.
                    Ok(WatchEnd::MaybeSilenced) => failures = 0,
                    result => watches::wait_before_restart(&mut failures, result.map(drop)).await,
                }
            }
        };

        tokio::select! {
            () = watch => {}
            () = self.refresh_holds_loop(watcher), if name.is_none() => {}
        }
    }

    /// Reports all records that `query` selects, and returns the list's `resourceVersion`.
    async fn list_and_report(
        &self,
        watcher: &impl StoreWatcher,
        query: &str,
    ) -> Result<String, BackendError> {
        let mut continue_token = None;
        loop {
            let (page, version) = self
                .list_page(query, continue_token, super::client::PAGE_SIZE)
                .await?;
            for (name, stored) in page.records {
                watcher.on_change(&name, Some(stored), self.wall_clock_ms());
            }

            continue_token = page.next_cursor;
            if continue_token.is_none() {
                return Ok(version);
            }
        }
    }

    /// Reports the current records and then their changes, until the watch closes. Because it
    /// starts with a list, only deletions can be missed between two watches.
    async fn list_and_watch(
        &self,
        watcher: &impl StoreWatcher,
        query: &str,
        failures: &mut u32,
    ) -> Result<WatchEnd, BackendError> {
        self.admit().await?;
        let version = self.list_and_report(watcher, query).await?;
        if *failures > 0 {
            watcher.request_resync();
        }

        let client = self.connections.connection().await?;
        let url = self.lease_url(&format!(
            "?watch=true&{query}&resourceVersion={version}&timeoutSeconds=290"
        ));
        let request = http::Request::get(url)
            .body(Vec::new())
            .map_err(errors::invalid_request)?;

        let last_event_at = Mutex::new(tokio::time::Instant::now());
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
                *last_event_at.lock() = tokio::time::Instant::now();
                if let Some((name, stored)) = self.lease_mapper.named_record(lease) {
                    watcher.on_change(&name, exists.then_some(stored), self.wall_clock_ms());
                }
            }
            Ok(WatchEnd::Closed)
        };

        // Whatever has silenced another connection of the pool may have silenced this one too.
        let may_be_silenced = async {
            sleep(MIN_WATCH_TIME).await;
            client.hung_request_since(|| *last_event_at.lock()).await;
        };

        tokio::select! {
            result = report_events => result.map_err(|error| match error {
                kube::Error::Api(status) => self.watch_error(&status),
                error => self.transport_error(&error),
            }),
            () = client.out_of_use() => Ok(WatchEnd::Closed),
            () = may_be_silenced => Ok(WatchEnd::MaybeSilenced),
            () = sleep(WATCH_TIMEOUT) => Ok(WatchEnd::Closed),
        }
    }

    /// Converts the status with which the server has refused or ended a watch.
    fn watch_error(&self, status: &Status) -> BackendError {
        let retry_after = status.details.as_ref().map(|it| it.retry_after_seconds);
        if let Some(seconds @ 1..) = retry_after {
            let delay = Duration::from_secs(seconds.into());
            let KubernetesConfig { budget, clock, .. } = &self.config;
            budget.record_retry_after(ApiOperation::Watch, clock.now(), delay);
        }

        let code = StatusCode::from_u16(status.code).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        self.response_error(code, status.message.as_bytes(), ApiOperation::Watch)
    }

    /// Periodically lists the records whose holds this process's heartbeats extend. Never returns.
    ///
    /// A renewal has to read its record if the record has not been received for 3/5 of the ttl.
    /// Listing every 2/5 of the ttl avoids those reads.
    async fn refresh_holds_loop(&self, watcher: &impl StoreWatcher) {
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
                drop(self.list_and_report(watcher, &query).await);
            }

            sleep(Duration::from_millis(250)).await;
        }
    }
}
