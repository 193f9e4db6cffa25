//! The errors that only cluster nodes return.

use std::error::Error as _;

use pawl_lock::{
    BackendError,
    backend::{CallOutcome, ErrorCategory, status_reasons},
};
use redis::RedisError;

use super::shard::node_address;

/// A node's response to a call for a hash slot that it cannot serve.
pub(super) enum ClusterRedirect {
    /// The node with this address now serves the slot.
    Moved(String),
    /// The slot is being migrated to another node.
    Migrating,
}

/// Returns the redirect that caused an error of the node at `queried_address`, if any.
pub(super) fn parse_redirect(
    error: &BackendError,
    queried_address: &str,
) -> Option<ClusterRedirect> {
    let error = error.source()?.downcast_ref::<RedisError>()?;
    match error.code()? {
        "MOVED" => {
            let (address, _) = error.redirect_node()?;
            let (host, port) = address.rsplit_once(':')?;
            node_address(host, port.parse().ok()?, queried_address).map(ClusterRedirect::Moved)
        }
        "ASK" | "TRYAGAIN" => Some(ClusterRedirect::Migrating),
        _ => None,
    }
}

/// Creates the error for a call that was still redirected when its retries ended.
pub(super) fn unfinished_migration_error(slot: u16) -> BackendError {
    let message = format!(
        "Redis Cluster slot {slot} is still migrating to another node: wait for the resharding to \
         finish or, if it was interrupted, run `redis-cli --cluster fix`"
    );
    BackendError::not_applied(ErrorCategory::Unavailable, message)
}

/// Creates the error for the keys of a primary that the Cluster lists with the host `?`.
pub(super) fn unknown_host_error(address: &str) -> BackendError {
    let message = format!(
        "the Redis Cluster lists a primary without a host ({address}), so its keys cannot be \
         locked: set cluster-announce-hostname on each node, or cluster-preferred-endpoint-type ip"
    );
    BackendError::not_applied(ErrorCategory::Config, message)
        .with_reason(status_reasons::UNREACHABLE)
}

/// Creates the error for a node that has not joined the cluster, or has left it.
pub(super) fn no_slots_error(address: &str) -> BackendError {
    let message = format!(
        "the node {address} reports no Redis Cluster slots: create the cluster, or list its \
         members in redis.cluster.nodes"
    );
    BackendError::not_applied(ErrorCategory::Unavailable, message)
}

/// Turns an error of `CLUSTER SLOTS` into a configuration error if its cause is known.
pub(super) fn explain_slots_error(error: BackendError, address: &str) -> BackendError {
    let source = error
        .source()
        .and_then(|source| source.downcast_ref::<RedisError>());
    let Some(source) = source else { return error };

    let (reason, message) = if source.code() == Some("NOPERM") {
        let message = format!(
            "the Redis Cluster node {address} denied `CLUSTER SLOTS`: grant the user \
             +cluster|slots"
        );
        (status_reasons::AUTH_FAILED, message)
    } else if format!("{source}").contains("cluster support disabled") {
        let message = format!(
            "the server {address} is not part of a Redis Cluster: use redis.url instead of \
             redis.cluster"
        );
        (status_reasons::UNREACHABLE, message)
    } else {
        return error;
    };

    BackendError::new(ErrorCategory::Config, CallOutcome::NotApplied, message).with_reason(reason)
}
