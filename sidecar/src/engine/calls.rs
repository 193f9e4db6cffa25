//! Admits, queues, times out and measures every call to a backend, and explains its errors.
//!
//! Only this module can reach a [`pawl_lock::Backend`], so a new kind of call gets all of these
//! rules. A [call](call::Call) is that of a slot, or a *query*, which belongs to no slot.
//!
//! 1. The first query of a request is refused while the backend is overloaded ([`queries`]).
//! 2. The [`executor`] sends a call if its backend has room, and otherwise [`queues`] it.
//! 3. It polls the call until its response or its timeout, even if the caller has left.
//! 4. The backend's [`client`] explains the error, and records the call.
//!
//! A health check skips the first three steps, because it has to run during an overload too.

pub(super) mod call;
mod capacity;
pub(super) mod client;
mod errors;
pub(super) mod executor;
mod in_flight;
pub(super) mod queries;
mod queues;
mod renewal_window;
pub(super) mod usage;
pub(super) mod window;
