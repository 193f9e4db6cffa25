//! Decides whether the sidecar may run the code in a schema.
//!
//! Pawl's functions run with the rights of the sidecar's login. So do the triggers on its tables,
//! and those on a table to which a deletion cascades. Whoever can change any of them can therefore
//! act as that login. The *trusted* roles may: the login itself, the database's owner, superusers,
//! and the roles that the policy names.

use std::time::Duration;

use tokio_postgres::Client;

use super::{
    config::PostgresConfig,
    errors::{PostgresError, sanitize_message},
    query::query_with_lock_timeout,
};

/// Selects a role that is not trusted but controls code in the schema, and what it controls. This
/// reads only the catalog. It finds the schema's objects through `pg_depend`, which has an index for
/// that.
///
/// A trigger has no owner, and its condition can hide any call in a string. So a trigger that is not
/// one of Pawl's own is selected without a role.
const UNTRUSTED_ROLE_SQL: &str = "
    SET LOCAL jit = off;
    WITH trusted AS (
      SELECT r.oid FROM pg_roles r, pg_database d
      WHERE d.datname = current_database()
        AND (r.rolsuper OR r.oid = d.datdba OR r.rolname = ANY ($roles)
             OR r.rolname IN (current_user, session_user, 'pg_database_owner'))
    ), namespace AS (
      SELECT oid, nspowner, nspacl FROM pg_namespace WHERE nspname = $schema
    ), objects AS (
      SELECT classid, objid FROM pg_depend
      WHERE refclassid = 'pg_namespace'::regclass AND refobjid = (SELECT oid FROM namespace)
    ), tables AS (
      SELECT c.oid, c.relname, c.relowner, c.relacl FROM objects o JOIN pg_class c ON c.oid = o.objid
      WHERE o.classid = 'pg_class'::regclass
    ), rights (holder, description) AS (
      SELECT nspowner, 'owns it' FROM namespace
      UNION ALL
      SELECT a.grantee, 'may create objects in it' FROM namespace, aclexplode(nspacl) a
      WHERE a.privilege_type = 'CREATE'
      UNION ALL
      SELECT relowner, 'owns its table ' || relname FROM tables
      UNION ALL
      SELECT a.grantee, 'may create triggers on its table ' || relname FROM tables, aclexplode(relacl) a
      WHERE a.privilege_type = 'TRIGGER'
      UNION ALL
      SELECT a.grantee, 'may create foreign keys to its table ' || t.relname
      FROM tables t,
        LATERAL (SELECT t.relacl UNION ALL SELECT attacl FROM pg_attribute WHERE attrelid = t.oid) l (acl),
        aclexplode(l.acl) a
      WHERE a.privilege_type = 'REFERENCES'
      UNION ALL
      SELECT c.relowner, 'has a foreign key to its table ' || t.relname
      FROM tables t JOIN pg_trigger g ON g.tgrelid = t.oid JOIN pg_class c ON c.oid = g.tgconstrrelid
      UNION ALL
      SELECT p.proowner, 'owns its function ' || p.proname FROM objects o JOIN pg_proc p ON p.oid = o.objid
      WHERE o.classid = 'pg_proc'::regclass
      UNION ALL
      SELECT t.typowner, 'owns its type ' || t.typname FROM objects o JOIN pg_type t ON t.oid = o.objid
      WHERE o.classid = 'pg_type'::regclass
      UNION ALL
      SELECT NULL, g.tgname FROM tables t JOIN pg_trigger g ON g.tgrelid = t.oid
      WHERE NOT g.tgisinternal AND NOT (
        (('pg_proc'::regclass::oid, g.tgfoid) IN (SELECT classid, objid FROM objects))
        AND (g.tgqual IS NULL OR pg_get_triggerdef(g.oid) ~ ('^CREATE TRIGGER deleted AFTER DELETE ON [^ ]+ '
          'FOR EACH ROW WHEN [(]+old.heartbeat IS NOT NULL[)]+ EXECUTE FUNCTION [^ ]+$')))
    )
    SELECT CASE holder WHEN 0 THEN 'PUBLIC' ELSE pg_get_userbyid(holder) END, description
    FROM rights WHERE holder IS NULL OR holder NOT IN (SELECT oid FROM trusted) LIMIT 1";

/// Switches to a trusted role whose rights the login inherits, and that may create or replace the
/// schema's objects. Prefers a role that the policy names to the database's owner. A superuser is a
/// member of every role, and stays itself.
const SET_SHARED_OWNER_SQL: &str = "
    SELECT set_config('role', (
      SELECT coalesce((
        SELECT r.rolname FROM pg_roles r, pg_database d
        WHERE d.datname = current_database() AND (r.oid = d.datdba OR r.rolname = ANY ($roles))
          AND current_setting('is_superuser') = 'off'
          AND pg_has_role(r.oid, 'USAGE')
          AND pg_has_role(r.oid, CASE WHEN current_setting('server_version_num')::int >= 160000
                                      THEN 'SET' ELSE 'MEMBER' END)
          AND coalesce(has_schema_privilege(r.oid, to_regnamespace(quote_ident($schema)), 'CREATE'),
                       has_database_privilege(r.oid, d.oid, 'CREATE'))
          AND NOT EXISTS (SELECT FROM pg_proc p WHERE p.pronamespace = to_regnamespace(quote_ident($schema))
                          AND NOT pg_has_role(r.oid, p.proowner, 'USAGE'))
        ORDER BY array_position($roles, r.rolname) LIMIT 1
      ), current_user)), true)";

/// Fails if a role that is not trusted controls code in the schema. A missing schema passes.
///
/// Reading a trigger's condition locks its table, for which this waits up to `lock_timeout`.
pub(super) async fn check(
    client: &Client,
    config: &PostgresConfig,
    lock_timeout: Duration,
) -> Result<(), PostgresError> {
    let sql = fill_in(UNTRUSTED_ROLE_SQL, config);
    let rows = query_with_lock_timeout(client, lock_timeout, &sql).await?;
    let Some(row) = rows.first() else {
        return Ok(());
    };

    let schema = config.schema.as_str().to_owned();
    let description = sanitize_message(&row.get::<String>(1)?);
    Err(match row.optional::<String>(0)? {
        Some(role) => PostgresError::UntrustedSchema {
            schema,
            role: sanitize_message(&role),
            right: description,
        },
        None => PostgresError::UnknownTrigger {
            schema,
            trigger: description,
        },
    })
}

/// Returns a statement after which the objects that the transaction creates belong to a trusted
/// role of which the login is a member, if there is one. The role's other members can then use the
/// objects too, and the login can be dropped.
pub(super) fn set_shared_owner_sql(config: &PostgresConfig) -> String {
    fill_in(SET_SHARED_OWNER_SQL, config)
}

/// Replaces `$schema` and `$roles` with literals.
fn fill_in(sql: &str, config: &PostgresConfig) -> String {
    let literal = |text: &str| format!("E'{}'", text.replace('\\', r"\\").replace('\'', "''"));
    let roles: Vec<String> = config
        .trusted_roles
        .iter()
        .map(|role| literal(role))
        .collect();

    sql.replace("$schema", &literal(config.schema.as_str()))
        .replace("$roles", &format!("ARRAY[{}]::name[]", roles.join(", ")))
}
