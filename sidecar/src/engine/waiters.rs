//! The callers that wait for a lease, from their admission to their grant or refusal.

mod acquire;
pub(super) mod grant;
pub(super) mod handle;
mod history;
mod multi_key;
pub(super) mod table;
