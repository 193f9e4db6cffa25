//! Tests of commits that wait for a synchronous standby which is absent.

use std::time::Duration;

use futures::future::join_all;
use pawl_backends::postgres::PostgresMode;
use pawl_e2e::{
    harness::{
        AcquireRequestExt as _, LONG_TTL, acquire_request, done_request, forget_request,
        renew_request, wait_for,
    },
    server::{
        pgbouncer::PgBouncer,
        postgres::{PostgresOptions, PostgresServer},
    },
    sidecar::{
        SidecarProcess,
        requests::{acquire, call, send_request},
    },
};
use pawl_lock::{backend::CallOutcome, lease::LockMode};
use tokio::time::sleep;

use super::fixture::{
    FROM_SIDECAR_SESSIONS, FROM_WAITING_COMMITS, config_at, declare_lossless, open_backend,
    start_sidecar, start_synchronous_pair, while_ending_waits,
};

/// Each call is sent again after its connection has closed. That copy finds what the first one has
/// committed, and must not confirm it either.
async fn assert_ended_waits_confirm_nothing(
    server: &PostgresServer,
    url: &str,
    mode: PostgresMode,
    function: &str,
) {
    server.sql("ALTER ROLE postgres SET client_min_messages = error");
    let sidecar = open_backend(config_at(url, mode));
    let backend = &sidecar.backend;

    let exclusive = acquire_request("exclusive");
    let exclusive_token = sidecar.expect_granted(&exclusive).await.token;
    sidecar.renew(&exclusive, exclusive_token).await;
    let shared = acquire_request("shared").with_mode(LockMode::Shared);
    let shared_token = sidecar.expect_granted(&shared).await.token;
    let beat = renew_request(&exclusive, exclusive_token);
    let row_renewal = renew_request(&shared, shared_token);
    let forget = forget_request(&exclusive, exclusive_token);
    let done = done_request(&exclusive, exclusive_token, "monday", LONG_TTL);

    server.require_synchronous_standby();
    let calls = async {
        let mut errors = vec![
            backend.acquire(&acquire_request("free")).await.err(),
            backend.acquire(&exclusive).await.err(),
            backend.acquire(&shared).await.err(),
            backend.renew(&beat).await.err(),
            backend.renew(&row_renewal).await.err(),
            backend.change_mark(&forget).await.err(),
            backend.change_mark(&done).await.err(),
        ];

        // A release waits for no standby, and the mark outlives it.
        sidecar.expect_released(&exclusive, exclusive_token).await;
        errors.push(backend.change_mark(&done).await.err());
        errors
    };

    let errors = while_ending_waits(server, function, calls).await;
    for (index, error) in errors.iter().enumerate() {
        let outcome = error.as_ref().map(pawl_lock::BackendError::outcome);
        assert_eq!(
            outcome,
            Some(CallOutcome::Unknown),
            "{mode:?}, {function}, call {index}: {error:?}"
        );
    }
}

#[tokio::test]
async fn a_cancelled_or_terminated_wait_confirms_nothing() {
    for function in ["pg_cancel_backend", "pg_terminate_backend"] {
        let server = PostgresServer::start(PostgresOptions::default());
        declare_lossless(&server);
        assert_ended_waits_confirm_nothing(
            &server,
            &server.url(),
            PostgresMode::Advisory,
            function,
        )
        .await;

        let server = PostgresServer::start(PostgresOptions::default());
        assert_ended_waits_confirm_nothing(&server, &server.url(), PostgresMode::Row, function)
            .await;

        let server = PostgresServer::start(PostgresOptions::default());
        let pooler = PgBouncer::start(&server, "transaction", 4);
        assert_ended_waits_confirm_nothing(&server, &pooler.url(), PostgresMode::Row, function)
            .await;
    }
}

/// Stops the standby, and lets three sidecars each try to run one job a second. That lasts longer
/// than a session's `statement_timeout`, which must not cancel the commits.
async fn assert_sessions_are_bounded(mode: PostgresMode, is_pooled: bool) {
    const POOL_SIZE: u32 = 6;
    let [primary, standby] = start_synchronous_pair();
    let pooler = is_pooled.then(|| PgBouncer::start(&primary, "transaction", POOL_SIZE));
    let url = pooler.as_ref().map_or(primary.url(), PgBouncer::url);

    // Unlike the pooler's login, this one is unprivileged and has a default role.
    primary.sql(
        "CREATE ROLE app; ALTER DATABASE postgres OWNER TO app; \
         CREATE ROLE rotating LOGIN IN ROLE app; ALTER ROLE rotating SET role = app",
    );
    let url = url.replace("//", "//rotating@");
    let sidecars = join_all((0..3).map(|_| start_sidecar(&url, mode))).await;

    standby.stop();
    let run_job = async |sidecar: &SidecarProcess, second: u64| {
        sleep(Duration::from_secs(second)).await;
        let path = format!("/v1/once/-/{}/{second}", sidecar.pid());
        let response = call(
            sidecar,
            "POST",
            &path,
            r#"{"wait":"0s","occurrence":"today"}"#,
        )
        .await;
        match response.body["leaseId"].as_str() {
            Some(id) => call(sidecar, "DELETE", &format!("/v1/leases/{id}?done=true"), "").await,
            None => response,
        }
    };
    let jobs = (0..15).flat_map(|second| sidecars.iter().map(move |it| (it, second)));
    let responses = join_all(jobs.map(|(sidecar, second)| run_job(sidecar, second))).await;

    let stuck = primary.select_number(&format!("SELECT count(*) {FROM_WAITING_COMMITS}"));
    let connections = if mode == PostgresMode::Row { 6 } else { 3 };
    assert!((1..=connections).contains(&stuck), "{stuck} sessions");
    let sessions = format!("SELECT count(*) {FROM_SIDECAR_SESSIONS}");
    // A slow mark opens the connection for renewals in Advisory mode too.
    wait_for("two open connections for each sidecar, besides the waiting sessions")
        .until(async || primary.select_number(&sessions) <= connections + 6)
        .await;
    assert!(!primary.log().contains("canceling wait"));

    let last = responses.last().unwrap();
    assert_eq!(last.status, 503, "{last:?}");
    assert!(
        last.body.to_string().contains("synchronous standby"),
        "{last:?}"
    );
    let status = send_request(sidecars[0].admin, "GET", "/status", "")
        .response()
        .await;
    assert!(
        status.body.to_string().contains("ReplicasUnconfirmed"),
        "{status:?}"
    );

    standby.launch();
    acquire(&sidecars[0], "afterwards", "").await;
}

#[tokio::test]
async fn an_absent_standby_costs_few_sessions_in_advisory_mode() {
    assert_sessions_are_bounded(PostgresMode::Advisory, false).await;
}

#[tokio::test]
async fn an_absent_standby_costs_few_sessions_in_row_mode() {
    assert_sessions_are_bounded(PostgresMode::Row, false).await;
}

#[tokio::test]
async fn an_absent_standby_costs_few_sessions_behind_a_pooler() {
    assert_sessions_are_bounded(PostgresMode::Row, true).await;
}

#[tokio::test]
async fn advisory_grants_need_no_standby_after_a_restart_or_on_a_new_day() {
    let server = PostgresServer::start(PostgresOptions::default());
    let sidecar = start_sidecar(&server.url(), PostgresMode::Advisory).await;
    server.sql("UPDATE pawl.epochs SET rotated_at = 'epoch'; SELECT pawl.purge(1)");
    server.require_synchronous_standby();

    server.stop();
    server.launch();
    acquire(&sidecar, "k", r#"{"wait":"10s"}"#).await;
}
