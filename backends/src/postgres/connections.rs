//! The two connections of a backend.
//!
//! The main one carries all calls for keys. A server process commits one call at a time, so slow
//! durable commits build up a queue on it. Once a backend makes such calls, its renewals therefore
//! get a second connection. That one is optional, and must never be in the way of the main one.

use std::{sync::Arc, time::Duration};

use tokio::time::sleep;

use super::{
    connection::Connection,
    context::BackendContext,
    dialer::{ConnectionRole, PostgresDialer, SessionManager},
    listener::Listener,
};

/// How long the main connection is open before the second one is dialed. After a restart or a
/// failover, all sidecars thus get their first connection before any takes a second.
const HEAD_START: Duration = Duration::from_secs(2);

/// The managers of both connections. Clones share them.
#[derive(Clone)]
pub(super) struct Connections {
    pub(super) main: SessionManager,
    renewals: SessionManager,
}

impl Connections {
    pub(super) fn new(context: &Arc<BackendContext>) -> Self {
        let new_manager = |role| {
            let dialer = PostgresDialer {
                context: Arc::clone(context),
                listener: Arc::new(Listener::new(context.config.clock.clone())),
                role,
            };
            SessionManager::with_dialer(dialer, Arc::clone(&context.response_timeout))
        };

        Self {
            main: new_manager(ConnectionRole::Main),
            renewals: new_manager(ConnectionRole::Renewals),
        }
    }

    /// Returns the connection on which to send a renewal now. That is the main one, unless the
    /// second is open and leads to the same server.
    pub(super) fn for_renewal(&self) -> &SessionManager {
        let Some(second) = self.renewals.current() else {
            return &self.main;
        };

        let has_moved = |main: Arc<Connection>| main.server_started_us != second.server_started_us;
        if self.main.current().is_some_and(has_moved) {
            second.discard();
            return &self.main;
        }
        &self.renewals
    }

    /// Returns the connections that are in use, starting with the one for renewals.
    pub(super) fn in_use(&self) -> Vec<Arc<Connection>> {
        let connections = [self.renewals.current(), self.main.current()];
        connections.into_iter().flatten().collect()
    }

    pub(super) fn disconnect(&self) {
        self.main.disconnect();
        self.renewals.disconnect();
        let context = &self.main.dialer().context;
        context.needs_renewal_connection.send_replace(false);
    }

    /// Keeps the main connection open, and the second from when it is first needed. Never returns.
    pub(super) async fn maintain(&self) {
        tokio::join!(self.main.maintain(), self.maintain_renewals());
    }

    async fn maintain_renewals(&self) {
        let context = &self.main.dialer().context;
        let mut is_needed = context.needs_renewal_connection.subscribe();
        // The context owns the sender, so the channel cannot be closed.
        drop(is_needed.wait_for(|is_needed| *is_needed).await);

        loop {
            self.wait_for_head_start().await;

            // If the main connection has closed during the dial, it may need this very session.
            if self.renewals.connection().await.is_ok() && self.main.current().is_some() {
                tokio::select! {
                    biased;
                    () = wait_until_closed(&self.renewals) => {}
                    () = self.renewals.maintain() => {}
                }
            }

            self.renewals.disconnect();
            sleep(HEAD_START).await;
        }
    }

    /// Waits until the main connection has been open for [`HEAD_START`].
    async fn wait_for_head_start(&self) {
        loop {
            let age = self.main.wait_until_connected().await.age();
            if age >= HEAD_START {
                return;
            }
            sleep(HEAD_START.saturating_sub(age)).await;
        }
    }
}

/// Waits until the connection is closed, or cannot be replaced. A silent one is replaced at once,
/// because a renewal may be waiting for it.
async fn wait_until_closed(manager: &SessionManager) {
    while let Ok(connection) = manager.connection().await {
        connection.out_of_use().await;
        if !connection.is_slow() {
            return;
        }
    }
}
