//! The calls to the backends.

mod capacity;
mod executor;
pub(super) mod in_flight;
pub(super) mod query;
pub(super) mod queues;
mod renewal_window;
pub(super) mod window;
