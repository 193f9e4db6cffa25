//! Delivers a backend's events to its subscriber.

use std::{ops::RangeInclusive, sync::Arc};

use parking_lot::Mutex;
use pawl_lock::backend::{BackendEvent, EventHandler};

/// Forwards events to the handler that was passed to [`pawl_lock::Backend::run`].
///
/// Events are dropped while there is no subscriber. The exception is `SessionLost`, which is kept
/// for the next subscriber because leases depend on it.
#[derive(Default)]
pub(crate) struct EventSink(Mutex<Subscriber>);

#[derive(Default)]
struct Subscriber {
    events: Option<Arc<dyn EventHandler>>,
    /// The sessions that were lost while there was no subscriber.
    unreported: Option<RangeInclusive<u64>>,
}

/// Keeps a handler subscribed to an [`EventSink`]. Dropping it unsubscribes the handler.
pub(crate) struct EventSubscription(Arc<EventSink>);

impl EventSink {
    pub(crate) fn send(&self, event: BackendEvent) {
        let mut subscriber = self.0.lock();
        match (&subscriber.events, event) {
            (Some(events), event) => {
                // Unlock before the handler runs, because it may call back into the backend.
                let events = events.clone();
                drop(subscriber);
                events.notify(event);
            }
            (None, BackendEvent::SessionLost { session }) => {
                let unreported = subscriber.unreported.as_ref();
                let first = unreported.map_or(session, |lost| *lost.start());
                subscriber.unreported = Some(first..=session);
            }
            (None, _) => {}
        }
    }
}

impl EventSubscription {
    /// Subscribes `handler`, and first delivers the lost sessions that have not been reported yet.
    pub(crate) fn new(sink: Arc<EventSink>, events: Arc<dyn EventHandler>) -> Self {
        let unreported = {
            let mut subscriber = sink.0.lock();
            subscriber.events = Some(Arc::clone(&events));
            subscriber.unreported.take()
        };

        for session in unreported.into_iter().flatten() {
            events.notify(BackendEvent::SessionLost { session });
        }

        Self(sink)
    }
}

impl Drop for EventSubscription {
    fn drop(&mut self) {
        self.0.0.lock().events = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Default)]
    struct Recorder(Mutex<Vec<BackendEvent>>);

    impl EventHandler for Recorder {
        fn notify(&self, event: BackendEvent) {
            self.0.lock().push(event);
        }
    }

    #[test]
    fn a_lost_session_is_reported_to_a_later_subscriber() {
        let sink = Arc::new(EventSink::default());
        for session in [3, 4] {
            sink.send(BackendEvent::SessionLost { session });
        }
        sink.send(BackendEvent::Resync);

        let recorder = Arc::new(Recorder::default());
        let subscription = EventSubscription::new(Arc::clone(&sink), recorder.clone());
        sink.send(BackendEvent::SessionLost { session: 5 });

        drop(subscription);
        sink.send(BackendEvent::Resync);

        let lost = |session| BackendEvent::SessionLost { session };
        assert_eq!(*recorder.0.lock(), [lost(3), lost(4), lost(5)]);
    }
}
