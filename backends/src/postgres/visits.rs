//! Detects [independent servers](crate::independent_servers) behind an address, from the
//! connections that each health check opens anyway.
//!
//! A server's id is the time at which it started. A primary becomes a standby only by a restart, so
//! it has another id after a fail-back. Copies of one database differ in it, although they share
//! their system identifier. It comes from the statement that also shows whether the server is
//! writable, so a pooler cannot make it up as it does with process ids, and no nonce is needed.

use tokio::time::Instant;

use super::{
    connections::Connections,
    context::BackendContext,
    timelines::{ClusterMember, KnownTimelines},
};
use crate::independent_servers::Visit;

/// Records which primary the new connections to `members` have reached, if any.
pub(super) fn record(
    context: &BackendContext,
    timelines: &KnownTimelines,
    members: &[ClusterMember],
    connections: &Connections,
) {
    let is_primary =
        |member: &&ClusterMember| member.is_writable && !timelines.is_replaced(**member);
    let Some(primary) = members.iter().find(is_primary) else {
        return;
    };

    let id = primary.started_us.cast_unsigned();
    let visit = Visit {
        old_id: Some(id),
        new_id: id,
    };
    let has_refusal_ended = context.independent_servers.record(Instant::now(), visit);

    if has_refusal_ended {
        for connection in connections.in_use() {
            if connection.server_started_us != Some(primary.started_us) {
                connection.discard();
            }
        }
    }
}
