//! The methods of the [`Engine`](super::Engine), grouped by operation.

pub(super) mod acquire;
pub(super) mod apply_policy;
pub(super) mod break_lease;
pub(super) mod find_policy;
pub(super) mod get_lease;
pub(super) mod grant;
pub(super) mod handle;
mod history;
pub(super) mod inspect;
pub(super) mod leader;
pub(super) mod list_keys;
pub(super) mod mark;
pub(super) mod multi_key;
pub(super) mod once;
pub(super) mod overview;
pub(super) mod owner_liveness;
pub(super) mod permit;
pub(super) mod query;
pub(super) mod release;
pub(super) mod renew;
pub(super) mod request_break;
