//! Leaves a server that is in a *smart shutdown*.
//!
//! Such a server refuses new connections, and serves the open ones until their clients close them.
//! CloudNativePG stops an isolated primary that way while it promotes a standby. So a sidecar that
//! stayed would renew its holds for longer than the new primary pauses (invariant: Mutual
//! exclusion).
//!
//! The refusal has SQLSTATE 57P03, which also means that a server is starting up. Behind a Service,
//! that can be another server. So the first refusal only starts a series of further dials.

use std::{sync::Arc, time::Duration};

use futures::{FutureExt as _, future::join_all};
use tokio::time::{Instant, sleep, timeout};

use super::{
    connect::connect, connection::Connection, connections::Connections, context::BackendContext,
    dialer::dial_timeout,
};

/// How long a host must refuse every dial. The health check takes up to 30 s to make the first one,
/// and both times together must stay below the 45 s of the SQL function `lost_until`.
const REFUSAL_PERIOD: Duration = Duration::from_secs(10);
/// The time between two dials during that period.
const DIAL_INTERVAL: Duration = Duration::from_secs(1);

/// Closes the connections to each host that keeps refusing new ones. Never returns. Cancel safe.
pub(super) async fn watch(context: &BackendContext, connections: &Connections) {
    let hosts = context.refused_dials.iter().enumerate();
    let watchers = hosts.map(|(server, refused_dial)| async move {
        loop {
            refused_dial.notified().await;
            close_if_refusal_lasts(context, connections, server).await;

            // The refusals in the meantime may be older than the connections that are open now.
            refused_dial.notified().now_or_never();
        }
    });
    join_all(watchers).await;
}

/// Dials the host that has just refused a dial, for as long as connections from before that are
/// open. A fast shutdown or a crash has closed those, and so causes no dials.
async fn close_if_refusal_lasts(
    context: &BackendContext,
    connections: &Connections,
    server: usize,
) {
    let refused_at = Instant::now();
    let older_connections = || -> Vec<Arc<Connection>> {
        let open = connections.in_use().into_iter().chain(connections.silent());
        let refused_for = refused_at.elapsed();
        open.filter(|it| it.server == server && it.age() >= refused_for)
            .collect()
    };

    while refused_at.elapsed() < REFUSAL_PERIOD {
        sleep(DIAL_INTERVAL).await;
        if older_connections().is_empty() || !is_dial_refused(context, server).await {
            return;
        }
    }

    tracing::warn!(
        server = %context.config.endpoint.servers()[server],
        "closing the connections to postgres, because it is shutting down and may be replaced"
    );
    for connection in older_connections() {
        connection.discard();
    }
}

async fn is_dial_refused(context: &BackendContext, server: usize) -> bool {
    let dialed = timeout(dial_timeout(context), connect(context, server)).await;
    matches!(dialed, Ok(Err(error)) if error.is_starting_or_stopping())
}
