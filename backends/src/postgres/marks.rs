//! Builds the calls to the SQL functions for [marks](pawl_lock::mark), and parses their responses.

use std::time::Duration;

use pawl_lock::{
    BackendError, FencingToken, Key, Occurrence,
    mark::{
        LastSuccess, ListedMark, MAX_OCCURRENCES, Mark, MarkChange, MarkRequest, MarkResponse,
        OccurrenceDigest, burst_remaining,
    },
    name::percent,
};
use serde::Deserialize;
use tokio_postgres::types::Type;

use super::{
    calls::{SqlCall, to_millis},
    connection::{Connection, SqlParam},
    errors::PostgresError,
    key::{decode_owner, encode_owner},
};

const INVALID_MARK: PostgresError = PostgresError::Protocol("invalid mark");

/// A mark as the SQL function `inspect_mark` encodes it.
#[derive(Deserialize)]
struct EncodedMark {
    is_done: bool,
    count: usize,
    first_expiry_in_ms: u64,
    #[serde(flatten)]
    last_success: EncodedSuccess,
}

/// A mark in a [list](super::list).
#[derive(Deserialize)]
pub(super) struct EncodedListedMark {
    /// The digest of its first entry, unless that has expired.
    first: Option<String>,
    #[serde(flatten)]
    last_success: EncodedSuccess,
}

/// The newest run of a mark. Like the owner, the occurrence is percent-encoded.
#[derive(Deserialize)]
struct EncodedSuccess {
    occurrence: String,
    owner: String,
    token: u64,
    at_ms: i64,
    age_ms: u64,
}

impl EncodedMark {
    fn decode(self) -> Result<Mark, PostgresError> {
        let first_expiry_in = Duration::from_millis(self.first_expiry_in_ms);
        let last_success = self.last_success.decode().ok_or(INVALID_MARK)?;
        Ok(Mark {
            is_done: self.is_done,
            occurrence_count: self.count,
            burst_remaining: burst_remaining(self.count, first_expiry_in, last_success.age),
            last_success,
        })
    }
}

impl EncodedListedMark {
    pub(super) fn decode(self) -> Result<ListedMark, PostgresError> {
        let last_success = self.last_success.decode().ok_or(INVALID_MARK)?;
        let first = self.first.and_then(|digest| digest.parse().ok());
        Ok(ListedMark::new(last_success, first))
    }
}

impl EncodedSuccess {
    fn decode(self) -> Option<LastSuccess> {
        Some(LastSuccess {
            occurrence: percent::decode(&self.occurrence).ok()?.parse().ok()?,
            owner: decode_owner(&self.owner)?,
            token: FencingToken::try_new(self.token).ok()?,
            at_ms: self.at_ms,
            age: Duration::from_millis(self.age_ms),
        })
    }
}

impl Connection {
    pub(super) async fn read_mark(
        &self,
        key: &Key,
        occurrence: Option<&Occurrence>,
    ) -> Result<Option<Mark>, BackendError> {
        let digest = occurrence.map(|occurrence| OccurrenceDigest::of(occurrence).to_string());
        let mark: Option<EncodedMark> = self
            .call_for_key(SqlCall::ReadMark, key, &[(&digest, Type::TEXT)])
            .await?;

        let mark = mark.map(EncodedMark::decode).transpose();
        mark.map_err(|error| self.context.backend_error(error))
    }

    pub(super) async fn change_mark(
        &self,
        request: &MarkRequest,
    ) -> Result<MarkResponse, BackendError> {
        let key = &request.key;
        let hold = request.hold.to_string();
        let token = request.token.get().cast_signed();

        let is_applied = match &request.change {
            MarkChange::Add {
                occurrence,
                owner,
                keep,
            } => {
                let extra_params: [SqlParam<'_>; 7] = [
                    (&hold, Type::TEXT),
                    (&token, Type::INT8),
                    (&OccurrenceDigest::of(occurrence).to_string(), Type::TEXT),
                    (&to_millis(*keep), Type::INT8),
                    (&(MAX_OCCURRENCES as u64).cast_signed(), Type::INT8),
                    (&encode_owner(owner), Type::TEXT),
                    (&percent::encode(occurrence.as_str()), Type::TEXT),
                ];
                self.call_for_key(SqlCall::AddToMark, key, &extra_params)
                    .await?
            }
            MarkChange::ForgetOccurrence(occurrence) => {
                let extra_params: [SqlParam<'_>; 3] = [
                    (&hold, Type::TEXT),
                    (&token, Type::INT8),
                    (&OccurrenceDigest::of(occurrence).to_string(), Type::TEXT),
                ];
                self.call_for_key(SqlCall::ForgetOccurrence, key, &extra_params)
                    .await?
            }
            MarkChange::Forget => {
                self.call_for_key(
                    SqlCall::ForgetMark,
                    key,
                    &[(&hold, Type::TEXT), (&token, Type::INT8)],
                )
                .await?
            }
        };

        Ok(if is_applied {
            MarkResponse::Applied
        } else {
            MarkResponse::NotOwner
        })
    }
}
