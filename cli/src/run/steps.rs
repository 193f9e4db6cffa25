//! A lock across the steps of a script: `pawl acquire`, `pawl run --lease` and `pawl release`.
//!
//! * `pawl acquire` starts the **holder** in a session of its own, and exits once that has the
//!   lease ([`acquire`](mod@acquire)). Only the holder ends the lease, and only when no step is
//!   running ([`holder`]).
//! * The holder listens on a socket in a private [`directory`], whose path is `PAWL_LEASE`. It
//!   leaves the outcome there, for a `pawl release` that may come much later.
//! * A **step** is a run with a wrapper and a guard of its own ([`step`]). It gets the deadline and
//!   the loss directly from the sidecar, so a holder that is stopped or dead cannot delay its end.
//!   For the same reason, `pawl release --stop` creates a file, which each step's guard polls.
//!
//! A step's processes inherit its connection to the holder, so the step counts as running for as
//! long as any of them lives. They also inherit the socket of the lease, which therefore outlasts
//! the holder (invariant: The work stops before the lock moves).

pub(super) use self::{acquire::run_holder, directory::LeaseDirectory};
pub(crate) use self::{
    acquire::{AcquireOptions, acquire},
    release::release,
    step::{StepOptions, run_step},
};

mod acquire;
mod directory;
mod holder;
mod protocol;
mod release;
mod step;
