//! Watches that fill a cache, and report each change after the cache has it.
//!
//! The streams of kube's `Controller` report a listed object before the cache has it, and do not report objects that were
//! deleted while the watch was interrupted.

use std::{fmt::Debug, sync::Arc, time::Duration};

use futures::{
    StreamExt as _,
    stream::{self, BoxStream},
};
use kube::{
    Api, Resource,
    runtime::{
        WatchStreamExt as _,
        reflector::{ObjectRef, Store, store::Writer},
        watcher::{self, Event, watcher},
    },
};
use pawl_kit::admin::{Concern, Readiness};
use serde::de::DeserializeOwned;
use tokio::time::timeout;

/// A watch without an error for this time has recovered, because its backoff pauses for less.
const RECOVERED_AFTER: Duration = Duration::from_mins(1);

/// Objects that were created, changed or deleted. The first item is the first list.
pub(crate) type Changes<K> = BoxStream<'static, Vec<Arc<K>>>;

/// Watches the objects that the label `selector` selects, while the changes are polled. `trim` removes what is not needed.
/// Errors are logged, reported as a concern and retried with backoff.
pub(crate) fn watch<K>(
    api: Api<K>,
    selector: &str,
    trim: fn(&mut K),
    readiness: &Readiness,
) -> (Store<K>, Changes<K>)
where
    K: Resource<DynamicType = ()> + Clone + Debug + DeserializeOwned + Send + Sync + 'static,
{
    let events = watcher(api, watcher::Config::default().labels(selector))
        .default_backoff()
        .modify(|object| object.meta_mut().managed_fields = None)
        .modify(trim);
    let watch = Watch {
        events: events.boxed(),
        writer: Writer::default(),
        concern: readiness.concern(format!("watch/{}", K::plural(&()))),
    };
    let store = watch.writer.as_reader();
    let changes = stream::unfold(watch, |mut watch| async {
        Some((watch.next().await?, watch))
    });
    (store, changes.boxed())
}

/// Whether the cache lacks the object, or has a new one of the same name.
pub(crate) fn is_deleted<K: Resource<DynamicType = ()> + Clone>(
    store: &Store<K>,
    object: &K,
) -> bool {
    let stored = store.get(&ObjectRef::from_obj(object));
    stored.is_none_or(|stored| stored.meta().uid != object.meta().uid)
}

struct Watch<K: Resource<DynamicType = ()> + Clone + 'static> {
    events: BoxStream<'static, watcher::Result<Event<K>>>,
    writer: Writer<K>,
    concern: Concern,
}

impl<K: Resource<DynamicType = ()> + Clone> Watch<K> {
    async fn next(&mut self) -> Option<Vec<Arc<K>>> {
        loop {
            match timeout(RECOVERED_AFTER, self.events.next()).await {
                Ok(Some(Ok(event))) => {
                    if let Some(changed) = self.store(event) {
                        self.concern.clear();
                        return Some(changed);
                    }
                }
                Ok(Some(Err(error))) => {
                    self.concern.raise(error.to_string());
                    tracing::warn!(%error, "the watch of {} failed, will retry", K::plural(&()));
                }
                Ok(None) => return None,
                // A watch that has resumed may have no event to deliver.
                Err(_) => self.concern.clear(),
            }
        }
    }

    /// Stores an event, and returns the objects that it has changed in the cache.
    fn store(&mut self, event: Event<K>) -> Option<Vec<Arc<K>>> {
        let store = self.writer.as_reader();
        let before = matches!(event, Event::InitDone).then(|| store.state());
        self.writer.apply_watcher_event(&event);
        if let Event::Apply(object) | Event::Delete(object) = event {
            return Some(vec![Arc::new(object)]);
        }
        let deleted = before?.into_iter().filter(|old| is_deleted(&store, old));
        Some(deleted.chain(store.state()).collect())
    }
}

#[cfg(test)]
mod tests;
