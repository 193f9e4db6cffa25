//! Finds the recovery record of one primary of a Cluster.

use std::sync::Arc;

use pawl_lock::{BackendError, backend::ErrorCategory};

use super::{
    errors::{explain_slots_error, parse_redirect},
    map::parse_slot_ranges,
};
use crate::redis::{
    calls::ScriptClient, connection::RedisConnection, hash_slot, recovery::RecoveryMemory, reply,
};

/// How many names of records there are. That is enough to have several in each hash slot.
const RECORD_COUNT: u32 = 1 << 18;

/// How many records a check tries while their hash slots are migrating.
const MAX_CANDIDATES: usize = 16;

/// One primary's place in its Cluster.
pub(in crate::redis) struct ClusterMember {
    pub(super) address: String,
    pub(in crate::redis) memory: Arc<RecoveryMemory>,
}

impl ClusterMember {
    /// Returns the lowest numbers of the recovery records in this node's hash slots.
    ///
    /// This asks the node itself. After a failover, the sidecar's map may show only one of its
    /// slots, and a record in that slot would be missing as if the node had never been used.
    pub(in crate::redis) async fn record_numbers(
        &self,
        scripts: &ScriptClient,
        connection: &RedisConnection,
    ) -> Result<impl Iterator<Item = u32>, BackendError> {
        let response = connection.call(redis::cmd("CLUSTER").arg("SLOTS")).await;
        let response = response.map_err(|error| explain_slots_error(error, &self.address))?;
        let mut ranges =
            parse_slot_ranges(&response, &self.address).ok_or_else(reply::unexpected_reply)?;

        ranges.retain(|(_, address)| *address == self.address);
        if ranges.is_empty() {
            return Err(self.lost_slots_error());
        }

        let is_served = move |number: &u32| {
            let slot = hash_slot::for_key(&scripts.recovery_record(*number));
            ranges
                .iter()
                .any(|((from, to), _)| (*from..=*to).contains(&slot))
        };
        Ok((0..RECORD_COUNT).filter(is_served).take(MAX_CANDIDATES))
    }

    /// Returns whether a call has failed because its hash slot has left this node, or is leaving.
    pub(in crate::redis) fn is_redirect(&self, error: &BackendError) -> bool {
        parse_redirect(error, &self.address).is_some()
    }

    /// Creates the error for a node without a slot for its record. It causes a refresh of the map.
    pub(in crate::redis) fn lost_slots_error(&self) -> BackendError {
        let message = format!(
            "the Redis Cluster node {} no longer serves its hash slots",
            self.address
        );
        BackendError::not_applied(ErrorCategory::Unavailable, message)
    }
}
