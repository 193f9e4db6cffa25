//! The leases that applications hold, from their delivery to their end.

pub(super) mod ended;
pub(super) mod get;
pub(super) mod history;
mod leader;
pub(super) mod owner_liveness;
mod release;
pub(super) mod renew;
mod summary;
pub(super) mod table;
