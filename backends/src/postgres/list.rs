//! Lists the keys that may be held, in the order of their rows' ids. A cursor is such an id.

use pawl_lock::{
    BackendError, KeyPrefix,
    backend::{KeyPage, ListedKey},
    name::percent,
};
use serde::Deserialize;
use tokio_postgres::types::Type;

use super::{
    calls::{EncodedInspection, SqlCall},
    connection::Connection,
    errors::PostgresError,
    key::decode_key,
};

/// The response of the SQL function `list_keys`.
#[derive(Deserialize)]
struct EncodedPage {
    keys: Vec<(String, EncodedInspection)>,
    next: Option<i64>,
}

impl EncodedPage {
    fn decode(self) -> Result<KeyPage, PostgresError> {
        let keys = self.keys.into_iter().map(|(key, inspection)| {
            Ok(ListedKey {
                key: decode_key(&key).ok_or(PostgresError::Protocol("invalid key"))?,
                inspection: Ok(inspection.decode()?),
            })
        });
        Ok(KeyPage {
            keys: keys.collect::<Result<_, PostgresError>>()?,
            next_cursor: self.next.map(|id| id.to_string()),
        })
    }
}

impl Connection {
    /// Implements [`pawl_lock::Backend::list_keys`].
    pub(super) async fn list_keys(
        &self,
        prefix: &KeyPrefix,
        cursor: Option<&str>,
    ) -> Result<KeyPage, BackendError> {
        let first_id = cursor.map_or(Ok(i64::MIN), str::parse);
        let first_id = first_id.map_err(|_| BackendError::stale_cursor())?;

        // The encoding of a key starts with that of each of its prefixes.
        let prefix = percent::encode(prefix.as_str());
        let page: EncodedPage = self
            .call_in_scope(SqlCall::ListKeys, &prefix, &[(&first_id, Type::INT8)])
            .await?;
        page.decode()
            .map_err(|error| self.context.backend_error(error))
    }
}
