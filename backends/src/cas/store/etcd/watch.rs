//! Watches the records that are in use.
//!
//! Each record has its own watch, so that its changes reach only the sidecars that use it. All
//! watches share one gRPC stream.

use std::collections::HashMap;

use futures::{
    StreamExt as _,
    stream::{self, FuturesUnordered},
};
use pawl_lock::{BackendError, backend::ErrorCategory};
use tokio::sync::mpsc;
use tonic::Streaming;

use super::{
    EtcdStore,
    auth::AuthToken,
    connection::OpenEtcdConnection,
    errors, keys,
    proto::{WatchCancelRequest, WatchCreateRequest, WatchRequest, WatchResponse},
    session::EtcdSession,
};
use crate::cas::{
    store::{RecordName, Store as _, StoreWatcher, WatchCommand},
    watches,
};

const WATCH_METHOD: &str = "/etcdserverpb.Watch/Watch";

/// The maximum number of concurrent reads of watched records. After a reconnect, every record in
/// use has to be read.
const MAX_CONCURRENT_READS: usize = 100;
/// The id of the watch on the scope's base key, which is the first one on each stream.
const BASE_KEY_WATCH_ID: i64 = 1;
/// The start revision that makes a watch begin at the cluster's current revision.
const CURRENT_REVISION: i64 = 0;
/// The kind of an event that reports a deletion.
const DELETE_EVENT: i32 = 1;

/// The watches on one gRPC stream.
struct WatchStream {
    requests: mpsc::UnboundedSender<WatchRequest>,
    /// The id of the most recently created watch. Ids start at 1.
    last_id: i64,
    /// The id of each record's watch. [`BASE_KEY_WATCH_ID`] is not listed here.
    ids: HashMap<RecordName, i64>,
    /// The reverse of `ids`. The server confirms each cancellation, so a search for its id would
    /// make the release of many keys take quadratic time.
    names: HashMap<i64, RecordName>,
}

impl WatchStream {
    /// Starts watching `key` from `start_revision`, in place of any earlier watch on the record.
    /// `name` is `None` for the scope's base key.
    fn start(&mut self, name: Option<RecordName>, key: Vec<u8>, start_revision: i64) {
        self.last_id += 1;
        let create = WatchCreateRequest {
            key,
            start_revision,
            watch_id: self.last_id,
            ..WatchCreateRequest::default()
        };

        self.send(WatchRequest {
            create: Some(create),
            cancel: None,
        });
        if let Some(name) = name {
            self.cancel(&name);
            self.ids.insert(name.clone(), self.last_id);
            self.names.insert(self.last_id, name);
        }
    }

    /// Returns whether the watch with this id has been started and not cancelled by this process.
    fn is_active(&self, watch_id: i64) -> bool {
        watch_id == BASE_KEY_WATCH_ID || self.names.contains_key(&watch_id)
    }

    /// Returns the record that the watch with this id is on, unless this process has cancelled it.
    fn record_of(&self, watch_id: i64) -> Option<RecordName> {
        self.names.get(&watch_id).cloned()
    }

    fn cancel(&mut self, name: &RecordName) {
        if let Some(watch_id) = self.ids.remove(name) {
            self.names.remove(&watch_id);
            self.send(WatchRequest {
                create: None,
                cancel: Some(WatchCancelRequest { watch_id }),
            });
        }
    }

    fn send(&self, request: WatchRequest) {
        // A closed stream is detected and reported where its responses are read.
        let _ = self.requests.send(request);
    }
}

impl EtcdStore {
    /// Reports changes to `watcher`, and reopens the stream after a backoff whenever it closes.
    /// Never returns.
    pub(super) async fn watch_loop(&self, watcher: &impl StoreWatcher) {
        let mut failures = 0_u32;
        loop {
            let watch = async {
                let session = self.session().await?;
                self.watch_session(&session, watcher, &mut failures).await
            };
            let result = watch.await;
            watches::wait_before_restart(&mut failures, result).await;
        }
    }

