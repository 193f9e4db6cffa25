//! Finds the primary of a cluster, and remembers the newest timeline.

use parking_lot::Mutex;

use super::errors::Refusal;

/// The report of a server about itself.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Member {
    /// The identifier of the database cluster, which standbys share with their primary.
    pub(super) system: i64,
    pub(super) timeline: i64,
    /// When the server was started, in microseconds since 1970. Two addresses of one server report the same.
    pub(super) started_us: i64,
    pub(super) is_writable: bool,
}

/// The cluster, and its newest timeline that was seen.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Seen {
    system: i64,
    timeline: i64,
}

/// The cluster as this sidecar has seen it since it opened the policy.
#[derive(Default)]
pub(super) struct History(Mutex<Option<Seen>>);

impl History {
    /// Finds the primary among `members`, by its index, and remembers what they report.
    pub(super) fn find_primary(&self, members: &[Member]) -> Result<usize, Refusal> {
        let mut seen = self.0.lock();
        find_primary(&mut seen, members)
    }

    /// Whether a newer timeline or another cluster was seen than that of this server.
    pub(super) fn is_replaced(&self, member: Member) -> bool {
        let seen = *self.0.lock();
        seen.is_some_and(|seen| seen.system != member.system || seen.timeline > member.timeline)
    }
}

fn find_primary(seen: &mut Option<Seen>, members: &[Member]) -> Result<usize, Refusal> {
    let first = members.first().ok_or(Refusal::NoPrimary)?;
    let known = seen.unwrap_or(Seen {
        system: first.system,
        timeline: first.timeline,
    });
    if members.iter().any(|member| member.system != known.system) {
        return Err(Refusal::Mixed);
    }
    let timelines = members.iter().map(|member| member.timeline);
    let newest = timelines.fold(known.timeline, i64::max);
    *seen = Some(Seen {
        timeline: newest,
        ..known
    });
    let writable = || members.iter().enumerate().filter(|(_, m)| m.is_writable);
    let (index, primary) = writable()
        .max_by_key(|(_, member)| member.timeline)
        .ok_or(Refusal::NoPrimary)?;
    if primary.timeline < newest {
        return Err(Refusal::Replaced {
            timeline: primary.timeline,
            newest,
        });
    }
    let is_rival =
        |member: &Member| member.timeline == newest && member.started_us != primary.started_us;
    if writable().any(|(_, member)| is_rival(member)) {
        return Err(Refusal::TwoPrimaries);
    }
    Ok(index)
}

#[cfg(test)]
mod tests;
