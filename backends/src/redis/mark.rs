//! Reads a mark from the reply of `scripts/read_mark.lua`. `scripts/mark.lua` has its format.
//!
//! The server returns the stored string, because walking a full mark in Lua would block it for
//! twenty times as long.

use std::time::Duration;

use pawl_lock::{
    BackendError, FencingToken,
    mark::{LastSuccess, Mark, OccurrenceDigest, burst_remaining},
};
use redis::Value;

use super::{errors::RedisBackendError, reply};

/// A mark as the server stores it. One that was forgotten has no names and no occurrences.
struct StoredMark<'a> {
    token: u64,
    since_ms: u64,
    owner: &'a str,
    occurrence: &'a str,
    /// Each occurrence with its expiry, which may have passed.
    occurrences: Vec<(OccurrenceDigest, u64)>,
}

/// Decodes the reply `[NOW, MARK]`, and finds out whether the `wanted` occurrence is done. Returns
/// `None` if the key has no mark, or if all of its occurrences have expired.
///
/// # Errors
/// Fails if the reply is malformed, or if any part of the mark has an unknown format.
pub fn decode(
    value: &Value,
    wanted: Option<OccurrenceDigest>,
) -> Result<Option<Mark>, BackendError> {
    let Some([now, stored]) = value.as_sequence() else {
        return Err(reply::unexpected_reply());
    };
    let now_ms: u64 = reply::decode(now, |text| text.parse().ok())?;
    let stored = match stored {
        Value::Nil => return Ok(None),
        Value::BulkString(stored) => stored,
        _ => return Err(reply::unexpected_reply()),
    };

    let unknown_format = || BackendError::from(RedisBackendError::unknown_format());
    let stored = str::from_utf8(stored).ok().and_then(StoredMark::parse);
    let mut stored = stored.ok_or_else(unknown_format)?;

    stored.occurrences.retain(|&(_, expiry)| expiry > now_ms);
    let Some(first_expiry) = stored.occurrences.iter().map(|&(_, expiry)| expiry).min() else {
        return Ok(None);
    };

    let occurrence_count = stored.occurrences.len();
    let first_expiry_in = Duration::from_millis(first_expiry - now_ms);
    let last_success = stored.last_success(now_ms).ok_or_else(unknown_format)?;
    Ok(Some(Mark {
        is_done: (stored.occurrences.iter()).any(|&(digest, _)| Some(digest) == wanted),
        occurrence_count,
        burst_remaining: burst_remaining(occurrence_count, first_expiry_in, last_success.age),
        last_success,
    }))
}

impl<'a> StoredMark<'a> {
    fn parse(text: &'a str) -> Option<Self> {
        let mut lines = text.splitn(4, '\n');
        let [format, token, since] = reply::split_fields(lines.next()?);
        if format.split(';').next() != Some("pawl1") {
            return None;
        }
        let (owner, occurrence) = (lines.next()?, lines.next()?);

        let mut fields = lines.next()?.split_terminator(' ');
        let mut occurrences = Vec::new();
        while let Some(digest) = fields.next() {
            occurrences.push((digest.parse().ok()?, fields.next()?.parse().ok()?));
        }

        Some(Self {
            token: token.parse().ok()?,
            since_ms: since.parse().ok()?,
            owner,
            occurrence,
            occurrences,
        })
    }

    fn last_success(&self, now_ms: u64) -> Option<LastSuccess> {
        Some(LastSuccess {
            occurrence: self.occurrence.parse().ok()?,
            owner: self.owner.parse().ok()?,
            token: FencingToken::try_new(self.token).ok()?,
            at_ms: self.since_ms.try_into().ok()?,
            age: Duration::from_millis(now_ms.saturating_sub(self.since_ms)),
        })
    }
}