    /// Runs the watches on the session's connection, until the connection closes or a watch fails
    /// for another reason than a compaction.
    async fn watch_session(
        &self,
        session: &EtcdSession,
        watcher: &impl StoreWatcher,
        failures: &mut u32,
    ) -> Result<(), BackendError> {
        let connection = &session.connection;
        let (requests, mut receiver) = mpsc::unbounded_channel();
        let mut watches = WatchStream {
            requests,
            last_id: 0,
            ids: HashMap::new(),
            names: HashMap::new(),
        };

        // The server does not accept the stream until it receives the first watch request, so start
        // one on the base key.
        watches.start(None, self.scope_state.lock().base_key(), CURRENT_REVISION);
        let requests = stream::poll_fn(move |context| receiver.poll_recv(context));
        let auth_token = self.connections.auth_token();
        let mut responses = tokio::select! {
            responses = connection.streaming(auth_token.clone(), WATCH_METHOD, requests) => {
                responses.map_err(|status| errors::from_status(&connection.address(), &status))?
            }
            () = connection.out_of_use() => {
                return Err(errors::connect_timeout(&connection.address()));
            }
        };

        // The stream has no watches on records yet, so make the watcher request them all again.
        watcher.on_watches_lost();
        let mut reads = FuturesUnordered::new();
        let read_and_report = async |name: RecordName| {
            let stored = self.read(&name).await?;
            watcher.on_change(&name, stored, self.wall_clock_ms());
            Ok::<_, BackendError>(())
        };

        loop {
            tokio::select! {
                response = next_response(connection, &mut responses) => {
                    let Some(response) = response? else {
                        return Ok(());
                    };
                    *failures = 0;

                    // etcd cancels a watch that starts at a compacted revision, or lags behind one.
                    // Restart only that watch, and read the record to make up for the gap.
                    if response.compact_revision > 0 {
                        if let Some(name) = watches.record_of(response.watch_id) {
                            let revision = response
                                .compact_revision
                                .max(self.restore_detector.highest_revision());
                            let key = keys::record_key(&self.config.scope, &name);
                            watches.start(Some(name.clone()), key, revision + 1);
                            reads.push(read_and_report(name));
                        }
                        continue;
                    }

                    // etcd refuses a watch by cancelling it on creation, usually with the id -1.
                    if response.canceled && response.created {
                        // A pending read may hold the session's lock. It would not be polled
                        // during the call below, so drop all reads first.
                        reads.clear();
                        return self.handle_refusal(session, auth_token, &response).await;
                    }
                    if response.canceled && watches.is_active(response.watch_id) {
                        let message = format!("etcd closed the watch: {}", response.cancel_reason);
                        return Err(errors::protocol_error(&message));
                    }

                    self.report_events(session, watcher, response);
                }
                command = watcher.next_command(), if reads.len() < MAX_CONCURRENT_READS => match command {
                    WatchCommand::Start(name, version) => {
                        let known_revision = version.and_then(|version| session.revision(&version));
                        let revision = known_revision.unwrap_or_else(|| self.restore_detector.highest_revision());
                        let key = keys::record_key(&self.config.scope, &name);
                        watches.start(Some(name.clone()), key, revision + 1);

                        // Without a version from this session, the watcher also needs the current
                        // value.
                        if known_revision.is_none() {
                            reads.push(read_and_report(name));
                        }
                    }
                    WatchCommand::Stop(name) => watches.cancel(&name),
                },
                Some(result) = reads.next() => result?,
            }
        }
    }

    /// Succeeds if a new stream will get another auth token than `stream_token`. A stream keeps its
    /// first token, so etcd refuses all further watches on it once that token has ended.
    async fn handle_refusal(
        &self,
        session: &EtcdSession,
        stream_token: Option<AuthToken>,
        refusal: &WatchResponse,
    ) -> Result<(), BackendError> {
        // This logs in only if the token has ended. A login would not cure a missing permission.
        self.read_scope_state(&session.connection).await?;
        if self.connections.auth_token() != stream_token {
            return Ok(());
        }

        let message = format!("etcd refused a watch: {}", refusal.cancel_reason);
        Err(BackendError::not_applied(ErrorCategory::Config, message))
    }

    fn report_events(
        &self,
        session: &EtcdSession,
        watcher: &impl StoreWatcher,
        response: WatchResponse,
    ) {
        for event in response.events {
            let is_deletion = event.kind == DELETE_EVENT;
            let Some(kv) = event.kv else {
                continue;
            };
            if let Some(name) = keys::parse_record_key(&self.config.scope, &kv.key) {
                let stored = (!is_deletion).then(|| session.to_stored_record(kv));
                watcher.on_change(&name, stored, self.wall_clock_ms());
            }
        }
    }
}

/// Waits for the next response. Returns `None` when the stream ends or the connection is out of
/// use. Cancel safe.
async fn next_response(
    connection: &OpenEtcdConnection,
    responses: &mut Streaming<WatchResponse>,
) -> Result<Option<WatchResponse>, BackendError> {
    let response = tokio::select! {
        response = responses.message() => {
            response.map_err(|status| errors::from_status(&connection.address(), &status))?
        }
        () = connection.out_of_use() => None,
    };

    if response.is_some() {
        connection.record_activity();
    }
    Ok(response)
}
