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

/// The upper bound on the response timeout. It exceeds both [`MAX_LOCK_WAIT`] and the duration of a
/// slow commit.
const MAX_PATIENCE: Duration = Duration::from_secs(5);
/// The upper bound on [`BackendContext::lock_timeout`].
const MAX_LOCK_WAIT: Duration = Duration::from_secs(2);

/// The configuration and state that all connections of a backend share.
pub(super) struct Common {
    pub(super) config: PostgresConfig,
    /// The `LISTEN` channel of this sidecar.
    pub(super) channel: String,
    pub(super) events: Arc<EventSink>,
    pub(super) patience: Arc<ResponseTimeout>,
    /// The policy's maximum ttl, in milliseconds.
    max_ttl: AtomicU32,
    pub(super) history: History,
    /// Whether this process has used the schema.
    pub(super) has_schema: AtomicBool,
    /// When the tables that this process last used were created, in microseconds since the Unix
    /// epoch. If the server reports a different time, they were dropped and recreated.
    pub(super) made_us: Mutex<Option<i64>>,
    /// The number of sessions opened so far, from which session ids are assigned.
    pub(super) sessions: AtomicU64,
    pub(super) held: OwnHolds,
    /// The attempts whose acquire was sent twice, each with the instant until which the delayed
    /// copy may still be granted.
    ///
    /// If that copy arrived after a normal release, it would lock the key with nobody to release
    /// it. These holds are therefore abandoned instead, which leaves a tombstone.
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

    /// Applies the policy's default and maximum ttl. Returns whether the maximum has increased.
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

    /// Returns the policy's ttl, or the shortest ttl in use if that is shorter.
    pub(super) fn shortest_ttl(&self) -> Duration {
        self.patience.shortest_ttl(tokio::time::Instant::now())
    }

    /// Returns how long a call may wait for a locked row. This is only a sixteenth of the shortest
    /// ttl, because the call also blocks those behind it on the same connection.
    pub(super) fn lock_wait(&self) -> Duration {
        (self.shortest_ttl() / 16).min(MAX_LOCK_WAIT)
    }

    /// Converts an error into a [`BackendError`] whose message names the server.
    pub(super) fn fail(&self, error: Failure) -> BackendError {
        error.into_error(&self.config.endpoint.to_string())
    }
}
