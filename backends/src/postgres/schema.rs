//! The tables and functions: their SQL, and its installation.

use tokio_postgres::{Client, error::SqlState, types::Type};

use super::{config::SchemaName, errors::Failure};

/// The version of the schema that the SQL files create. This code uses no other: see `the_text_is_that_of_the_version`.
const VERSION: i32 = 1;

const FILES: [&str; 5] = [
    include_str!("schema/tables.sql"),
    include_str!("schema/epochs.sql"),
    include_str!("schema/helpers.sql"),
    include_str!("schema/calls.sql"),
    include_str!("schema/upkeep.sql"),
];

/// The SQL for a schema of this name, for an administrator. It is one transaction, and can be run repeatedly.
pub fn schema_sql(schema: &SchemaName) -> String {
    let sql = FILES.concat().replace("\"pawl\"", &schema.quoted());
    format!("BEGIN;\n{sql}COMMIT;\n")
}

/// The GRANTs for a role that did not create the schema, for an administrator.
pub fn grants_sql(schema: &SchemaName, role: &str) -> String {
    let schema = schema.quoted();
    let role = format!("\"{}\"", role.replace('"', "\"\""));
    format!(
        "GRANT USAGE ON SCHEMA {schema} TO {role};\n\
         GRANT SELECT ON {schema}.schema_version, {schema}.holds TO {role};\n\
         GRANT SELECT, INSERT, UPDATE, DELETE ON {schema}.locks, {schema}.sharers, {schema}.waiters, \
         {schema}.abandoned, {schema}.fences, {schema}.runs, {schema}.heartbeats, {schema}.epochs, {schema}.canaries TO {role};\n\
         GRANT EXECUTE ON ALL FUNCTIONS IN SCHEMA {schema} TO {role};\n"
    )
}

/// Creates the schema if it is missing. Fails if its version is unknown, and changes nothing then. Sidecars that start at the same time do so one after another.
/// `was_used`: whether this process has used the schema before. Then its tables were dropped, and may have had holds.
pub(super) async fn ensure(
    client: &Client,
    schema: &SchemaName,
    has_tables: bool,
    was_used: bool,
) -> Result<(), Failure> {
    if has_tables && is_current(client, schema).await? {
        return Ok(());
    }
    let quoted = schema.quoted();
    // An error leaves the transaction open, and the connection is closed then.
    client
        .batch_execute(&format!(
            "BEGIN; SET LOCAL synchronous_commit = on; SET LOCAL pawl.was_used = {was_used}; \
             SELECT pg_catalog.pg_advisory_xact_lock(pg_catalog.hashtextextended('pawl schema {quoted}', 0))"
        ))
        .await?;
    let made = async {
        // Read from the catalog, because `to_regclass` may use a cache that is older than the lock.
        let row = client
            .query_typed(
                "SELECT EXISTS (SELECT FROM pg_catalog.pg_class c \
                 JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace \
                 WHERE n.nspname = $1 AND c.relname = 'schema_version')",
                &[(&schema.as_str(), Type::TEXT)],
            )
            .await?;
        let is_there = row.first().is_some_and(|row| row.get(0));
        if !(is_there && is_current(client, schema).await?) {
            let sql = FILES.concat().replace("\"pawl\"", &quoted);
            client.batch_execute(&sql).await?;
        }
        Ok::<_, Failure>(client.batch_execute("COMMIT").await?)
    };
    match made.await {
        Err(Failure::Server(source))
            if source.code() == Some(&SqlState::INSUFFICIENT_PRIVILEGE) =>
        {
            Err(Failure::NoSchema {
                schema: schema.as_str().to_owned(),
                source,
            })
        }
        result => result,
    }
}

/// Whether the schema is complete. Fails if it has another version than [`VERSION`].
async fn is_current(client: &Client, schema: &SchemaName) -> Result<bool, Failure> {
    let sql = format!(
        "SELECT max(version) FROM {}.schema_version",
        schema.quoted()
    );
    let rows = client.query_typed(&sql, &[]).await?;
    let version: Option<i32> = rows
        .first()
        .ok_or(Failure::Protocol("no version"))?
        .try_get(0)?;
    match version {
        None => Ok(false),
        Some(VERSION) => Ok(true),
        Some(version) => Err(Failure::OtherVersion {
            schema: schema.as_str().to_owned(),
            version,
            known: VERSION,
        }),
    }
}

#[cfg(test)]
mod tests {
    use sha2::{Digest as _, Sha256};

    use super::*;

    #[test]
    fn another_schema_name_is_everywhere() {
        let sql = schema_sql(&SchemaName::try_new("locks").unwrap());
        assert!(!sql.contains("\"pawl\""));
        assert!(sql.contains("CREATE TABLE IF NOT EXISTS \"locks\".sharers"));
        assert!(sql.contains("CREATE OR REPLACE FUNCTION \"locks\".purge"));
    }

    #[test]
    fn the_documents_have_what_an_administrator_needs() {
        let docs = include_str!("../../../docs/backends/postgres.md");
        assert!(docs.contains(&grants_sql(&SchemaName::default(), "app")));
        assert!(docs.contains("cat tables.sql epochs.sql helpers.sql calls.sql upkeep.sql | psql"));
    }

    /// Existing databases keep the functions that they have, so a new text needs a new version once there is a release.
    #[test]
    fn the_text_is_that_of_the_version() {
        let digest = Sha256::digest(FILES.concat())
            .iter()
            .fold(String::new(), |text, byte| format!("{text}{byte:02x}"));
        assert_eq!(
            (VERSION, &*digest),
            (
                1,
                "1b48c4e88b06cbda7147abaf06d1425602449b100fc0907ddb2f0b41cb222a8a"
            ),
            "the SQL changed. Before the first release, put the new digest here. After it, raise VERSION and the versions in the \
             SQL, and decide what becomes of existing schemas."
        );
    }

    #[test]
    fn a_role_is_quoted() {
        let sql = grants_sql(&SchemaName::default(), "a\"b");
        assert!(sql.contains("TO \"a\"\"b\";"));
    }
}
