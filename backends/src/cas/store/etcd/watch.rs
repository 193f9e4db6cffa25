//! Receives the changes of the records in use. Each has a watch, and all share one stream, so that the changes of a record reach only
//! the sidecars that it concerns.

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

/// How many reads of watched records are under way at once. After a connection broke, all records in use are read.
const MAX_READS: usize = 100;

/// The watches on one stream.
struct Watches {
    requests: mpsc::UnboundedSender<WatchRequest>,
    last: i64,
    /// The number of each record's watch. The first watch has none.
    ids: HashMap<RecordName, i64>,
}

impl Watches {
    /// Watches a record from a revision on.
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

    fn is_wanted(&self, watch_id: i64) -> bool {
        watch_id == 1 || self.ids.values().any(|id| *id == watch_id)
    }

    fn end(&mut self, name: &RecordName) {
        if let Some(watch_id) = self.ids.remove(name) {
            self.send(None, Some(WatchCancel { watch_id }));
        }
    }

    fn send(&self, create: Option<WatchCreate>, cancel: Option<WatchCancel>) {
        // If the stream has ended, its reader finds out.
        let _ = self.requests.send(WatchRequest { create, cancel });
    }
}

impl EtcdStore {
    /// Does not end.
    pub(super) async fn keep_watching(&self, watcher: &impl Watcher) {
        let mut failures = 0_u32;
        loop {
            let watched = async {
                let session = self.session().await?;
                self.watch_on(&session, watcher, &mut failures).await
            };
            let ended = watched.await;
            watches::pause(&mut failures, ended).await;
        }
    }

    /// Watches on a connection. Ends with it, or with an error of any watch.
    async fn watch_on(
        &self,
        session: &Session,
        watcher: &impl Watcher,
        failures: &mut u32,
    ) -> Result<(), BackendError> {
        let link = &session.link;
        let (requests, mut receiver) = mpsc::unbounded_channel();
        let mut watches = Watches {
            requests,
            last: 0,
            ids: HashMap::new(),
        };
        // The server accepts the stream when the first watch begins.
        watches.begin(None, self.base.lock().key(), 0);
        let requests = stream::poll_fn(move |context| receiver.poll_recv(context));
        let token = link.token();
        let mut changes = tokio::select! {
            changes = link.stream(WATCH, requests) => {
                changes.map_err(|status| errors::of_call(&link.name(), &status))?
            }
            () = link.discarded() => return Err(errors::silent(&link.name())),
        };
        watcher.forget();
        let mut reads = FuturesUnordered::new();
        loop {
            tokio::select! {
                change = next(link, &mut changes) => {
                    let Some(change) = change? else {
                        return Ok(());
                    };
                    *failures = 0;
                    if change.canceled && watches.is_wanted(change.watch_id) {
                        // The server may have refused the login that the stream began with.
                        if change.created {
                            // One of them may be logging in, and is not polled meanwhile.
                            reads.clear();
                            self.connections.log_in_again(link, token).await?;
                        }
                        let message = format!("etcd ended the watch: {}", change.cancel_reason);
                        return Err(errors::not_understood(&message));
                    }
                    self.report(session, watcher, change);
                }
                watch = watcher.next_watch(), if reads.len() < MAX_READS => match watch {
                    WatchCommand::Begin(name, version) => {
                        let known = version.and_then(|version| session.revision(&version));
                        let from = known.unwrap_or_else(|| self.trust.revision());
                        let key = name::stored(&self.config.scope, &name);
                        watches.begin(Some(name.clone()), key, from + 1);
                        if known.is_none() {
                            reads.push(async move {
                                let read = self.read(&name).await?;
                                watcher.changed(&name, read, self.wall_clock_ms());
                                Ok::<_, BackendError>(())
                            });
                        }
                    }
                    WatchCommand::End(name) => watches.end(&name),
                },
                Some(read) = reads.next() => read?,
            }
        }
    }

    fn report(&self, session: &Session, watcher: &impl Watcher, change: WatchResponse) {
        for event in change.events {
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

/// The next change; `None` at the end of the connection. Cancel safe.
async fn next(
    link: &Link,
    changes: &mut Streaming<WatchResponse>,
) -> Result<Option<WatchResponse>, BackendError> {
    let change = tokio::select! {
        change = changes.message() => {
            change.map_err(|status| errors::of_call(&link.name(), &status))?
        }
        () = link.discarded() => None,
    };
    if change.is_some() {
        link.heard();
    }
    Ok(change)
}
