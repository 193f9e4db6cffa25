//! Visits a `url`, to detect [independent servers](crate::independent_servers) behind it.
//!
//! A server's id is a nonce in its data. Each visit swaps it for a new one, in a key of this
//! sidecar. Unlike `run_id`, that needs no `INFO`, and is the same through every proxy. It follows
//! the data through a failover and a fail-back. Servers that started from the same data differ
//! after one visit, and a server that cannot grant, such as a replica, refuses the write.
//!
//! The open connections then read the new nonce. One that finds another leads to a server that has
//! left the address, such as a former primary, so the backend reconnects. The next visit uses that
//! main connection. Otherwise a round-robin balancer could send every visit to one server, and
//! every reconnect to the other.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;
use pawl_lock::{BackendError, backend::Finding};
use redis::Cmd;
use tokio::time::{Instant, timeout_at};

use super::{
    RedisBackend,
    connection::{RedisEndpoint, ServerAddress, ServerKind},
};
use crate::{
    Scope,
    independent_servers::{IndependentServerDetector, MEMORY, Visit},
};

/// Up to this age, the main connection serves as a visit's new connection. So a visit adds no login
/// when all sidecars connect at once, or to the check of an idle one.
const NEW_CONNECTION_AGE: Duration = Duration::from_secs(15);
/// How long a visit may take. The health check must not time out because of it.
const VISIT_TIMEOUT: Duration = Duration::from_secs(3);

/// The state of a backend's visits.
pub(super) struct AddressVisits {
    pub(super) detector: IndependentServerDetector,
    nonce_key: String,
    /// When the next visit is due. `None` for Sentinels and clusters, which name each server.
    due_at: Mutex<Option<Instant>>,
    /// Whether the last visit has made the backend leave its server.
    has_left_server: AtomicBool,
}

impl AddressVisits {
    pub(super) fn new(endpoint: &RedisEndpoint, scope: &Scope, sidecar_id: u64) -> Self {
        let detector = IndependentServerDetector::new(endpoint.name());
        let is_url = endpoint.kind == ServerKind::Standalone
            && !matches!(endpoint.address, ServerAddress::SentinelPrimary(_));

        // The first visit waits too, so that a short `pawl run` leaves no key.
        let now = Instant::now();
        let due_at = is_url.then(|| now + detector.next_visit_delay(now, &mut rand::rng()));

        Self {
            detector,
            nonce_key: format!("pawl:{{{scope}|}}:n:{sidecar_id:016x}"),
            due_at: Mutex::new(due_at),
            has_left_server: AtomicBool::new(false),
        }
    }

    fn is_due(&self) -> bool {
        self.due_at.lock().is_some_and(|at| at <= Instant::now())
    }

    fn schedule_next(&self) {
        let now = Instant::now();
        let delay = self.detector.next_visit_delay(now, &mut rand::rng());
        *self.due_at.lock() = Some(now + delay);
    }
}

impl RedisBackend {
    /// Visits the address if that is due. Returns a finding if it leads to independent servers.
    ///
    /// Without a main connection, the next dial goes where the address leads anyway.
    pub(super) async fn check_address(&self) -> Option<Finding> {
        let visits = &self.visits;
        let may_write = self.config.participant.has_full_access();
        if may_write && visits.is_due() && self.manager.current().is_some() {
            let deadline = Instant::now() + VISIT_TIMEOUT;
            let visit = timeout_at(deadline, self.visit()).await;
            match visit.unwrap_or_else(|_| Err(BackendError::timeout())) {
                Ok(visit) if visits.detector.record(Instant::now(), visit) => self.reconnect(),
                // Among independent servers, a move would only lose leases.
                Ok(_) if visits.detector.is_refusing() => {}
                Ok(visit) => {
                    if timeout_at(deadline, self.uses_another_server(visit)).await == Ok(true) {
                        tracing::info!(
                            server = %self.manager.endpoint().name(),
                            "reconnecting, because the address now leads to another Redis server"
                        );
                        visits.has_left_server.store(true, Ordering::Relaxed);
                        self.reconnect();
                    }
                }
                Err(error) => {
                    tracing::debug!(%error, "a new connection reached no writable server");
                }
            }
            visits.schedule_next();
        }

        visits.detector.finding()
    }

    /// Swaps the nonce on a new connection.
    async fn visit(&self) -> Result<Visit, BackendError> {
        let has_left_server = self.visits.has_left_server.swap(false, Ordering::Relaxed);
        let connection = match self.manager.current() {
            Some(main) if has_left_server || main.age() < NEW_CONNECTION_AGE => main,
            _ => Arc::new(self.manager.endpoint().connect_once().await?),
        };

        let new_id: u64 = rand::random();
        let mut swap = Cmd::new();
        swap.arg("SET").arg(&self.visits.nonce_key).arg(new_id);
        swap.arg("GET").arg("EX").arg(MEMORY.as_secs());

        let old_id = redis::from_redis_value(connection.call(&swap).await?).ok();
        Ok(Visit { old_id, new_id })
    }

    /// Returns whether an open connection leads to another server than the visit has reached. An
    /// error proves nothing.
    async fn uses_another_server(&self, visit: Visit) -> bool {
        let mut read = Cmd::new();
        read.arg("GET").arg(&self.visits.nonce_key);

        for manager in self.managers() {
            if let Some(connection) = manager.current()
                && let Ok(nonce) = connection.call(&read).await
                && redis::from_redis_value::<u64>(nonce).ok() != Some(visit.new_id)
            {
                return true;
            }
        }
        false
    }

    /// Discards all connections, so that the next call goes where the address now leads.
    fn reconnect(&self) {
        for manager in self.managers() {
            if let Some(connection) = manager.current().or_else(|| manager.silent()) {
                connection.discard();
            }
        }
    }
}
