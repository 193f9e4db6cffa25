//! The background task that opens a connection, revives a silent one, or backs off.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use pawl_kit::secrets::Fingerprint;
use pawl_lock::{
    BackendError,
    backend::{CallOutcome, ErrorCategory},
};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tracing::debug;

use super::{ConnectionLabel, ConnectionState, Dialer, ManagerInner, OpenConnection};
use crate::connection::backoff;

/// How many configuration errors are retried with the short backoff, if the server has accepted a
/// connection before.
const MAX_QUICK_RETRIES: u32 = 6;
/// A dial that fails after this long counts as having timed out.
const SLOW_DIAL: Duration = Duration::from_secs(1);

impl<D: Dialer> ManagerInner<D> {
    /// Opens a connection after `delay`, or revives the silent one if that responds first. Then
    /// monitors the connection for as long as it is in use.
    pub(super) async fn connect(self: Arc<Self>, delay: Duration) {
        let connection = tokio::select! {
            biased;
            opened = Arc::clone(&self).open_or_back_off(delay) => opened,
            Some(revived) = self.revive_slow_connection() => Some(revived),
        };

        if let Some(connection) = connection {
            self.activate(connection).await;
        }
    }

    /// Opens a connection after `delay`. If that fails, returns `None` at the end of the backoff.
    async fn open_or_back_off(
        self: Arc<Self>,
        delay: Duration,
    ) -> Option<OpenConnection<D::Connection>> {
        if !delay.is_zero() {
            sleep(delay).await;
        }

        let fingerprint = self.dialer.secrets_fingerprint();
        match self.try_members().await {
            Ok(connection) => Some(connection),
            Err(error) => {
                self.back_off(error, fingerprint).await;
                None
            }
        }
    }

    /// Probes the connection that went silent, if there is one, and returns it if it responds.
    async fn revive_slow_connection(&self) -> Option<OpenConnection<D::Connection>> {
        // One that was discarded since must not stay open for as long as the dials fail.
        self.slow_connection.lock().take_if(|slow| !slow.is_slow());

        let slow = self.slow_connection.lock().clone()?;
        let has_responded = D::probe(&slow).await;

        // The response to an earlier call may have shown that the connection is unusable.
        (has_responded && slow.is_slow()).then(|| slow.revive())
    }

    /// Publishes a connection to callers, and monitors it until it goes silent or is dropped.
    async fn activate(&self, connection: OpenConnection<D::Connection>) {
        let connection = Arc::new(connection);
        self.slow_connection.lock().take();
        self.has_connected.store(true, Ordering::Relaxed);
        self.failures.store(0, Ordering::Relaxed);

        let weak = Arc::downgrade(&connection);
        self.state
            .send_replace(ConnectionState::Connected(connection));
        OpenConnection::monitor_silence(weak, &self.response_timeout).await;
    }

    /// Dials each member at most once, and returns the first connection or the last error.
    async fn try_members(&self) -> Result<OpenConnection<D::Connection>, BackendError> {
        let member_count = self.dialer.member_count();
        let mut last_error = BackendError::not_applied(
            ErrorCategory::Config,
            "the policy does not specify a server",
        );
        let mut were_all_slow = true;

        for _ in 0..member_count {
            let member = self.dial_count.fetch_add(1, Ordering::Relaxed) % member_count;
            let label = ConnectionLabel::next(D::SERVER);
            let closed = CancellationToken::new();

            let start = Instant::now();
            let result = self.dialer.dial(member, &closed).await;
            were_all_slow &= start.elapsed() >= SLOW_DIAL;

            match result {
                Ok(connection) => {
                    debug!(connection = %label, member, "opened a connection");
                    self.response_timeout.reset_timed_out_attempts();
                    return Ok(OpenConnection::new(connection, label, &closed));
                }
                Err(error) => {
                    debug!(connection = %label, member, %error, "failed to open a connection");
                    last_error = error;
                }
            }
        }

        if were_all_slow {
            self.response_timeout.record_timed_out_attempt();
        } else {
            self.response_timeout.reset_timed_out_attempts();
        }
        Err(last_error)
    }

    /// Enters the backoff after a failed attempt that used the secret files with this
    /// `fingerprint`. The state changes immediately; the returned future waits for the backoff to
    /// end.
    pub(super) fn back_off(
        self: Arc<Self>,
        error: BackendError,
        fingerprint: Option<Fingerprint>,
    ) -> impl Future<Output = ()> {
        let failures = self.failures.fetch_add(1, Ordering::Relaxed);
        if failures == 0 {
            // Log once per outage. Later failures appear in the metrics.
            tracing::warn!(category = error.category().as_str(), "{error}");
        }

        // A server that has accepted the configuration before may be refusing it only briefly, for
        // example during a failover.
        let may_be_transient =
            self.has_connected.load(Ordering::Relaxed) && failures < MAX_QUICK_RETRIES;
        let is_config_error = backoff::is_config_error(error.category());
        let delay = if is_config_error && !may_be_transient {
            backoff::delay_after_failure(failures, error.category())
        } else {
            // Cap the delay, so that holds with a short ttl survive a failover.
            backoff::delay_after_failure(failures, ErrorCategory::Connection)
                .min(self.response_timeout.current(Instant::now()))
        };

        let error = error.with_outcome(CallOutcome::NotApplied);
        self.state.send_replace(ConnectionState::BackingOff {
            until: Instant::now() + delay,
            error,
            fingerprint,
        });

        async move {
            tokio::select! {
                () = sleep(delay) => {}
                () = backoff::wait_for_new_secrets(|| self.dialer.secrets_fingerprint(), fingerprint), if is_config_error => {}
            }
            self.state.send_replace(ConnectionState::Disconnected);
        }
    }
}
