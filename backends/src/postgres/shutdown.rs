//! Leaves a server that is in a *smart shutdown*.
//!
//! Such a server refuses new connections, and serves the open ones until their clients close them.
//! CloudNativePG stops an isolated primary that way while it promotes a standby. So a sidecar that
//! stayed would renew its holds for longer than the new primary pauses (invariant: Mutual
//! exclusion).
//!
//! The refusal has SQLSTATE 57P03, which also means that a server is starting up. Behind a Service,
//! that can be another server. So the first refusal only starts a series of further dials. So does
//! a failed look-up, because an isolated node rarely reaches DNS.

use std::{sync::Arc, time::Duration};

use futures::{FutureExt as _, future::join_all};
use tokio::{
    sync::Notify,
    time::{Instant, sleep, timeout},
};

use super::{
    connect::connect_to_peer, connection::Connection, connections::Connections,
    context::BackendContext, dialer::dial_timeout, errors::PostgresError,
};

/// How long a series of dials lasts. The health check takes up to 35 s to start it, and both times
/// together must not exceed the 45 s of the SQL function `lost_until`.
const REFUSAL_PERIOD: Duration = Duration::from_secs(10);
/// The time between two dials during that period.
const DIAL_INTERVAL: Duration = Duration::from_secs(1);

/// Starts the series of dials for one host.
#[derive(Default)]
pub(super) struct FailedDials(Notify);

impl FailedDials {
    pub(super) fn record(&self, error: &PostgresError) {
        if error.is_starting_or_stopping() || matches!(error, PostgresError::Lookup(_)) {
            self.0.notify_one();
        }
    }
}

/// Closes the connections to each host that keeps refusing new ones. Never returns. Cancel safe.
pub(super) async fn watch(context: &BackendContext, connections: &Connections) {
    let hosts = context.failed_dials.iter().enumerate();
    let watchers = hosts.map(|(server, FailedDials(failed))| async move {
        loop {
            failed.notified().await;
            close_if_refusal_lasts(context, connections, server).await;

            // The failures in the meantime may be older than the connections that are open now.
            failed.notified().now_or_never();
        }
    });
    join_all(watchers).await;
}

/// Dials the address of a host's connections from before the failed dial, and closes them if it
/// only refuses. A fast shutdown or a crash has closed them already, and so causes no dials.
async fn close_if_refusal_lasts(
    context: &BackendContext,
    connections: &Connections,
    server: usize,
) {
    let failed_at = Instant::now();
    let older_connections = || -> Vec<Arc<Connection>> {
        let open = connections.in_use().into_iter().chain(connections.silent());
        let failed_for = failed_at.elapsed();
        open.filter(|it| it.server == server && it.age() >= failed_for)
            .collect()
    };

    let mut was_refused = false;
    let dial_until_accepted = async {
        loop {
            sleep(DIAL_INTERVAL).await;
            let Some(peer) = older_connections().first().map(|it| it.peer) else {
                return;
            };

            let dial = connect_to_peer(context, server, peer);
            match timeout(dial_timeout(context), dial).await {
                Ok(Err(error)) if error.is_starting_or_stopping() => was_refused = true,
                // Without a response, a dial shows nothing.
                Ok(Err(error)) if error.sql_state().is_none() => {}
                Err(_) => {}
                Ok(_) => return,
            }
        }
    };
    if timeout(REFUSAL_PERIOD, dial_until_accepted).await.is_ok() || !was_refused {
        return;
    }

    tracing::warn!(
        server = %context.config.endpoint.servers()[server],
        "closing the connections to postgres, because it is shutting down and may be replaced"
    );
    for connection in older_connections() {
        connection.discard();
    }
}
