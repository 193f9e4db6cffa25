//! The SQL that defines the tables and functions, and the code that installs it.

use tokio_postgres::{Client, error::SqlState};

use super::{
    config::{PostgresConfig, SchemaName},
    errors::PostgresError,
    query::query,
    trust,
};

/// The schema version that the SQL files create, and the only one that this code accepts. The test
/// `sql_digest_matches_the_schema_version` ties it to the contents of the files.
const SCHEMA_VERSION: i32 = 1;

/// The SQL files, in the order in which they must run. They refer to the schema as `"pawl"`, which
/// is replaced with the configured name.
const SQL_FILES: [&str; 6] = [
    include_str!("schema/tables.sql"),
    include_str!("schema/epochs.sql"),
    include_str!("schema/helpers.sql"),
    include_str!("schema/queue.sql"),
    include_str!("schema/calls.sql"),
    include_str!("schema/upkeep.sql"),
];

/// Returns the SQL with which an administrator can create the schema. It runs as one transaction,
/// and is idempotent.
pub fn schema_sql(schema: &SchemaName) -> String {
    format!("BEGIN;\n{}COMMIT;\n", statements(schema))
}

fn statements(schema: &SchemaName) -> String {
    SQL_FILES.concat().replace("\"pawl\"", &schema.quoted())
}

/// Creates the schema if it is missing. If several sidecars start at the same time, an advisory
/// lock serializes them.
///
/// `was_used` says whether this process has used the schema before. If it has and the tables are
/// missing now, they were dropped and holds may have been lost with them.
///
/// Fails without changing anything if the schema has a different version, or is not trusted. If it
/// `has_tables`, the caller must already have checked that it is trusted.
pub(super) async fn ensure_installed(
    client: &Client,
    config: &PostgresConfig,
    has_tables: bool,
    was_used: bool,
) -> Result<(), PostgresError> {
    let schema = &config.schema;
    if has_tables && is_installed(client, schema).await? {
        return Ok(());
    }

    let quoted = schema.quoted();
    // An error leaves this transaction open. That is harmless, because the caller then closes the
    // connection.
    client
        .batch_execute(&format!(
            "BEGIN; SET LOCAL synchronous_commit = on; SET LOCAL pawl.was_used = {was_used}; \
             SELECT pg_catalog.pg_advisory_xact_lock(pg_catalog.hashtextextended('pawl schema {quoted}', 0))"
        ))
        .await?;

    let install = async {
        query(client, &trust::set_shared_owner_sql(config)).await?;

        // Create the schema before it is checked, so that no other role can create it in between.
        // Query the catalog directly, because `to_regclass` may use a cache that was filled
        // before the lock was taken.
        let name = schema.as_str();
        let sql = format!(
            "DO $$ BEGIN IF NOT EXISTS (SELECT FROM pg_namespace WHERE nspname = '{name}') \
             THEN CREATE SCHEMA {quoted}; END IF; END $$; \
             SELECT FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace \
             WHERE n.nspname = '{name}' AND c.relname = 'schema_version'"
        );
        let has_version_table = !query(client, &sql).await?.is_empty();
        trust::check(client, config).await?;

        if !(has_version_table && is_installed(client, schema).await?) {
            refuse_foreign_tables(client, schema).await?;
            if has_version_table {
                // Somebody has emptied the tables, so holds may have been lost.
                query(client, "SET LOCAL pawl.was_used = true").await?;
            }
            query(client, &statements(schema)).await?;
        }
        client.batch_execute("COMMIT").await?;

        // The owner's default privileges may have given another role rights on the new tables.
        trust::check(client, config).await
    };

    match install.await {
        Err(PostgresError::Server(source))
            if source.code() == Some(&SqlState::INSUFFICIENT_PRIVILEGE) =>
        {
            Err(PostgresError::SchemaMissing {
                schema: schema.as_str().to_owned(),
                source,
            })
        }
        result => result,
    }
}

/// Fails if the schema has a table that the SQL files do not create.
async fn refuse_foreign_tables(client: &Client, schema: &SchemaName) -> Result<(), PostgresError> {
    let own_tables: Vec<&str> = SQL_FILES
        .iter()
        .flat_map(|sql| sql.split("TABLE IF NOT EXISTS \"pawl\".").skip(1))
        .filter_map(|definition| definition.split(' ').next())
        .collect();

    let sql = format!(
        "SELECT c.relname FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace \
         WHERE n.nspname = '{}' AND c.relkind IN ('r', 'p') AND c.relname NOT IN ('{}') LIMIT 1",
        schema.as_str(),
        own_tables.join("', '")
    );

    match query(client, &sql).await?.first() {
        None => Ok(()),
        Some(row) => Err(PostgresError::SchemaShared {
            schema: schema.as_str().to_owned(),
            table: row.get(0)?,
        }),
    }
}

/// Returns whether the schema is fully installed. Fails if its version differs from
/// [`SCHEMA_VERSION`].
async fn is_installed(client: &Client, schema: &SchemaName) -> Result<bool, PostgresError> {
    let sql = format!(
        "SELECT max(version) FROM {}.schema_version",
        schema.quoted()
    );
    let rows = query(client, &sql).await?;
    let version: Option<i32> = rows
        .first()
        .ok_or(PostgresError::Protocol("no version"))?
        .optional(0)?;

    match version {
        None => Ok(false),
        Some(SCHEMA_VERSION) => Ok(true),
        Some(version) => Err(PostgresError::SchemaVersionMismatch {
            schema: schema.as_str().to_owned(),
            version,
            supported: SCHEMA_VERSION,
        }),
    }
}

#[cfg(test)]
mod tests {
    use sha2::{Digest as _, Sha256};

    use super::*;

    #[test]
    fn a_custom_schema_name_replaces_every_occurrence() {
        let sql = schema_sql(&SchemaName::try_new("locks").unwrap());
        assert!(!sql.contains("\"pawl\""));
        assert!(sql.contains("CREATE TABLE IF NOT EXISTS \"locks\".sharers"));
        assert!(sql.contains("CREATE OR REPLACE FUNCTION \"locks\".purge"));
    }

    #[test]
    fn the_docs_list_the_sql_files() {
        let docs = include_str!("../../../docs/backends/postgres.md");
        assert!(docs.contains(
            "cat tables.sql epochs.sql helpers.sql queue.sql calls.sql upkeep.sql | psql"
        ));
    }

    /// Existing databases keep the functions that they were installed with. After the first
    /// release, any change to the SQL therefore needs a new version.
    #[test]
    fn sql_digest_matches_the_schema_version() {
        let digest = Sha256::digest(SQL_FILES.concat())
            .iter()
            .fold(String::new(), |hex, byte| format!("{hex}{byte:02x}"));
        assert_eq!(
            (SCHEMA_VERSION, &*digest),
            (
                1,
                "c5e0db877a531f38781050c911aa31dd691b10a83a8d9947caf0da46cbf74bba"
            ),
            "the SQL has changed. Before the first release, just update the digest. After it, also \
             raise SCHEMA_VERSION and the versions in the SQL, and decide how to migrate existing schemas."
        );
    }
}
