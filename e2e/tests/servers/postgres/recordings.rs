//! Records and opens what a released version has stored, including the guard and its tokens.

use std::fs;

use pawl_backends::{
    Participant,
    postgres::{PostgresConfig, PostgresMode},
};
use pawl_e2e::{
    harness::{BackendHandle, owner},
    server::postgres::{self, PostgresOptions, PostgresServer},
};
use serde_json::Value;

use super::fixture::{open_backend, spec};
use crate::scenarios::recordings::{EXCLUSIVE_KEY, RawValues, RecordedServer};

/// The sample with the output of `pawl guard postgres`.
const GUARD_SAMPLE: &str = "recorded/postgres-guard.sql";

/// Ties the epoch to this server. Its rows would otherwise count as restored from a dump, which
/// pauses all grants and raises all tokens.
const ADOPT_EPOCH: &str = "UPDATE pawl.canaries SET system = pawl.system_id(); \
    UPDATE pawl.epochs SET canary = (SELECT xmin FROM pawl.canaries), history = pawl.history(), \
    server_started_at = pg_postmaster_start_time()";

/// Each value is the list of a table's rows.
impl RecordedServer for PostgresServer {
    const NAME: &str = "postgres";

    fn backend_spec(&self) -> Value {
        spec(&self.url(), PostgresMode::Advisory)["backend"].take()
    }

    fn open_backend(&self) -> BackendHandle {
        let mode = PostgresMode::Advisory;
        open_backend(PostgresConfig {
            participant: Participant::on(owner("web-3")),
            ..postgres::config(&self.url(), mode, &Self::scope())
        })
    }

    async fn dump(&self) -> RawValues {
        let tables = self.sql(
            "SELECT format('SELECT %1$L, coalesce(jsonb_agg(t), ''[]'') FROM %1$s t', \
             schemaname || '.' || tablename) FROM pg_tables WHERE schemaname IN ('pawl', 'public')",
        );

        let parse = |line: String| {
            let (table, rows) = line.split_once('|').unwrap();
            (table.to_owned(), serde_json::from_str(rows).unwrap())
        };
        let lines = self.sql(&tables.join(" UNION ALL "));
        lines.into_iter().map(parse).collect()
    }

    async fn load(&self, values: &RawValues) {
        let replace_rows = |(table, rows): (&String, &Value)| {
            format!(
                "DELETE FROM {table}; INSERT INTO {table} \
                 SELECT * FROM json_populate_recordset(NULL::{table}, $rows${rows}$rows$)"
            )
        };
        let statements: Vec<_> = values.iter().map(replace_rows).collect();
        self.sql(&format!("{}; {ADOPT_EPOCH}", statements.join("; ")));
    }
}

/// Returns the SQL with which an application presents a fencing token.
fn guard_call(token: impl std::fmt::Display) -> String {
    format!("SELECT pawl_guard('{EXCLUSIVE_KEY}', {token})")
}

mod essential {
    use pawl_e2e::{harness::acquire_request, server::clock::ShiftedClock};

    use super::*;
    use crate::scenarios::recordings::{Recording, assert_opens_whole};

    const CURRENT_GUARD: &str = include_str!("../../../../cli/src/database_guard/postgres.sql");

    #[tokio::test]
    async fn what_a_release_has_stored_opens_whole() {
        for recording in Recording::read_all::<PostgresServer>() {
            let clock = ShiftedClock::new();
            clock.set_offset(recording.clock_offset_secs());
            let server = PostgresServer::start(PostgresOptions {
                environment: clock.environment(),
                ..PostgresOptions::default()
            });
            for name in ["postgres-schema.sql", GUARD_SAMPLE] {
                server.sql(&fs::read_to_string(recording.sample_path(name)).unwrap());
            }

            assert_opens_whole(&server, &recording).await;

            let recorded_token = recording.last_tokens[EXCLUSIVE_KEY];
            assert_guard_fences(&server, recorded_token).await;
            server.sql(CURRENT_GUARD);
            assert_guard_fences(&server, recorded_token).await;
        }
    }

    /// Asserts that the guard remembers the recorded token, and that a new lease supersedes it.
    /// Commits nothing.
    async fn assert_guard_fences(server: &PostgresServer, recorded_token: u64) {
        let sidecar = server.open_backend();
        let hold = acquire_request(EXCLUSIVE_KEY);
        let token = sidecar.expect_granted(&hold).await.token;
        sidecar.expect_released(&hold, token).await;

        let stale = guard_call(recorded_token - 1);
        let recorded = guard_call(recorded_token);
        let new = guard_call(token.fencing_token(0).unwrap());
        server.sql(&format!("BEGIN; {recorded}; {new}; ROLLBACK"));
        for calls in [stale, format!("{new}; {recorded}")] {
            let error = server.try_sql(&calls).unwrap_err();
            assert!(error.contains("is stale"), "{error}");
        }
    }
}

mod recorder {
    use super::*;
    use crate::scenarios::recordings::recorder::{record, run_other_pawl};

    #[tokio::test]
    #[ignore = "writes the samples of the version in PAWL_OTHER_CHECKOUT"]
    async fn record_the_other_version() {
        let server = PostgresServer::start(PostgresOptions::default());
        let guard = run_other_pawl(&["guard", "postgres"]);
        server.sql(&guard);

        let mut recording = record(&server).await;
        server.sql(&guard_call(recording.last_tokens[EXCLUSIVE_KEY]));
        recording.values = server.dump().await;

        recording.save::<PostgresServer>();
        recording.save_sample(GUARD_SAMPLE, &guard);
    }
}
