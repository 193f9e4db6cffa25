//! The bodies of the HTTP API's responses and events, which the sidecar writes and `pawl` reads.
//! `docs/openapi.yaml` specifies them.
//!
//! # Invariants
//! * Members are written in the order of the fields, so a new field goes last.
//! * A reader accepts unknown members. Codes, reasons, modes and states are text, so it accepts
//!   unknown ones too. A new field needs a default, because an older sidecar does not send it.
//! * A writer copies nothing. Text is borrowed, and the type of a long list is a parameter, so that
//!   it can be a [`LazyList`]. A reader gets owned text and a `Vec`.
//!
//! # Must not depend on
//! Any other crate of the workspace, HTTP or an async runtime.

use std::borrow::Cow;

use serde::{Deserialize, Serialize, Serializer};

pub use self::{
    key::{Holder, KeyPage, KeyState, ListedKey, RecoveryPause},
    lease::{Broken, Expiry, Grant, KeyToken, LeaseState, Loss, Queued},
    overview::{ListedHold, ListedLease, ListedWaiter, Overview, OverviewList},
    problem::Problem,
    run::{Forgotten, MarkedKey, RunState, Success},
    status::{Finding, PolicyStatus, RefusedFile, Status, StatusPause},
    timestamp::Timestamp,
};

mod key;
mod lease;
mod overview;
mod problem;
mod run;
mod status;
mod timestamp;

/// The value of a member that is a string.
pub type Text<'a> = Cow<'a, str>;

/// An array whose items are created one at a time, while it is written.
#[derive(Debug)]
pub struct LazyList<I>(pub I);

impl<I: Iterator<Item: Serialize> + Clone> Serialize for LazyList<I> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self.0.clone())
    }
}

/// The response to `GET /v1/version`.
#[derive(Debug, Serialize, Deserialize)]
pub struct Version<'a> {
    /// The sidecar's version, such as `1.2.3`.
    pub version: Text<'a>,
}

/// Returns whether a member that is omitted at its default value has that value.
fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}
