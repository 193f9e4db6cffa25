//! Reads the slot map from a node, and corrects the address that it gives for itself (see
//! [`super::shard`]).

use std::sync::Arc;

use futures::future::select_ok;
use pawl_lock::{BackendError, backend::ErrorCategory};
use tokio::time::timeout;

use super::{
    MAP_REQUEST_TIMEOUT, RedisClusterBackend,
    map::SlotRanges,
    shard::{ListedNode, Shard, find_own_shard, has_unknown_host, list_shards},
};
use crate::redis::connection::{
    RedisConnection, RedisConnectionManager, RedisEndpoint, ServerKind,
};

/// How many other nodes are asked for a seed's address at once, so that a dead one costs no time.
const ADDRESS_REQUESTS: usize = 2;

impl RedisClusterBackend {
    /// Returns the slot ranges that the node at `address` knows, over a temporary connection.
    pub(super) async fn fetch_slot_ranges(
        &self,
        address: &str,
    ) -> Result<SlotRanges, BackendError> {
        let (connection, mut shards) = self.request_shards(address).await?;

        // A node that cannot serve any key yet still knows the other nodes.
        let own = find_own_shard(&shards, &connection, address, &self.scripts);
        if let Ok(Ok(Some(own))) = timeout(MAP_REQUEST_TIMEOUT, own).await
            && let Some(current) = self.current_address(&shards, own, address).await
        {
            shards[own].primary.address = current;
        }

        let ranges = shards.iter().flat_map(|shard| {
            let slots = shard.slots.iter();
            slots.map(|slots| (*slots, shard.primary.address.clone()))
        });
        Ok(ranges.collect())
    }

    /// Returns the address of the primary of `shards[own]`, which has responded at `reached_at`.
    ///
    /// A seed may be a Service that leads to another node each time, so other nodes are asked where
    /// they reach that primary. Returns `None` if they do not tell.
    async fn current_address(
        &self,
        shards: &[Shard],
        own: usize,
        reached_at: &str,
    ) -> Option<String> {
        let primary = &shards[own].primary;
        let mut requests = Vec::new();
        if primary.address != reached_at && self.seeds.iter().any(|seed| seed == reached_at) {
            for other in other_nodes(shards, primary).take(ADDRESS_REQUESTS) {
                requests.push(Box::pin(self.request_shards(&other.address)));
            }
        }
        if requests.is_empty() {
            return Some(reached_at.to_owned());
        }

        let ((_, shards), _) = select_ok(requests).await.ok()?;
        let mut primaries = shards.into_iter().map(|shard| shard.primary);
        let listed = primaries.find(|node| node.id.is_some() && node.id == primary.id)?;
        Some(listed.address)
    }

    /// Dials a node, and sends it `CLUSTER SLOTS`.
    async fn request_shards(
        &self,
        address: &str,
    ) -> Result<(Arc<RedisConnection>, Vec<Shard>), BackendError> {
        let endpoint = self
            .node_config(address)
            .endpoint()
            .map_err(|error| BackendError::not_applied(ErrorCategory::Config, error.to_string()))?;
        let endpoint = RedisEndpoint {
            kind: ServerKind::ClusterNode,
            ..endpoint
        };

        let request = async {
            let connection = RedisConnectionManager::new(endpoint, None)
                .connection()
                .await?;
            let shards = list_shards(&connection, address).await?;
            Ok((connection, shards))
        };
        timeout(MAP_REQUEST_TIMEOUT, request)
            .await
            .unwrap_or_else(|_| {
                let message = format!("the Redis Cluster node {address} is not responding");
                Err(BackendError::not_applied(
                    ErrorCategory::Connection,
                    message,
                ))
            })
    }
}

/// Returns all nodes with a host but `except`, the primaries first.
fn other_nodes<'a>(
    shards: &'a [Shard],
    except: &'a ListedNode,
) -> impl Iterator<Item = &'a ListedNode> {
    let primaries = shards.iter().map(|shard| &shard.primary);
    let replicas = shards.iter().flat_map(|shard| &shard.replicas);
    primaries
        .chain(replicas)
        .filter(move |node| *node != except && !has_unknown_host(&node.address))
}
