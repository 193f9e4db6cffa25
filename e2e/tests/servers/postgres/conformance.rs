//! Runs the conformance suite on the backend `postgres`: in both modes with a direct connection,
//! and in Row mode behind a transaction pooler.

use std::{sync::Arc, time::Duration};

use futures::future::BoxFuture;
use pawl_backends::{
    Participant, Scope,
    postgres::{PostgresBackend, PostgresConfig, PostgresMode},
};
use pawl_e2e::{
    conformance::{ServerCapabilities, TestServer, run_blocking},
    server::{
        pgbouncer::PgBouncer,
        postgres::{PostgresOptions, PostgresServer, config},
    },
};
use pawl_lock::Backend;

struct PostgresFixture {
    mode: PostgresMode,
    /// Declared before the server, so that it is dropped first.
    pooler: Option<PgBouncer>,
    server: Arc<PostgresServer>,
}

impl PostgresFixture {
    fn start(mode: PostgresMode) -> Arc<dyn TestServer> {
        Arc::new(Self {
            mode,
            pooler: None,
            server: Arc::new(PostgresServer::start(PostgresOptions::default())),
        })
    }

    fn start_with_pooler() -> Arc<dyn TestServer> {
        let server = PostgresServer::start(PostgresOptions::default());
        Arc::new(Self {
            mode: PostgresMode::Row,
            pooler: Some(PgBouncer::start(&server, "transaction", 4)),
            server: Arc::new(server),
        })
    }
}

impl TestServer for PostgresFixture {
    fn connect<'a>(
        &'a self,
        scope: &'a Scope,
        participant: Participant,
    ) -> BoxFuture<'a, Arc<dyn Backend>> {
        let url = self
            .pooler
            .as_ref()
            .map_or(self.server.url(), PgBouncer::url);
        let config = PostgresConfig {
            participant,
            ..config(&url, self.mode, scope)
        };
        Box::pin(async { Arc::new(PostgresBackend::new(config)) as Arc<dyn Backend> })
    }

    fn capabilities(&self) -> ServerCapabilities {
        ServerCapabilities {
            holds_expire: true,
            max_expiry_delay: Duration::from_secs(1),
            can_pause: true,
            can_restart: true,
            survives_restart: true,
            can_cut_connections: true,
        }
    }

    /// A transaction pooler does not forward notifications.
    fn sends_notifications(&self) -> bool {
        self.pooler.is_none()
    }

    fn pause(&self) {
        self.server.pause();
    }

    fn resume(&self) {
        self.server.resume();
    }

    fn restart(&self) -> BoxFuture<'_, ()> {
        let server = Arc::clone(&self.server);
        run_blocking(move || {
            // Advisory mode commits asynchronously, so force those commits to disk first.
            server.sql("SELECT pg_switch_wal()");
            server.crash_and_restart();

            // Skip the recovery pause, which has its own tests in `recovery.rs`.
            server.sql("SELECT pawl.enter_epoch(0)");
            server.sql("UPDATE pawl.epochs SET paused_until = clock_timestamp()");
        })
    }

    fn cut_connections(&self) -> BoxFuture<'_, ()> {
        let server = Arc::clone(&self.server);
        run_blocking(move || {
            server.sql(
                "SELECT pg_terminate_backend(pid) FROM pg_stat_activity \
                 WHERE backend_type = 'client backend' AND pid <> pg_backend_pid()",
            );
        })
    }
}

mod advisory {
    use super::*;

    fn start() -> Arc<dyn TestServer> {
        PostgresFixture::start(PostgresMode::Advisory)
    }

    mod essential {
        use super::*;

        pawl_e2e::conformance!(start);
    }
}

mod row {
    use super::*;

    fn start() -> Arc<dyn TestServer> {
        PostgresFixture::start(PostgresMode::Row)
    }

    pawl_e2e::conformance!(@essential_core start);
}

/// Runs the suite through a pooler that has fewer connections than there are sidecars.
mod row_behind_pgbouncer {
    use super::*;

    fn start() -> Arc<dyn TestServer> {
        PostgresFixture::start_with_pooler()
    }

    pawl_e2e::conformance!(start, except "it does not notify waiters": [
        events::a_release_wakes_the_first_waiter,
        events::shared_waiters_are_notified_together,
        events::abandoning_the_first_waiter_wakes_the_second,
        events::a_holder_is_notified_of_a_waiter,
        contention::all_waiters_are_served_under_load,
        faults::hints_resume_after_connections_are_cut,
    ]);
}
