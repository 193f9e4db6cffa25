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
use pawl_lock::{BackendError, HoldId, Instant, Ttl, name::percent};
use tokio::sync::watch;

use super::{
    config::PostgresConfig, errors::PostgresError, own_holds::OwnHolds, shutdown::FailedDials,
    timelines::KnownTimelines,
};
use crate::{
    connection::response_timeout::ResponseTimeout, independent_servers::IndependentServerDetector,
    sink::EventSink,
};

/// The upper bound on the response timeout. It exceeds both [`MAX_LOCK_TIMEOUT`] and the duration
/// of a slow commit.
const MAX_RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// The upper bound on [`BackendContext::lock_timeout`].
const MAX_LOCK_TIMEOUT: Duration = Duration::from_secs(2);

/// The configuration and state that all connections of a backend share.
pub(super) struct BackendContext {
    pub(super) config: PostgresConfig,
    pub(super) events: Arc<EventSink>,
    pub(super) response_timeout: Arc<ResponseTimeout>,
    /// The value of the setting `pawl.host`.
    encoded_host: String,
    /// The policy's maximum ttl, in milliseconds.
    max_ttl_ms: AtomicU32,
    /// The longest ttl that the epoch has recorded, as a sidecar without full access last read it.
    pub(super) covered_ttl: Mutex<Option<Duration>>,
    pub(super) timelines: KnownTimelines,
    pub(super) independent_servers: IndependentServerDetector,
    /// One for each server in the URL.
    pub(super) failed_dials: Vec<FailedDials>,
    /// Whether this process has used the schema.
    pub(super) has_used_schema: AtomicBool,
    /// When the tables that this process last used were created, in microseconds since the Unix
    /// epoch. If the server reports a different time, they were dropped and recreated.
    pub(super) schema_created_us: Mutex<Option<i64>>,
    /// The number of sessions opened so far, from which session ids are assigned.
    pub(super) session_count: AtomicU64,
    pub(super) own_holds: OwnHolds,
    /// Whether renewals could queue behind durable commits on the main connection. Once set, this
    /// stays set until the backend is disconnected.
    pub(super) needs_renewal_connection: watch::Sender<bool>,
    /// The attempts whose acquire was sent twice, each with the instant until which the delayed
    /// copy may still be granted.
    ///
    /// If that copy arrived after a normal release, it would lock the key with nobody to release
    /// it. These holds are therefore abandoned instead, which leaves a tombstone.
    pub(super) duplicate_acquires: Mutex<HashMap<HoldId, Instant>>,
}

impl BackendContext {
    pub(super) fn new(config: PostgresConfig) -> Self {
        let servers = config.endpoint.servers();
        let host = config.participant.host.as_ref();
        let context = Self {
            events: Arc::default(),
            response_timeout: Arc::new(ResponseTimeout::with_max(MAX_RESPONSE_TIMEOUT)),
            encoded_host: host
                .map_or_default(|host| percent::encode_word(host.as_str()).into_owned()),
            max_ttl_ms: AtomicU32::new(0),
            covered_ttl: Mutex::default(),
            timelines: KnownTimelines::default(),
            independent_servers: IndependentServerDetector::new(config.endpoint.to_string()),
            failed_dials: servers.iter().map(|_| FailedDials::default()).collect(),
            has_used_schema: AtomicBool::new(false),
            schema_created_us: Mutex::default(),
            session_count: AtomicU64::new(0),
            own_holds: OwnHolds::default(),
            needs_renewal_connection: watch::Sender::new(false),
            duplicate_acquires: Mutex::default(),
            config,
        };

        context.set_ttls(context.config.ttl, context.config.max_ttl);
        context
    }

    /// Returns the value of the setting `pawl.host`, which has no character that SQL must escape.
    pub(super) fn encoded_host(&self) -> &str {
        &self.encoded_host
    }

    /// Applies the policy's default and maximum ttl. Returns whether the maximum has increased.
    pub(super) fn set_ttls(&self, ttl: Ttl, max_ttl: Ttl) -> bool {
        self.response_timeout.set_policy_ttl(ttl.as_duration());
        self.max_ttl_ms.swap(max_ttl.as_millis(), Ordering::Relaxed) < max_ttl.as_millis()
    }

    /// Returns the ttl that a recovery pause must cover for this policy. Without full access, the
    /// policy is not that of the sidecars, so only what the server has recorded counts.
    pub(super) fn max_ttl_ms(&self) -> i64 {
        if !self.config.participant.has_full_access() {
            return 0;
        }
        self.max_ttl_ms.load(Ordering::Relaxed).into()
    }

    pub(super) fn now(&self) -> Instant {
        self.config.clock.now()
    }

    /// Returns the policy's ttl, or the shortest ttl in use if that is shorter.
    pub(super) fn shortest_ttl(&self) -> Duration {
        self.response_timeout
            .shortest_ttl(tokio::time::Instant::now())
    }

    /// Returns how long a call may wait for a locked row. This is at most a sixteenth of the
    /// shortest ttl, because the call also blocks those behind it on the same connection. The SQL
    /// function `is_standby_stalled` derives its limit from this.
    pub(super) fn lock_timeout(&self) -> Duration {
        (self.shortest_ttl() / 16).min(MAX_LOCK_TIMEOUT)
    }

    /// Converts an error into a [`BackendError`] whose message names the server.
    pub(super) fn backend_error(&self, error: PostgresError) -> BackendError {
        error.into_backend_error(&self.config.endpoint.to_string())
    }
}
