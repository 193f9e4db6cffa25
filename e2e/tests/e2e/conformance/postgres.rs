//! Runs the conformance suite on the backend `postgres`: both modes with a direct connection, and mode Row with a
//! transaction pooler.

use std::{sync::Arc, time::Duration};

use futures::future::BoxFuture;
use pawl_backends::{
    Scope,
    postgres::{Postgres, PostgresMode},
};
use pawl_e2e::{
    conformance::{Server, Traits},
    server::{
        pgbouncer::PgBouncer,
        postgres::{PostgresOptions, PostgresServer, config},
    },
};
use pawl_lock::Backend;

struct PostgresFixture {
    mode: PostgresMode,
    /// Declared before the server, so that it ends first.
    pooler: Option<PgBouncer>,
    server: Arc<PostgresServer>,
}

impl PostgresFixture {
    fn start(mode: PostgresMode) -> Arc<dyn Server> {
        Arc::new(Self {
            mode,
            pooler: None,
            server: Arc::new(PostgresServer::start(PostgresOptions::default())),
        })
    }

    fn pooled() -> Arc<dyn Server> {
        let server = PostgresServer::start(PostgresOptions::default());
        Arc::new(Self {
            mode: PostgresMode::Row,
            pooler: Some(PgBouncer::start(&server, "transaction", 4)),
            server: Arc::new(server),
        })
    }
}

impl Server for PostgresFixture {
    fn connect<'a>(&'a self, scope: &'a Scope) -> BoxFuture<'a, Arc<dyn Backend>> {
        let url = self
            .pooler
            .as_ref()
            .map_or(self.server.url(), PgBouncer::url);
        let config = config(&url, self.mode, scope);
        Box::pin(async { Arc::new(Postgres::new(config)) as Arc<dyn Backend> })
    }

    fn traits(&self) -> Traits {
        Traits {
            holds_expire: true,
            death_seen_within: Duration::from_secs(1),
            can_pause: true,
            can_restart: true,
            survives_restart: true,
            can_cut: true,
        }
    }

    /// A transaction pooler passes no notifications on.
    fn notifies(&self) -> bool {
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
        beside(move || {
            // Mode Advisory commits asynchronously. This writes its commits to disk at once.
            server.sql("SELECT pg_switch_wal()");
            server.crash_and_restart();
            // Skips the waiting time after a crash, which has its own tests (`postgres/recovery.rs`).
            server.sql("SELECT pawl.enter_epoch(0)");
            server.sql("UPDATE pawl.epochs SET quiet_until = clock_timestamp()");
        })
    }

    fn cut(&self) -> BoxFuture<'_, ()> {
        let server = Arc::clone(&self.server);
        beside(move || {
            server.sql(
                "SELECT pg_terminate_backend(pid) FROM pg_stat_activity \
                 WHERE backend_type = 'client backend' AND pid <> pg_backend_pid()",
            );
        })
    }
}

/// Runs blocking work on another thread, so that the case's sidecars can react to it.
fn beside(work: impl FnOnce() + Send + 'static) -> BoxFuture<'static, ()> {
    Box::pin(async {
        tokio::task::spawn_blocking(work)
            .await
            .expect("the server does as it is told");
    })
}

mod advisory {
    use super::*;

    fn start() -> Arc<dyn Server> {
        PostgresFixture::start(PostgresMode::Advisory)
    }

    pawl_e2e::conformance!(start);
}

mod row {
    use super::*;

    fn start() -> Arc<dyn Server> {
        PostgresFixture::start(PostgresMode::Row)
    }

    pawl_e2e::conformance!(start);
}

/// Through a pooler with fewer connections than sidecars.
mod row_behind_pgbouncer {
    use super::*;

    fn start() -> Arc<dyn Server> {
        PostgresFixture::pooled()
    }

    pawl_e2e::conformance!(start, except "it does not notify waiters": [
        events::a_waiter_is_notified_of_its_turn,
        events::shared_waiters_are_notified_together,
        events::an_abandoned_place_passes_the_turn_on,
        events::a_holder_is_notified_of_a_waiter,
        hammer::waiters_under_fire_are_all_served,
        faults::hints_come_again_after_a_cut,
    ]);
}
