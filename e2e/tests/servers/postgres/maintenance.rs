//! The figures of maintenance in `docs/backends/postgres.md`. [`super::failovers`] has those of a
//! schema that is declared lossless.

use std::{collections::BTreeSet, time::Duration};

use pawl_backends::postgres::PostgresMode;
use pawl_e2e::{
    server::postgres::{PostgresOptions, PostgresServer, multi_host_url},
    sidecar::{POLICY_NAME, requests::call},
};
use serde_json::json;
use tokio::time::sleep;

use super::fixture::{MODES, declare_lossless, spec, start_synchronous_pair};
use crate::scenarios::maintenance::Maintenance;

/// The longest time without a grant, if the server is away only for a moment.
const SHORT_GAP: Duration = Duration::from_secs(4);
/// This is longer than the default ttl.
const STANDBY_OUTAGE: Duration = Duration::from_secs(12);

async fn start(server: &PostgresServer) -> Maintenance {
    Maintenance::start(&spec(&server.url(), PostgresMode::Advisory)).await
}

async fn assert_costs_nothing(maintenance: Maintenance, action: &str) {
    let report = maintenance.finish(&format!("Postgres: {action}")).await;
    report.assert_harmless();
    report.assert_gaps_within(SHORT_GAP);
}

#[tokio::test]
async fn a_restart_costs_nothing() {
    for mode in MODES {
        let server = PostgresServer::start(PostgresOptions::default());
        let maintenance = Maintenance::start(&spec(&server.url(), mode)).await;

        server.stop();
        server.launch();
        assert_costs_nothing(maintenance, &format!("restart, {mode:?}")).await;
    }
}

#[tokio::test]
async fn a_rolling_restart_costs_nothing() {
    let [primary, standby] = start_synchronous_pair();
    let maintenance = start(&primary).await;

    for server in [&standby, &primary] {
        server.stop();
        server.launch();
    }
    assert_costs_nothing(maintenance, "rolling restart").await;
}

#[tokio::test]
#[ignore = "waits for the default pause of 105 s"]
async fn a_switchover_pauses_grants_and_lets_the_leases_expire() {
    let [primary, standby] = start_synchronous_pair();
    let url = multi_host_url([primary.port(), standby.port()]);
    let maintenance = Maintenance::start(&spec(&url, PostgresMode::Advisory)).await;

    primary.stop();
    standby.promote();

    let report = maintenance.finish("Postgres: switchover").await;
    let reasons: BTreeSet<_> = report.lost_leases.iter().map(String::as_str).collect();
    assert_eq!(reasons, ["expired"].into(), "{report:#?}");
    assert!(report.violations.is_empty(), "{report:#?}");
    report.assert_gaps_within(Duration::from_secs(105) + SHORT_GAP);
}

/// The schema is lossless, so that every grant needs a standby.
#[tokio::test]
async fn replacing_a_standby_costs_nothing() {
    let [primary, standby] = start_synchronous_pair();
    declare_lossless(&primary);
    let maintenance = start(&primary).await;

    let _replacement = primary.start_streaming_standby();
    standby.stop();
    assert_costs_nothing(maintenance, "replace a standby").await;
}

#[tokio::test]
async fn losing_the_synchronous_standby_stops_only_durable_grants() {
    for is_lossless in [false, true] {
        let [primary, standby] = start_synchronous_pair();
        if is_lossless {
            declare_lossless(&primary);
        }
        let maintenance = start(&primary).await;

        standby.stop();
        sleep(STANDBY_OUTAGE).await;
        standby.launch();

        if is_lossless {
            let report = maintenance
                .finish("Postgres, lossless: lose the standby")
                .await;
            assert!(!report.lost_leases.is_empty(), "{report:#?}");
            assert!(report.violations.is_empty(), "{report:#?}");
            report.assert_gaps_within(STANDBY_OUTAGE + SHORT_GAP);
        } else {
            assert_costs_nothing(maintenance, "lose the standby").await;
        }
    }
}

#[tokio::test]
async fn rotating_the_password_costs_nothing() {
    let server = PostgresServer::start(PostgresOptions {
        hba: "host all postgres all trust\nhost all app all scram-sha-256".to_owned(),
        ..PostgresOptions::default()
    });
    server.sql("CREATE ROLE app LOGIN PASSWORD 'old'; GRANT CREATE ON DATABASE postgres TO app");
    let mut spec = spec(
        &server.url().replace("//", "//app@"),
        PostgresMode::Advisory,
    );
    spec["backend"]["postgres"]["credentialsSecretRef"] = json!({"name": "db"});
    let maintenance = Maintenance::start_with_password(&spec, "old").await;

    // The kubelet takes a while to deliver a Secret.
    server.sql("ALTER ROLE app PASSWORD 'new'");
    maintenance.settle().await;
    maintenance.rotate_password("new");
    server.terminate_sessions();
    assert_costs_nothing(maintenance, "rotate the password").await;
}

/// Starts the workload with the login `old`. That login and `next` get their privileges from the
/// role `app`.
async fn start_with_two_logins(mode: PostgresMode) -> (PostgresServer, Maintenance) {
    let server = PostgresServer::start(PostgresOptions::default());
    server.sql(
        "CREATE ROLE app; ALTER DATABASE postgres OWNER TO app;
         CREATE ROLE old LOGIN IN ROLE app; CREATE ROLE next LOGIN IN ROLE app",
    );
    let mut spec = spec(&server.url().replace("//", "//old@"), mode);
    spec["backend"]["postgres"]["credentialsSecretRef"] = json!({"name": "db"});
    let maintenance = Maintenance::start_with_password(&spec, "unused").await;

    // In Row mode, the connections for renewals open a little later.
    maintenance.settle().await;
    (server, maintenance)
}

#[tokio::test]
async fn dropping_the_old_login_costs_nothing() {
    for mode in MODES {
        let (server, maintenance) = start_with_two_logins(mode).await;

        maintenance.rotate_username("next");
        server.sql("DROP ROLE old");
        assert_costs_nothing(maintenance, &format!("drop a login, {mode:?}")).await;
    }
}

/// The secret files stay the same. A sidecar that gave up its connection could not log in again.
#[tokio::test]
async fn a_missing_privilege_costs_neither_a_connection_nor_a_lease() {
    for mode in MODES {
        let (server, maintenance) = start_with_two_logins(mode).await;
        server.sql(
            "ALTER ROLE old NOLOGIN; REVOKE EXECUTE ON FUNCTION pawl.inspect_mark FROM app, PUBLIC",
        );

        let job = format!("/v1/once/{POLICY_NAME}/job");
        for sidecar in &maintenance.sidecars {
            let response = call(sidecar, "POST", &job, r#"{"occurrence":"1"}"#).await;
            assert!(response.body.to_string().contains("42501"), "{response:?}");
        }
        assert_costs_nothing(maintenance, &format!("revoke a privilege, {mode:?}")).await;
    }
}

#[tokio::test]
async fn a_backup_costs_nothing() {
    let server = PostgresServer::start(PostgresOptions::default());
    let maintenance = start(&server).await;

    server.run_client("pg_dump", "postgres", &["--file=/dev/null"]);
    let _base_backup = server.start_backup(&[], None);
    assert_costs_nothing(maintenance, "backup").await;
}
