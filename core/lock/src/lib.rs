//! Pawl's lock protocol as pure logic: this crate reads no clock and performs no I/O.
//!
//! Ownership has two levels, which makes locks fast without making them less safe. A **hold** is a
//! sidecar's ownership of a key at the backend. A **lease** is an application's ownership of the
//! key, and exists only within a hold. One hold can serve several leases in a row without a round
//! trip to the backend. The backend assigns a range of fencing tokens to the hold, and its leases
//! get them in turn, so every later lease has a larger one (see [`token`]).
//!
//! # Invariants
//! * Every decision is a function of the state, an event and `now`. It returns actions for the
//!   caller to execute (see [`slot`]).
//! * A lease is never valid past its [`Deadline`], which counts from *before* the request to the
//!   backend was sent.
//! * A call with an unknown outcome never leads to a grant. It is retried until the outcome is
//!   known, or its effects are undone with [`backend::Backend::abandon`].
//! * A lost lease never becomes held again.
//!
//! # Dependencies
//! This crate must not depend on Kubernetes types, HTTP, a database driver, an async runtime or a
//! clock.

pub mod backend;
pub mod breaks;
pub mod duration;
pub mod invisible;
pub mod lease;
pub mod mark;
pub mod name;
pub mod observation;
pub mod permit;
pub mod profile;
pub mod quorum;
pub mod record;
pub mod slot;
pub mod time;
pub mod token;
pub mod url;

pub use backend::{Backend, BackendError};
pub use lease::{LeaseRef, LeaseState, LossReason};
pub use name::{HoldId, Key, KeyPrefix, Namespace, Occurrence, Owner, PolicyName};
pub use time::{Deadline, Instant, Ttl};
pub use token::{BackendToken, FencingToken};
