//! Formats the plugin's report for people.

use super::{
    deadlock::BlockedOwner,
    report::{KeyReport, PodLease, Report},
};
use crate::{
    describe::describe_sign_of_life,
    text::{EMPTY_CELL, format_millis, format_table},
};

/// Formats the table of keys, followed by the notes. With `lists_waiters`, a table of all waiters
/// comes between them.
pub(super) fn format_report(report: &Report, lists_waiters: bool) -> String {
    let empty = || {
        format!(
            "no locks or waiters found; pods queried: {}",
            report.asked_pods
        )
    };
    let mut sections = vec![format_keys(&report.keys).unwrap_or_else(empty)];
    if lists_waiters {
        sections.extend(format_waiters(&report.keys));
    }

    let at_backend = report.keys.iter().filter_map(|key| key.at_backend.as_ref());
    sections.extend(at_backend.map(|state| format!("According to the backend, {state}")));
    sections.extend(report.deadlocks.iter().map(|cycle| format_deadlock(cycle)));

    if report.omitted > 0 {
        sections.push(format!(
            "A sidecar lists only its oldest leases and waiters. Not shown or counted: {}",
            report.omitted
        ));
    }
    sections.extend(describe_pods_without_sidecar(&report.pods_without_sidecar));
    sections.join("\n\n")
}

/// Returns `None` if there are no such pods.
pub(super) fn describe_pods_without_sidecar(pods: &[String]) -> Option<String> {
    (!pods.is_empty()).then(|| {
        format!(
            "These pods reference a policy but have no sidecar. Add the label pawl.dev/inject: \
             \"true\":\n  {}",
            pods.join("\n  ")
        )
    })
}

/// Formats one row for each lease, and one for each key that has only waiters.
fn format_keys(keys: &[KeyReport]) -> Option<String> {
    let header = [
        "POLICY",
        "KEY",
        "POD",
        "OWNER",
        "AGE",
        "SIGN OF LIFE",
        "WAITERS",
        "LONGEST WAIT",
    ];
    let has_several_namespaces = keys.iter().any(|key| key.namespace != keys[0].namespace);

    let mut rows = Vec::new();
    for key in keys {
        let policy = if has_several_namespaces {
            format!("{}/{}", key.namespace, key.policy)
        } else {
            key.policy.clone()
        };
        let row = |[pod, owner, age, sign_of_life]: [String; 4]| {
            let longest_wait = key
                .longest_wait_ms()
                .map_or_else(|| EMPTY_CELL.into(), format_millis);
            let waiters = key.waiters.len().to_string();
            [
                policy.clone(),
                key.key.clone(),
                pod,
                owner,
                age,
                sign_of_life,
                waiters,
                longest_wait,
            ]
        };

        rows.extend(key.leases.iter().map(holder_cells).map(row));
        if key.leases.is_empty() {
            rows.push(row([EMPTY_CELL; 4].map(String::from)));
        }
    }
    format_table(header, rows.into_iter())
}

fn holder_cells(PodLease { pod, lease }: &PodLease) -> [String; 4] {
    [
        pod.name.clone(),
        lease.owner.to_string(),
        format_millis(lease.held_for_ms),
        describe_sign_of_life(lease),
    ]
}

fn format_waiters(keys: &[KeyReport]) -> Option<String> {
    let rows = keys.iter().flat_map(|key| {
        key.waiters.iter().map(|it| {
            let waiter = &it.waiter;
            [
                it.pod.name.clone(),
                waiter.owner.to_string(),
                key.key.clone(),
                waiter.mode.to_string(),
                format_millis(waiter.waited_ms),
            ]
        })
    });
    format_table(["WAITING POD", "OWNER", "KEY", "MODE", "WAITED"], rows)
}

fn format_deadlock(cycle: &[BlockedOwner]) -> String {
    let name = |step: &BlockedOwner| format!("{} in {}", step.owner, step.pod.name);
    let holders = cycle.iter().cycle().skip(1);

    let lines: Vec<String> = cycle
        .iter()
        .zip(holders)
        .map(|(step, holder)| {
            format!(
                "{} waits for {}, held by {}",
                name(step),
                step.key,
                name(holder)
            )
        })
        .collect();
    format!("Possible deadlock:\n  {}", lines.join("\n  "))
}

/// Describes a lease for somebody who is about to break it.
pub(super) fn describe_lease(key: &KeyReport, PodLease { pod, lease }: &PodLease) -> String {
    format!(
        "{} ({}) in pod {}/{} under policy {}, for {}, with token {}",
        lease.owner,
        lease.mode,
        pod.namespace,
        pod.name,
        key.policy,
        format_millis(lease.held_for_ms),
        lease.fencing_token
    )
}
