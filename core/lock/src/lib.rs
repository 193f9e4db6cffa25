//! The lock protocol of Pawl, without a clock, a socket or a driver of its own.
//!
//! Two levels make a lock fast and still safe. A **hold** is a sidecar's ownership of a key at the backend. A **lease**
//! is an application's ownership of the key, and lives inside a hold. One hold serves several leases, one after
//! another, without a round trip. Its backend token `T` and the count `n` of its leases make the fencing tokens `T *
//! 1024 + n`, which increase.
//!
//! # Invariants
//! * Every decision is a function of state, event and `now`. It returns the actions to take and performs none
//!   ([`slot`]).
//! * A lease is valid until its [`Deadline`] at the latest, counted from *before* the request to the backend.
//! * A call with an unknown outcome grants nothing. It is compensated until the outcome is known
//!   ([`backend::Backend::abandon`]).
//! * A lost lease never becomes held again.
//!
//! # Must not depend on
//! Kubernetes types, HTTP, any backend's driver, an async runtime, a clock.

pub mod backend;
pub mod duration;
pub mod lease;
pub mod name;
pub mod observation;
pub mod profile;
pub mod quorum;
pub mod record;
pub mod slot;
pub mod time;
pub mod token;

pub use backend::{Backend, BackendError};
pub use lease::{LeaseRef, LeaseState, LossReason};
pub use name::{HoldId, Key, Namespace, Owner, PolicyName};
pub use time::{Deadline, Instant, Ttl};
pub use token::{BackendToken, FencingToken};
