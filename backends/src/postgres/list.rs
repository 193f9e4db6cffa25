//! Lists the keys that may be held, in the order of their rows' ids, and the marks, in the order of
//! their keys. A cursor is such an id or key.

use std::fmt::{self, Display};

use pawl_lock::{
    BackendError, KeyPrefix,
    backend::{KeyInspection, KeyPage, ListedKey},
    mark::ListedMark,
    name::percent,
};
use serde::Deserialize;
use tokio_postgres::types::Type;

use super::{
    calls::{EncodedInspection, SqlCall},
    connection::Connection,
    errors::PostgresError,
    key::decode_key,
    marks::EncodedListedMark,
    schema::SCHEMA_REVISION,
};

/// Selects a page of marks, in the shape of the SQL function `list_keys`. A page is short, because
/// renewals may wait behind it on its connection.
const MARKS_SQL: &str = r#"
    SET LOCAL transaction_read_only = on;
    SELECT "pawl".check_revision($revision, json_build_object(
      'keys', coalesce(json_agg(json_build_array(m.key, json_build_object(
          'occurrence', m.occurrence, 'owner', m.owner, 'token', m.token,
          'at_ms', "pawl".microseconds(m.done_at) / 1000, 'age_ms', "pawl".milliseconds(now() - m.done_at),
          'first', CASE WHEN m.expiries[1] > now() THEN replace(m.digests[1]::text, '-', '') END)))
        FILTER (WHERE starts_with(m.key, $prefix) AND m.keep_until > now()), '[]'),
      'next', CASE WHEN count(*) = $rows THEN max(m.key) END)::text)
    FROM (SELECT * FROM "pawl".marks WHERE scope = $scope AND key > $after ORDER BY key LIMIT $rows) m"#;

/// The number of marks that one page looks at, whatever their prefix.
const MARKS_PER_PAGE: usize = 250;

/// A page with states of the type `S`, and a cursor of the type `C`.
#[derive(Deserialize)]
struct EncodedPage<S, C> {
    keys: Vec<(String, S)>,
    next: Option<C>,
}

impl<S, C: Display> EncodedPage<S, C> {
    fn decode<T>(
        self,
        decode_state: impl Fn(S) -> Result<T, PostgresError>,
    ) -> Result<KeyPage<T>, PostgresError> {
        let keys = self.keys.into_iter().map(|(key, state)| {
            Ok(ListedKey {
                key: decode_key(&key).ok_or(PostgresError::Protocol("invalid key"))?,
                state: Ok(decode_state(state)?),
            })
        });
        Ok(KeyPage {
            keys: keys.collect::<Result<_, PostgresError>>()?,
            next_cursor: self.next.map(|cursor| cursor.to_string()),
        })
    }
}

impl Connection {
    /// Implements [`pawl_lock::Backend::list_keys`].
    pub(super) async fn list_keys(
        &self,
        prefix: &KeyPrefix,
        cursor: Option<&str>,
    ) -> Result<KeyPage<KeyInspection>, BackendError> {
        let first_id = cursor.map_or(Ok(i64::MIN), str::parse);
        let first_id = first_id.map_err(|_| BackendError::stale_cursor())?;

        // The encoding of a key starts with that of each of its prefixes.
        let prefix = percent::encode(prefix.as_str());
        let page: EncodedPage<_, i64> = self
            .call_in_scope(SqlCall::ListKeys, &prefix, &[(&first_id, Type::INT8)])
            .await?;
        page.decode(EncodedInspection::decode)
            .map_err(|error| self.context.backend_error(error))
    }

    /// Implements [`pawl_lock::Backend::list_marks`].
    pub(super) async fn list_marks(
        &self,
        prefix: &KeyPrefix,
        cursor: Option<&str>,
    ) -> Result<KeyPage<ListedMark>, BackendError> {
        let config = &self.context.config;
        let sql = MARKS_SQL
            .replace("$revision", &SCHEMA_REVISION.to_string())
            .replace("$rows", &MARKS_PER_PAGE.to_string())
            .replace("$scope", &literal(config.scope.as_str()))
            .replace("$prefix", &literal(&percent::encode(prefix.as_str())))
            .replace("$after", &literal(cursor.unwrap_or_default()))
            .replace("\"pawl\"", &config.schema.quoted());
        let rows = self.query(&sql).await?;

        let json = rows.first().and_then(|row| row.get::<String>(0).ok());
        let page: Option<EncodedPage<_, String>> =
            json.and_then(|json| serde_json::from_str(&json).ok());
        page.ok_or(PostgresError::Protocol("invalid page of marks"))
            .and_then(|page| page.decode(EncodedListedMark::decode))
            .map_err(|error| self.context.backend_error(error))
    }
}

/// Returns the SQL constant for a text. Every byte is escaped, so none can end the constant or look
/// like a placeholder. Parameters are no option, because only [a simple query](super::query) sets
/// its search path and lock timeout before it is parsed.
fn literal(text: &str) -> String {
    let escaped = fmt::from_fn(|f| text.bytes().try_for_each(|byte| write!(f, "\\x{byte:02x}")));
    format!("E'{escaped}'")
}
