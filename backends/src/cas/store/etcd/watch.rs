//! Watches the records that are in use.
//!
//! Each record has its own watch, so that its changes reach only the sidecars that use it. All
//! watches share one gRPC stream.

use std::collections::HashMap;

use futures::{
    StreamExt as _,
    stream::{self, FuturesUnordered},
};
use pawl_lock::BackendError;
use tokio::sync::mpsc;
use tonic::Streaming;

use super::{
    EtcdStore,
    connection::Link,
    errors, name,
    proto::{WatchCancel, WatchCreate, WatchRequest, WatchResponse},
    session::Session,
};
use crate::cas::{
    store::{RecordName, Store as _, WatchCommand, Watcher},
    watches,
};

const WATCH: &str = "/etcdserverpb.Watch/Watch";

/// The maximum number of concurrent reads of watched records. After a reconnect, every record in
/// use has to be read.
const MAX_READS: usize = 100;

/// The watches on one gRPC stream.
struct Watches {
    requests: mpsc::UnboundedSender<WatchRequest>,
    /// The id of the most recently created watch. Ids start at 1.
    last: i64,
    /// The id of each record's watch. Watch 1 is on the scope's base key, and is not listed here.
    ids: HashMap<RecordName, i64>,
}

impl Watches {
    /// Starts watching `key` from `start_revision`. `name` is `None` for the scope's base key.
    fn begin(&mut self, name: Option<RecordName>, key: Vec<u8>, start_revision: i64) {
        self.last += 1;
        let create = WatchCreate {
            key,
            start_revision,
            watch_id: self.last,
            ..WatchCreate::default()
        };

        self.send(Some(create), None);
        self.ids.extend(name.map(|name| (name, self.last)));
    }

    /// Returns whether the watch with this id has been started and not cancelled by this process.
    fn is_wanted(&self, watch_id: i64) -> bool {
        watch_id == 1 || self.ids.values().any(|id| *id == watch_id)
    }

    fn end(&mut self, name: &RecordName) {
        if let Some(watch_id) = self.ids.remove(name) {
            self.send(None, Some(WatchCancel { watch_id }));
        }
    }

    fn send(&self, create: Option<WatchCreate>, cancel: Option<WatchCancel>) {
        // If the stream has closed, the code that reads its responses reports that.
        let _ = self.requests.send(WatchRequest { create, cancel });
    }
}

impl EtcdStore {
    /// Reports changes to `watcher`, and reopens the stream after a backoff whenever it closes.
    /// Never returns.
    pub(super) async fn keep_watching(&self, watcher: &impl Watcher) {
        let mut failures = 0_u32;
        loop {
            let watch = async {
                let session = self.session().await?;
                self.watch_on(&session, watcher, &mut failures).await
            };
            let result = watch.await;
            watches::pause(&mut failures, result).await;
        }
    }

    /// Runs the watches on the session's connection, until the connection closes or any watch
    /// fails.
    async fn watch_on(
        &self,
        session: &Session,
        watcher: &impl Watcher,
        failures: &mut u32,
    ) -> Result<(), BackendError> {
        let connection = &session.link;
        let (requests, mut receiver) = mpsc::unbounded_channel();
        let mut watches = Watches {
            requests,
            last: 0,
            ids: HashMap::new(),
        };

        // The server does not accept the stream until it receives the first watch request, so start
        // one on the base key.
        watches.begin(None, self.base.lock().key(), 0);
        let requests = stream::poll_fn(move |context| receiver.poll_recv(context));
        let token = connection.token();
        let mut responses = tokio::select! {
            responses = connection.stream(WATCH, requests) => {
                responses.map_err(|status| errors::of_call(&connection.name(), &status))?
            }
            () = connection.discarded() => return Err(errors::silent(&connection.name())),
        };

        watcher.forget();
        let mut reads = FuturesUnordered::new();

        loop {
            tokio::select! {
                response = next(connection, &mut responses) => {
                    let Some(response) = response? else {
                        return Ok(());
                    };
                    *failures = 0;

                    if response.canceled && watches.is_wanted(response.watch_id) {
                        // A watch that is cancelled on creation may mean that the server rejected
                        // the stream's auth token.
                        if response.created {
                            // A pending read may hold the login lock. It would not be polled during
                            // the login below, so drop all reads first.
                            reads.clear();
                            self.connections.log_in_again(connection, token).await?;
                        }
                        let message = format!("etcd ended the watch: {}", response.cancel_reason);
                        return Err(errors::not_understood(&message));
                    }

                    self.report(session, watcher, response);
                }
                command = watcher.next_watch(), if reads.len() < MAX_READS => match command {
                    WatchCommand::Begin(name, version) => {
                        let known_revision = version.and_then(|version| session.revision(&version));
                        let revision = known_revision.unwrap_or_else(|| self.trust.revision());
                        let key = name::stored(&self.config.scope, &name);
                        watches.begin(Some(name.clone()), key, revision + 1);

                        // Without a version from this session, the watcher also needs the current
                        // value.
                        if known_revision.is_none() {
                            reads.push(async move {
                                let stored = self.read(&name).await?;
                                watcher.changed(&name, stored, self.wall_clock_ms());
                                Ok::<_, BackendError>(())
                            });
                        }
                    }
                    WatchCommand::End(name) => watches.end(&name),
                },
                Some(result) = reads.next() => result?,
            }
        }
    }

    fn report(&self, session: &Session, watcher: &impl Watcher, response: WatchResponse) {
        for event in response.events {
            let is_deletion = event.kind == 1;
            let Some(kv) = event.kv else {
                continue;
            };
            if let Some(name) = name::parse(&self.config.scope, &kv.key) {
                let stored = (!is_deletion).then(|| session.stored(kv));
                watcher.changed(&name, stored, self.wall_clock_ms());
            }
        }
    }
}

/// Waits for the next response. Returns `None` when the stream ends or the connection is discarded.
/// Cancel safe.
async fn next(
    connection: &Link,
    responses: &mut Streaming<WatchResponse>,
) -> Result<Option<WatchResponse>, BackendError> {
    let response = tokio::select! {
        response = responses.message() => {
            response.map_err(|status| errors::of_call(&connection.name(), &status))?
        }
        () = connection.discarded() => None,
    };

    if response.is_some() {
        connection.heard();
    }
    Ok(response)
}
