//! Watches that fill a cache and report each change only after the cache reflects it.
//!
//! The streams of kube's `Controller` are not used, for two reasons: they report a listed object
//! before it is in the cache, and they miss objects that were deleted while the watch was
//! interrupted.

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
use pawl_kit::admin::{HealthConcern, Readiness};
use serde::de::DeserializeOwned;
use tokio::time::timeout;

/// A watch that reports no error for this long has recovered, because its backoff delays are always
/// shorter.
const RECOVERY_PERIOD: Duration = Duration::from_mins(1);

/// The label selector that matches every object.
pub(crate) const NO_SELECTOR: &str = "";

/// A stream of batches of objects that were created, changed or deleted. The first batch is the
/// initial list.
pub(crate) type ChangeStream<K> = BoxStream<'static, Vec<Arc<K>>>;

/// Watches the objects that match the label `selector`, and returns their cache and a stream of
/// changes. The cache is updated only while the stream is polled.
///
/// `trim` removes unneeded fields from each object before it is cached. Errors are logged, raised
/// as a concern on `readiness`, and retried with backoff.
pub(crate) fn watch<K>(
    api: Api<K>,
    selector: &str,
    trim: fn(&mut K),
    readiness: &Readiness,
) -> (Store<K>, ChangeStream<K>)
where
    K: Resource<DynamicType = ()> + Clone + Debug + DeserializeOwned + Send + Sync + 'static,
{
    let events = watcher(api, watcher::Config::default().labels(selector))
        .default_backoff()
        .modify(|object| object.meta_mut().managed_fields = None)
        .modify(trim);
    let watch = CachingWatch {
        events: events.boxed(),
        writer: Writer::default(),
        concern: readiness.concern(format!("watch/{}", K::plural(&()))),
    };

    let store = watch.writer.as_reader();
    let changes = stream::unfold(watch, |mut watch| async {
        Some((watch.next_changes().await?, watch))
    });
    (store, changes.boxed())
}

/// The `trim` function for a [`watch`] that caches whole objects.
pub(crate) fn keep_all_fields<K>(_: &mut K) {}

/// Returns whether `object` is no longer in the cache, or was replaced by a new object with the
/// same name.
pub(crate) fn is_deleted<K: Resource<DynamicType = ()> + Clone>(
    store: &Store<K>,
    object: &K,
) -> bool {
    let stored = store.get(&ObjectRef::from_obj(object));
    stored.is_none_or(|stored| stored.meta().uid != object.meta().uid)
}

/// A watch, together with the cache that it fills.
struct CachingWatch<K: Resource<DynamicType = ()> + Clone + 'static> {
    events: BoxStream<'static, watcher::Result<Event<K>>>,
    writer: Writer<K>,
    /// Raised while the watch is failing.
    concern: HealthConcern,
}

impl<K: Resource<DynamicType = ()> + Clone> CachingWatch<K> {
    /// Waits until the cache changes, and returns the affected objects. Returns `None` if the event
    /// stream has ended.
    async fn next_changes(&mut self) -> Option<Vec<Arc<K>>> {
        loop {
            match timeout(RECOVERY_PERIOD, self.events.next()).await {
                Ok(Some(Ok(event))) => {
                    if let Some(changed) = self.apply_event(event) {
                        self.concern.clear();
                        return Some(changed);
                    }
                }
                Ok(Some(Err(error))) => {
                    self.concern.raise(error.to_string());
                    tracing::warn!(%error, "failed to watch {}, will retry", K::plural(&()));
                }
                Ok(None) => return None,
                // A watch that has recovered may have no events to deliver, so the absence of
                // errors also clears the concern.
                Err(_) => self.concern.clear(),
            }
        }
    }

    /// Applies an event to the cache, and returns the objects that it affected. Returns `None`
    /// while a list is still in progress, because the cache is replaced only when the list is
    /// complete.
    fn apply_event(&mut self, event: Event<K>) -> Option<Vec<Arc<K>>> {
        let store = self.writer.as_reader();
        let before = matches!(event, Event::InitDone).then(|| store.state());
        self.writer.apply_watcher_event(&event);

        if let Event::Apply(object) | Event::Delete(object) = event {
            return Some(vec![Arc::new(object)]);
        }

        // `before` is set only if a list has completed. In that case, report the objects that
        // disappeared since the previous list, followed by all current objects.
        let deleted = before?.into_iter().filter(|old| is_deleted(&store, old));
        Some(deleted.chain(store.state()).collect())
    }
}

#[cfg(test)]
mod tests;
