//! Reports who holds and waits for keys. Nothing here changes a lock.

mod key;
pub(super) mod list_keys;
mod overview;
pub(super) mod policy_status;
