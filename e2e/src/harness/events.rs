//! Recording events and waiting for them.

use std::time::Duration;

use parking_lot::Mutex;
use pawl_lock::{
    Key,
    backend::{BackendEvent, EventHandler},
};
use serde_json::Value;
use tokio::{sync::Notify, time::timeout};

use crate::http::EventStream;

/// Stores the events of one backend, in the order of their arrival.
#[derive(Default)]
pub(super) struct EventRecorder {
    events: Mutex<Vec<BackendEvent>>,
    arrived: Notify,
}

impl EventRecorder {
    pub(super) fn events(&self) -> Vec<BackendEvent> {
        self.events.lock().clone()
    }

    pub(super) fn clear(&self) {
        self.events.lock().clear();
    }

    /// Returns whether a matching event is already stored or arrives in time.
    pub(super) async fn receives(
        &self,
        within: Duration,
        matches: impl Fn(&BackendEvent) -> bool,
    ) -> bool {
        let has_match = || self.events.lock().iter().any(&matches);
        let until_match = async {
            loop {
                // Subscribe before checking, so that no event is missed in between.
                let arrived = self.arrived.notified();
                if has_match() {
                    return;
                }
                arrived.await;
            }
        };

        timeout(within, until_match).await.is_ok() || has_match()
    }
}

impl EventHandler for EventRecorder {
    fn notify(&self, event: BackendEvent) {
        self.events.lock().push(event);
        self.arrived.notify_waiters();
    }
}

/// Returns whether the event wakes a waiter for `key`, either with a hint that the key may be free
/// or with a handover.
pub fn is_wakeup(event: &BackendEvent, key: &Key) -> bool {
    match event {
        BackendEvent::MayBeFree { key: woken } | BackendEvent::Granted { key: woken, .. } => {
            woken == key
        }
        _ => false,
    }
}

/// Reads the event stream of a sidecar process up to the next event called `name`, and returns its
/// data.
///
/// # Panics
/// If the stream ends first, or the event does not arrive in time.
pub async fn next_stream_event(stream: &mut EventStream, name: &str, within: Duration) -> Value {
    let next_match = async {
        while let Some((event, data)) = stream.next().await.expect("the stream is readable") {
            if event == name {
                return serde_json::from_str(&data).expect("event data is JSON");
            }
        }
        panic!("the stream ended before the event {name}");
    };

    timeout(within, next_match)
        .await
        .unwrap_or_else(|_| panic!("the event {name} did not arrive within {within:?}"))
}
