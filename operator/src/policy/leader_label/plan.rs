//! Decides which pod of a group gets the label `pawl.dev/leading`. A *group* consists of the pods of
//! one namespace that have the same annotation `pawl.dev/leader`.
//!
//! # At most one pod has the value `true`
//! Kubernetes cannot change two pods atomically, and it is not enough to remove the old label
//! first. The watch may lag, and a write that has timed out, or that a former operator has sent, may
//! still take effect. So the label is set in two steps, like the flag of Dekker's algorithm:
//!
//! 1. The pod gets the value `pending`.
//! 2. Once the watch shows that, and no other pod of the group with any value, the pod gets `true`.
//!    That write carries the `resourceVersion`, so it fails if the label was removed in between.
//!
//! Suppose that two pods had `true`. Each has then had the label ever since its first step. The
//! watch delivers changes in order, so when it showed the later first step, it showed the other
//! pod's label too, and the second step was not taken.

use std::sync::Arc;

use crate::policy::pod::{self, LeaderLabel, ObservedPod};

/// A pod that may lead, or has the label.
#[derive(Clone, Debug)]
pub(super) struct Candidate {
    pub(super) pod: Arc<ObservedPod>,
    pub(super) report: LeaseReport,
}

/// The result of a candidate's last poll. A greater report is a better claim to the label.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum LeaseReport {
    /// The pod does not hold the key.
    NoLease,
    /// The pod has not been polled, or did not respond with a valid status.
    Silent,
    /// The pod holds the key with this fencing token.
    Lease(u64),
}

/// A change of one pod's label, which must fail if that pod has changed.
#[derive(Debug)]
pub(super) struct LabelWrite {
    pub(super) pod: Arc<ObservedPod>,
    /// The new value, or `None` to remove the label.
    pub(super) label: Option<LeaderLabel>,
}

impl Candidate {
    /// Orders the claims within a group. Tokens are equal only if the pods use different servers,
    /// or one of them lies. The label then stays where it is.
    fn rank(&self) -> (LeaseReport, Option<LeaderLabel>, &str) {
        (self.report, self.pod.leader_label, pod::uid(&self.pod))
    }

    fn has_label(&self) -> bool {
        self.pod.leader_label.is_some()
    }

    fn write(&self, label: Option<LeaderLabel>) -> LabelWrite {
        let pod = Arc::clone(&self.pod);
        LabelWrite { pod, label }
    }
}

/// Returns the write that follows from the report that `polled` has just given. `namespace` has all
/// candidates of its namespace, from the same moment of the watch.
pub(super) fn next_write<'a>(
    polled: &Candidate,
    namespace: impl Iterator<Item = &'a Candidate> + Clone,
) -> Option<LabelWrite> {
    match polled.report {
        LeaseReport::NoLease => return polled.has_label().then(|| polled.write(None)),
        LeaseReport::Silent => return None,
        LeaseReport::Lease(_) => {}
    }

    let mut rivals = namespace.filter(|other| {
        other.pod.leader_key == polled.pod.leader_key
            && pod::uid(&other.pod) != pod::uid(&polled.pod)
    });
    if rivals.clone().any(|rival| rival.rank() > polled.rank()) {
        return None;
    }
    if let Some(former) = rivals.find(|rival| rival.has_label()) {
        return Some(former.write(None));
    }

    match polled.pod.leader_label {
        None => Some(polled.write(Some(LeaderLabel::Pending))),
        Some(LeaderLabel::Pending) => Some(polled.write(Some(LeaderLabel::Leading))),
        Some(LeaderLabel::Leading) => None,
    }
}
