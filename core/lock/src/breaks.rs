//! Requests to break a lease of another sidecar, and their responses.
//!
//! Only the holder's sidecar knows until when an owner relies on its lease, so only that sidecar
//! may end it. Any other one stores a request in the hold's [`BreakNote`], and polls until the
//! holder's sidecar has replaced it with a response. The note ends with its hold.
//!
//! A request names one lease by its fencing token, and hits only a lease that was granted before
//! the request was stored. That is certain for the token that the server has, and for one that an
//! earlier response has listed. For any other token, the response lists the hold's current leases
//! with their ages, and a second request can name one of them.

use std::{fmt, str::FromStr, time::Duration};

use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use serde::{Deserialize, Serialize};

use crate::{
    BackendToken, FencingToken, HoldId, Key, Owner,
    lease::LockMode,
    name::percent,
    record::codec::{millis, text},
};

/// The maximum length of the reason for a break, in characters.
pub const MAX_REASON_CHARS: usize = 500;

/// The maximum number of leases that a response lists.
pub const MAX_REPORTED_LEASES: usize = 8;

/// The bytes that a note must not contain, because Redis entries use them as separators.
const ESCAPED: &AsciiSet = &CONTROLS.add(b'%').add(b' ').add(b';');

/// The latest request or response of a hold.
///
/// Its text form, which every backend stores, is the revision, a comma, and percent-encoded JSON.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct BreakNote {
    /// Counts the hold's notes from 1. It is odd for a request, and even for a response.
    #[serde(skip)]
    pub revision: u32,
    /// The token of the lease to break.
    #[serde(with = "token")]
    pub token: FencingToken,
    /// The request or the response.
    #[serde(flatten)]
    pub message: BreakMessage,
}

/// What a [`BreakNote`] says.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "camelCase")]
pub enum BreakMessage {
    /// The lease is to be broken.
    Request {
        /// Why, for the log and the owner.
        reason: String,
    },
    /// The lease has been broken.
    Broken(BrokenLease),
    /// The hold has no lease with that token that is certainly older than the request.
    NotFound {
        /// At most [`MAX_REPORTED_LEASES`] of its leases: any with that token, and the oldest.
        leases: Vec<ReportedLease>,
        /// How many further leases it has.
        omitted: usize,
    },
}

/// A lease that has just been broken.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct BrokenLease {
    /// The display name of the lease's owner.
    #[serde(with = "text")]
    pub owner: Owner,
    /// How long the key stays closed for that owner. A release by the owner shortens this. A
    /// `minHold` or another shared lease can keep the key closed for longer.
    #[serde(rename = "freeInMs", with = "millis")]
    pub free_in: Duration,
}

/// A lease, as its own sidecar reports it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ReportedLease {
    /// The display name of the lease's owner.
    #[serde(with = "text")]
    pub owner: Owner,
    /// The lease's own token.
    #[serde(with = "token")]
    pub token: FencingToken,
    /// The lease's age before the response was stored, by its sidecar's boot clock.
    #[serde(rename = "heldForMs", with = "millis")]
    pub held_for: Duration,
}

/// A hold, as [`crate::Backend::read_breaks`] returns it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BreakableHold {
    /// The id of the hold, or `None` if only its `minHold` or its lock delay remains.
    pub id: Option<HoldId>,
    /// Whether the hold is exclusive or shared.
    pub mode: LockMode,
    /// The hold's current token.
    pub token: BackendToken,
    /// The time until the hold expires unless it is renewed.
    pub expires_in: Duration,
    /// Whether the hold has expired. [`Self::expires_in`] is then the rest of its lock delay, after
    /// which another call removes it.
    pub is_lost: bool,
    /// The hold's note, if it has one that this version can parse.
    pub note: Option<BreakNote>,
}

/// The request for [`crate::Backend::write_break`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BreakWrite {
    /// The locked key.
    pub key: Key,
    /// The hold that the note is for.
    pub hold: HoldId,
    /// The new note.
    pub note: BreakNote,
}

/// The error for a text that is not a [`BreakNote`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("expected a revision, a comma and percent-encoded JSON")]
pub struct InvalidNoteError;

