//! Finds the recovery record of one primary of a Cluster.

use std::sync::Arc;

use pawl_lock::{BackendError, backend::ErrorCategory};

use super::{
    errors::parse_redirect,
    shard::{find_own_shard, list_shards},
};
use crate::redis::{calls::ScriptClient, connection::RedisConnection, recovery::RecoveryMemory};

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
    ) -> Result<impl Iterator<Item = u32> + Clone, BackendError> {
        let shards = list_shards(connection, &self.address).await?;
        let own = find_own_shard(&shards, connection, &self.address, scripts).await?;
        let own = own.ok_or_else(|| self.lost_slots_error())?;

        Ok(shards[own].record_numbers(scripts).take(MAX_CANDIDATES))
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
