//! Selects the primary of a cluster, and remembers the newest timeline seen so far.

use parking_lot::Mutex;

use super::errors::ClusterError;

/// What a server reports about its role in the cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct ClusterMember {
    /// The system identifier of the database cluster. Standbys share it with their primary.
    pub(super) system_id: i64,
    /// The WAL timeline, which increases with each promotion. It is `None` if the server does not
    /// reveal it, as on Aurora.
    pub(super) timeline: Option<i64>,
    /// When the server started, in microseconds since the Unix epoch. This reveals whether two
    /// addresses lead to the same server.
    pub(super) started_us: i64,
    pub(super) is_writable: bool,
}

/// The cluster's identity, and the newest timeline that any of its servers has reported.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct KnownCluster {
    system_id: i64,
    timeline: Option<i64>,
}

/// What this sidecar has learned about the cluster since it opened the policy's backend.
#[derive(Default)]
pub(super) struct KnownTimelines(Mutex<Option<KnownCluster>>);

impl KnownTimelines {
    /// Returns the index of the primary in `members`, and remembers the newest timeline that they
    /// report.
    pub(super) fn find_primary(&self, members: &[ClusterMember]) -> Result<usize, ClusterError> {
        let mut seen = self.0.lock();
        find_primary(&mut seen, members)
    }

    /// Returns whether `member` has been superseded by a newer timeline or by a different cluster.
    pub(super) fn is_replaced(&self, member: ClusterMember) -> bool {
        let seen = *self.0.lock();
        seen.is_some_and(|seen| {
            seen.system_id != member.system_id
                || (member.timeline.is_some() && seen.timeline > member.timeline)
        })
    }
}

fn find_primary(
    seen: &mut Option<KnownCluster>,
    members: &[ClusterMember],
) -> Result<usize, ClusterError> {
    let first = members.first().ok_or(ClusterError::NoPrimary)?;
    let known = seen.unwrap_or(KnownCluster {
        system_id: first.system_id,
        timeline: first.timeline,
    });
    if members
        .iter()
        .any(|member| member.system_id != known.system_id)
    {
        return Err(ClusterError::MixedClusters);
    }

    // Remember the newest timeline even if no usable primary is found below.
    let timelines = members.iter().map(|member| member.timeline);
    let newest = timelines.fold(known.timeline, Option::max);
    *seen = Some(KnownCluster {
        timeline: newest,
        ..known
    });

    let writable = || {
        members
            .iter()
            .enumerate()
            .filter(|(_, member)| member.is_writable)
    };
    let (index, primary) = writable()
        .max_by_key(|(_, member)| member.timeline)
        .ok_or(ClusterError::NoPrimary)?;
    if let Some((timeline, newest)) = primary.timeline.zip(newest)
        && timeline < newest
    {
        return Err(ClusterError::PrimaryReplaced { timeline, newest });
    }

    // A writable member with a different start time is a second server, and not just a second
    // address of the primary. Only an older timeline shows that it is a former primary.
    let is_rival = |member: &ClusterMember| {
        let is_former = member.timeline.is_some() && member.timeline < newest;
        !is_former && member.started_us != primary.started_us
    };
    if writable().any(|(_, member)| is_rival(member)) {
        return Err(ClusterError::TwoPrimaries);
    }

    Ok(index)
}

#[cfg(test)]
mod tests;
