//! The state that all connections of a backend share.

use std::{
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;
use pawl_lock::{BackendError, HoldId, Instant, Ttl};

use super::{config::PostgresConfig, errors::Failure, held::OwnHolds, history::History};
use crate::{connection::response_timeout::ResponseTimeout, sink::EventSink};

/// How long a connection may be silent at most. It is longer than [`MAX_LOCK_WAIT`], and than a slow commit.
const MAX_PATIENCE: Duration = Duration::from_secs(5);
/// The upper bound of [`Common::lock_wait`].
const MAX_LOCK_WAIT: Duration = Duration::from_secs(2);

/// The state that all connections of a backend share.
pub(super) struct Common {
    pub(super) config: PostgresConfig,
    /// The `LISTEN` channel of this sidecar.
    pub(super) channel: String,
    pub(super) events: Arc<EventSink>,
    pub(super) patience: Arc<ResponseTimeout>,
    /// The policy's longest ttl, in milliseconds.
    max_ttl: AtomicU32,
    pub(super) history: History,
    /// Whether this process has used the schema.
    pub(super) has_schema: AtomicBool,
    /// When the tables were created that it used last, in microseconds since 1970.
    pub(super) made_us: Mutex<Option<i64>>,
    /// The number of sessions that were opened.
    pub(super) sessions: AtomicU64,
    pub(super) held: OwnHolds,
    /// The attempts whose call was repeated, and until when the first one may still be granted. After a release it would lock
    /// the key without an owner, so their holds are abandoned instead.
    pub(super) repeated: Mutex<HashMap<HoldId, Instant>>,
}

impl Common {
    pub(super) fn new(config: PostgresConfig) -> Self {
        let common = Self {
            channel: format!("pawl_{:032x}", rand::random::<u128>()),
            events: Arc::default(),
            patience: Arc::new(ResponseTimeout::up_to(MAX_PATIENCE)),
            max_ttl: AtomicU32::new(0),
            history: History::default(),
            has_schema: AtomicBool::new(false),
            made_us: Mutex::default(),
            sessions: AtomicU64::new(0),
            held: OwnHolds::default(),
            repeated: Mutex::default(),
            config,
        };
        common.set_times(common.config.ttl, common.config.max_ttl);
        common
    }

    /// Takes over the times of the policy. Returns whether the longest ttl was raised.
    pub(super) fn set_times(&self, ttl: Ttl, max_ttl: Ttl) -> bool {
        self.patience.set_usual(ttl.as_duration());
        self.max_ttl.swap(max_ttl.as_millis(), Ordering::Relaxed) < max_ttl.as_millis()
    }

    pub(super) fn max_ttl_ms(&self) -> i64 {
        self.max_ttl.load(Ordering::Relaxed).into()
    }

    pub(super) fn now(&self) -> Instant {
        self.config.clock.now()
    }

    /// The policy's ttl, or a shorter one in use.
    pub(super) fn shortest_ttl(&self) -> Duration {
        self.patience.shortest_ttl(tokio::time::Instant::now())
    }

    /// How long a call may wait for a locked row: a sixteenth of the shortest ttl, because the calls behind it on its connection wait too.
    pub(super) fn lock_wait(&self) -> Duration {
        (self.shortest_ttl() / 16).min(MAX_LOCK_WAIT)
    }

    pub(super) fn fail(&self, failure: Failure) -> BackendError {
        failure.into_error(&self.config.endpoint.to_string())
    }
}
