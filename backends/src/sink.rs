//! Delivers a backend's events to its subscriber.

use std::{ops::RangeInclusive, sync::Arc};

use parking_lot::Mutex;
use pawl_lock::backend::{BackendEvent, EventHandler};

/// Forwards events to the handler that was passed to [`pawl_lock::Backend::run`].
///
/// Events are dropped while there is no subscriber. The exception is `SessionLost`, which is kept
/// for the next subscriber because leases depend on it.
#[derive(Default)]
pub(crate) struct EventSink(Mutex<SinkState>);

#[derive(Default)]
struct SinkState {
    handler: Option<Arc<dyn EventHandler>>,
    /// The sessions that were lost while there was no subscriber.
    unreported_sessions: Option<RangeInclusive<u64>>,
}

/// Keeps a handler subscribed to an [`EventSink`]. Dropping it unsubscribes the handler.
pub(crate) struct EventSubscription(Arc<EventSink>);

impl EventSink {
    pub(crate) fn send(&self, event: BackendEvent) {
        let mut state = self.0.lock();
        match (&state.handler, event) {
            (Some(handler), event) => {
                // Unlock before the handler runs, because it may call back into the backend.
                let handler = handler.clone();
                drop(state);
                handler.notify(event);
            }
            (None, BackendEvent::SessionLost { session }) => {
                let unreported = state.unreported_sessions.as_ref();
                let first = unreported.map_or(session, |lost| *lost.start());
                state.unreported_sessions = Some(first..=session);
            }
            (None, _) => {}
        }
    }
}

impl EventSubscription {
    /// Subscribes `handler`, and first delivers the lost sessions that have not been reported yet.
    pub(crate) fn new(sink: Arc<EventSink>, handler: Arc<dyn EventHandler>) -> Self {
        let unreported = {
            let mut state = sink.0.lock();
            state.handler = Some(Arc::clone(&handler));
            state.unreported_sessions.take()
        };

        for session in unreported.into_iter().flatten() {
            handler.notify(BackendEvent::SessionLost { session });
        }

        Self(sink)
    }
}

impl Drop for EventSubscription {
    fn drop(&mut self) {
        self.0.0.lock().handler = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Default)]
    struct EventRecorder(Mutex<Vec<BackendEvent>>);

    impl EventHandler for EventRecorder {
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

        let recorder = Arc::new(EventRecorder::default());
        let subscription = EventSubscription::new(Arc::clone(&sink), recorder.clone());
        sink.send(BackendEvent::SessionLost { session: 5 });

        drop(subscription);
        sink.send(BackendEvent::Resync);

        let lost = |session| BackendEvent::SessionLost { session };
        assert_eq!(*recorder.0.lock(), [lost(3), lost(4), lost(5)]);
    }
}
