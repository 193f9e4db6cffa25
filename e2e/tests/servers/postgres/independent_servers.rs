//! Independent servers behind one address are refused, and nothing else is taken for them.

use pawl_backends::postgres::{PostgresConfig, PostgresMode, SchemaName, schema_sql};
use pawl_e2e::{
    harness::BackendHandle,
    server::{
        pgbouncer::PgBouncer,
        postgres::{PostgresOptions, PostgresServer, multi_host_url},
    },
};

use super::fixture::{as_user, config_at, grant_documented_rights, open_backend, spec};
use crate::scenarios::independent_servers::{
    CHECK_INTERVAL, SharedAddress, assert_policy_is_not_ready, assert_refused_until_clean,
    check_after,
};

fn start_server() -> PostgresServer {
    PostgresServer::start(PostgresOptions::default())
}

fn config(port: u16, mode: PostgresMode) -> PostgresConfig {
    config_at(&multi_host_url([port]), mode)
}

fn open(port: u16) -> BackendHandle {
    open_backend(config(port, PostgresMode::Row))
}

mod essential {
    use super::*;

    /// The login has only the documented rights.
    #[tokio::test]
    async fn two_clusters_are_refused_until_three_minutes_were_clean() {
        let servers = [false, true].map(|is_new_cluster| {
            let server = PostgresServer::start(PostgresOptions {
                is_new_cluster,
                ..PostgresOptions::default()
            });
            server.sql(&schema_sql(&SchemaName::default()));
            server.sql("CREATE ROLE app LOGIN");
            grant_documented_rights(&server, "pawl", "app");
            server
        });

        assert_refused_until_clean(servers.each_ref().map(PostgresServer::port), |port| {
            open_backend(as_user(
                config(port, PostgresMode::Advisory),
                "app",
                "unused",
            ))
        })
        .await;
    }

    #[tokio::test]
    async fn a_failover_and_a_fail_back_are_no_alarm() {
        let a = start_server();
        let address = SharedAddress::start(a.port(), open).await;
        let b = a.start_streaming_standby();
        address.assert_no_alarm(&[a.port()]).await;

        for (former, next) in [(&a, &b), (&b, &a)] {
            let port = next.port();
            former.set_setting(&format!(
                "primary_conninfo = 'host=127.0.0.1 port={port} user=postgres'"
            ));
            former.stop();
            next.promote();
            former.write_file("standby.signal", "");
            former.launch();

            address.assert_no_alarm(&[port, former.port(), port]).await;
        }
    }
}

/// The two servers have the same system identifier and timeline.
#[tokio::test]
async fn two_copies_behind_poolers_are_refused_until_three_minutes_were_clean() {
    let servers = [(); 2].map(|()| start_server());
    let poolers = servers
        .each_ref()
        .map(|it| PgBouncer::start(it, "transaction", 2));
    assert_refused_until_clean(poolers.each_ref().map(PgBouncer::port), open).await;
}

#[tokio::test]
#[ignore = "waits for three checks that are 30 s apart"]
async fn a_policy_with_two_servers_is_not_ready() {
    let servers = [(); 2].map(|()| start_server());
    let spec = |port| spec(&multi_host_url([port]), PostgresMode::Advisory);
    assert_policy_is_not_ready(servers.each_ref().map(PostgresServer::port), spec).await;
}

#[tokio::test]
async fn restarts_are_no_alarm() {
    let server = start_server();
    let address = SharedAddress::start(server.port(), open).await;

    for stop in [PostgresServer::stop, PostgresServer::crash] {
        stop(&server);
        server.launch();
        address.assert_no_alarm(&[server.port(); 2]).await;
    }
    address.assert_no_alarm_while_idle(server.port()).await;
}

#[tokio::test]
async fn servers_that_cannot_grant_are_no_alarm() {
    let [primary, other] = [(); 2].map(|()| start_server());
    primary.sql("CREATE ROLE app LOGIN; GRANT CREATE ON DATABASE postgres TO app");
    let open_as_app =
        |port| open_backend(as_user(config(port, PostgresMode::Row), "app", "unused"));
    let address = SharedAddress::start(primary.port(), open_as_app).await;
    let ports = [other.port(), primary.port(), other.port(), primary.port()];

    // The other server has no room for a session, and then accepts no writes.
    other.sql("CREATE ROLE app LOGIN CONNECTION LIMIT 0");
    address.assert_no_alarm(&ports).await;
    other.sql("ALTER ROLE app CONNECTION LIMIT -1");
    other.set_read_only(true);
    address.assert_no_alarm(&ports).await;
}

#[tokio::test]
async fn two_poolers_of_one_server_are_no_alarm() {
    let server = start_server();
    let poolers = [(); 2].map(|()| PgBouncer::start(&server, "transaction", 2));
    let [a, b] = poolers.each_ref().map(PgBouncer::port);

    let address = SharedAddress::start(a, open).await;
    address.assert_no_alarm(&[b, a, b, a]).await;
}

/// A check needs its one new connection anyway, to find a former primary.
#[tokio::test]
async fn the_detection_adds_no_login() {
    let server = start_server();
    let address = SharedAddress::start(server.port(), open).await;

    let before = address.proxy.accepted_count();
    for _ in 0..5 {
        assert_eq!(check_after(&address.sidecar, CHECK_INTERVAL).await, None);
    }
    assert_eq!(address.proxy.accepted_count() - before, 5);
}