/// Returns whether a lease whose age another machine has reported is certainly older than `waited`.
/// This compares two durations, and allows for clocks whose rates differ by 1 %.
pub fn is_older_than(held_for: Duration, waited: Duration) -> bool {
    held_for.saturating_sub(held_for / 100) > waited
}

impl BreakNote {
    /// Creates the request that follows a hold's `previous` note.
    pub fn request(previous: Option<&Self>, token: FencingToken, reason: &str) -> Self {
        let previous_revision = previous.map_or(0, |note| note.revision);
        Self {
            revision: previous_revision.saturating_add(1) | 1,
            token,
            message: BreakMessage::Request {
                reason: reason.to_owned(),
            },
        }
    }

    /// Creates the response to this request.
    #[must_use]
    pub const fn response(&self, message: BreakMessage) -> Self {
        Self {
            revision: self.revision.saturating_add(1),
            token: self.token,
            message,
        }
    }

    /// Returns whether the note is a response that lists a lease with this token.
    pub fn lists(&self, token: FencingToken) -> bool {
        match &self.message {
            BreakMessage::NotFound { leases, .. } => leases.iter().any(|it| it.token == token),
            _ => false,
        }
    }

    /// Returns whether the note still awaits its response.
    pub const fn is_request(&self) -> bool {
        matches!(self.message, BreakMessage::Request { .. })
    }
}

impl fmt::Display for BreakNote {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let json = serde_json::to_string(self).map_err(|_| fmt::Error)?;
        let encoded = utf8_percent_encode(&json, ESCAPED);
        write!(f, "{},{encoded}", self.revision)
    }
}

impl FromStr for BreakNote {
    type Err = InvalidNoteError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (revision, encoded) = text.split_once(',').ok_or(InvalidNoteError)?;
        let json = percent::decode(encoded).map_err(|_| InvalidNoteError)?;
        Ok(Self {
            revision: revision.parse().map_err(|_| InvalidNoteError)?,
            ..serde_json::from_str(&json).map_err(|_| InvalidNoteError)?
        })
    }
}

/// Encodes a fencing token as a number.
mod token {
    use serde::{Deserialize as _, Deserializer, Serializer, de::Error};

    use crate::FencingToken;

    #[expect(clippy::trivially_copy_pass_by_ref, reason = "serde's signature")]
    pub(super) fn serialize<S: Serializer>(token: &FencingToken, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_u64(token.get())
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(
        from: D,
    ) -> Result<FencingToken, D::Error> {
        FencingToken::try_new(u64::deserialize(from)?).map_err(D::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Other versions read these texts, so they must not change.
    #[test]
    fn each_kind_of_note_has_a_fixed_text() {
        let token = FencingToken::try_new(2048).unwrap();
        let owner = Owner::try_new("job 7").unwrap();
        let request = BreakNote::request(None, token, "100%; ä\n");
        let not_found = request.response(BreakMessage::NotFound {
            leases: vec![ReportedLease {
                owner: owner.clone(),
                token: FencingToken::try_new(2049).unwrap(),
                held_for: Duration::from_millis(30),
            }],
            omitted: 3,
        });
        let second_request = BreakNote::request(Some(&not_found), token, "r");
        let broken = second_request.response(BreakMessage::Broken(BrokenLease {
            owner,
            free_in: Duration::from_secs(9),
        }));

        for (note, text) in [
            (
                request,
                r#"1,{"token":2048,"kind":"request","reason":"100%25%3B%20%C3%A4\n"}"#,
            ),
            (
                not_found,
                r#"2,{"token":2048,"kind":"notFound","leases":[{"owner":"job%207","token":2049,"heldForMs":30}],"omitted":3}"#,
            ),
            (
                broken,
                r#"4,{"token":2048,"kind":"broken","owner":"job%207","freeInMs":9000}"#,
            ),
        ] {
            assert_eq!(note.to_string(), text);
            assert_eq!(text.parse(), Ok(note));
        }
    }

    #[test]
    fn a_later_field_is_ignored_and_a_later_kind_is_no_note() {
        let parse = |text: &str| text.parse::<BreakNote>();

        let note = parse(r#"1,{"token":1,"kind":"request","reason":"r","by":"ann"}"#);
        assert!(note.unwrap().is_request());
        assert_eq!(
            parse(r#"1,{"token":1,"kind":"pause"}"#),
            Err(InvalidNoteError)
        );
    }
}
