//! The client's view of a granted lock.

use std::fmt;
use std::time::Duration;

use serde_json::Value;

use crate::clock::{self, BootInstant};

/// A lock that the sidecar has granted. The `Debug` output omits the id, because anyone who knows
/// the id can release the lease.
#[derive(Clone)]
pub struct GrantedLease {
    pub(super) id: String,
    /// One fencing token per key, in the order of the keys.
    tokens: Vec<u64>,
    /// When the grant was received. The lease started no later than this.
    pub received_at: BootInstant,
    /// When the client must stop relying on the lease, unless it is renewed.
    pub deadline: BootInstant,
    /// How long the acquire waited in the queue.
    pub waited: Duration,
}

impl GrantedLease {
    /// Parses the response to an acquire that was sent at `sent_at`. Returns `None` if a required
    /// field is missing.
    pub(super) fn from_grant(keys: &[&str], grant: &Value, sent_at: BootInstant) -> Option<Self> {
        // A response for several keys lists them under `grants`. A response for a single key is
        // itself the grant.
        let grants = grant["grants"]
            .as_array()
            .map_or(std::slice::from_ref(grant), Vec::as_slice);
        let token_for_key = |key: &&str| {
            grants.iter().find(|entry| entry["key"] == **key)?["fencingToken"].as_u64()
        };
        let tokens = keys.iter().map(token_for_key).collect::<Option<Vec<_>>>()?;

        let duration_field = |name: &str| grant[name].as_u64().map(Duration::from_millis);
        let waited = duration_field("waitedMs").unwrap_or_default();

        Some(Self {
            id: grant["leaseId"].as_str()?.to_owned(),
            tokens: (!tokens.is_empty()).then_some(tokens)?,
            received_at: clock::now(),
            // The sidecar received the request after `sent_at` and granted it `waited` later, so
            // this deadline errs on the early side.
            deadline: sent_at + waited + duration_field("expiresInMs")?,
            waited,
        })
    }

    /// Returns whether the lease is still held according to the local clock. Check this right
    /// before a write, and fence the write as well, because the process may be paused between the
    /// check and the write.
    pub fn is_held(&self) -> bool {
        clock::now() < self.deadline
    }

    /// Returns the fencing token of the first (or only) key. Send it with every write.
    pub fn token(&self) -> u64 {
        self.tokens[0]
    }

    /// Returns the fencing tokens, in the order in which the keys were requested.
    pub fn tokens(&self) -> &[u64] {
        &self.tokens
    }
}

impl fmt::Debug for GrantedLease {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("GrantedLease")
            .field("tokens", &self.tokens)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn tokens_follow_the_order_of_the_requested_keys() {
        let grants = json!([{"key": "a", "fencingToken": 1}, {"key": "b", "fencingToken": 2}]);
        let grant = json!({"leaseId": "0123456789abcdef", "grants": grants, "expiresInMs": 5});

        let lease = GrantedLease::from_grant(&["b", "a"], &grant, clock::now()).unwrap();
        assert_eq!(lease.tokens(), [2, 1]);
        assert!(!format!("{lease:?}").contains("abcdef"));

        assert!(GrantedLease::from_grant(&["a", "c"], &grant, clock::now()).is_none());
        assert!(GrantedLease::from_grant(&[], &grant, clock::now()).is_none());
    }
}
