//! Tests that Pawl does not stop an application's logical replication.

use pawl_backends::postgres::{PostgresMode, SchemaName, schema_sql};
use pawl_e2e::{
    harness::wait_for,
    server::postgres::{PostgresOptions, PostgresServer},
};
use pawl_lock::backend::ErrorCategory;

use super::fixture::{assert_locking_works, config_at, expect_acquire_error};

/// Returns the inline code of the administrator's page that starts with `prefix`.
fn documented(prefix: &str) -> &'static str {
    let mut spans = include_str!("../../../../docs/postgres-administration.md").split('`');
    spans.find(|span| span.starts_with(prefix)).unwrap()
}

#[tokio::test]
async fn a_published_schema_is_only_installed_by_hand() {
    for published in ["ALL TABLES", "TABLES IN SCHEMA public, pawl"] {
        let [publisher, subscriber] = [(); 2].map(|()| {
            let server = PostgresServer::start(PostgresOptions {
                settings: vec![("wal_level", "logical".to_owned())],
                ..PostgresOptions::default()
            });
            server.sql("CREATE SCHEMA pawl; CREATE TABLE orders (id int PRIMARY KEY)");
            server
        });
        publisher.sql(&format!("CREATE PUBLICATION shop FOR {published}"));
        subscriber.sql(&format!(
            "CREATE SUBSCRIPTION your_subscription CONNECTION '{}?user=postgres' PUBLICATION shop",
            publisher.url()
        ));

        let config = config_at(&publisher.url(), PostgresMode::Advisory);
        let error = expect_acquire_error(config.clone(), ErrorCategory::Config).await;
        assert_eq!(error.reason(), Some("SchemaMissing"));
        assert!(
            error.to_string().contains("publication \"shop\""),
            "{error}"
        );

        subscriber.sql(&schema_sql(&SchemaName::default()));
        subscriber.sql(documented("TRUNCATE"));
        publisher.sql(&schema_sql(&SchemaName::default()));
        subscriber.sql(documented("ALTER SUBSCRIPTION"));

        assert_locking_works(config).await;
        publisher.sql("INSERT INTO orders VALUES (1)");
        let rows = "SELECT count(*) FROM orders, pawl.locks, pawl.epochs";
        wait_for("the rows to arrive")
            .until(async || subscriber.select_number(rows) == 1)
            .await;
        assert!(!subscriber.log().contains("ERROR"), "{}", subscriber.log());
    }
}
