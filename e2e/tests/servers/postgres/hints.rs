//! Tests of notifications that do not come from Pawl's functions.

mod essential {
    use pawl_backends::postgres::PostgresMode;
    use pawl_e2e::{
        harness::{AcquireRequestExt as _, acquire_request},
        server::postgres::{PostgresOptions, PostgresServer},
    };

    use crate::{
        postgres::fixture::spawn_backend_at,
        scenarios::forged_hints::assert_no_handover_before_wakeup,
    };

    #[tokio::test]
    async fn a_role_that_only_reads_cannot_forge_a_grant() {
        let server = PostgresServer::start(PostgresOptions::default());
        let [holder, waiter] = [(); 2].map(|()| spawn_backend_at(&server, PostgresMode::Advisory));
        holder.expect_granted(&acquire_request("k")).await;
        waiter.expect_busy(&acquire_request("k").queued()).await;

        server.sql(
            "CREATE ROLE support; GRANT USAGE ON SCHEMA pawl TO support; \
             GRANT SELECT ON ALL TABLES IN SCHEMA pawl TO support; SET ROLE support; \
             SELECT pg_notify(channel, 'G ' || replace(hold::text, '-', '') || ' 0 77 - 0 k'), \
                    pg_notify(channel, 'T k') FROM pawl.waiters",
        );
        assert_no_handover_before_wakeup(&waiter).await;
    }
}
