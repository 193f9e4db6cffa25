//! Builds the calls to the SQL functions for [break notes](pawl_lock::breaks), and parses their
//! responses.

use std::time::Duration;

use pawl_lock::{
    BackendError, BackendToken, Key,
    breaks::{BreakWrite, BreakableHold},
};
use serde::Deserialize;
use tokio_postgres::types::Type;

use super::{
    calls::{SqlCall, lock_mode},
    connection::{Connection, SqlParam},
    errors::PostgresError,
    listener::LINGER,
};

/// A hold as the SQL function `read_breaks` encodes it.
#[derive(Deserialize)]
struct EncodedHold {
    hold: Option<String>,
    shared: bool,
    first: u64,
    left_ms: u64,
    note: Option<String>,
}

impl EncodedHold {
    fn decode(self) -> Option<BreakableHold> {
        Some(BreakableHold {
            id: self.hold.map(|id| id.parse()).transpose().ok()?,
            mode: lock_mode(self.shared),
            token: BackendToken::starting_at(self.first).ok()?,
            expires_in: Duration::from_millis(self.left_ms),
            is_lost: false,
            note: self.note.and_then(|note| note.parse().ok()),
        })
    }
}

impl Connection {
    pub(super) async fn read_breaks(&self, key: &Key) -> Result<Vec<BreakableHold>, BackendError> {
        let holds: Vec<EncodedHold> = self.call_for_key(SqlCall::ReadBreaks, key, &[]).await?;

        let holds: Option<_> = holds.into_iter().map(EncodedHold::decode).collect();
        holds.ok_or_else(|| {
            self.context
                .backend_error(PostgresError::Protocol("invalid hold"))
        })
    }

    pub(super) async fn write_break(&self, write: &BreakWrite) -> Result<(), BackendError> {
        // A response is often followed by the next request, which would wait for a renewal.
        let _listening = (!write.note.is_request()).then(|| self.listener.activate_for(LINGER));

        let extra_params: [SqlParam<'_>; 2] = [
            (&write.hold.to_string(), Type::TEXT),
            (&write.note.to_string(), Type::TEXT),
        ];
        self.call_for_key(SqlCall::WriteBreak, &write.key, &extra_params)
            .await
    }
}
