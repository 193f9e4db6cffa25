//! `kubectl pawl status`, which shows whether the sidecars grant locks, once for all that agree.

use std::collections::BTreeMap;

use pawl_api::Status;
use pawl_lock::duration::{self, DurationSyntax};
use serde::Serialize;

use super::{
    cluster::{ClusterOptions, PodFailure, SidecarPod, ask_each},
    text::describe_pods_without_sidecar,
};
use crate::{error::CliError, show::WithJson, status::format_status};

/// How many pods of a group the text names.
const MAX_NAMED_PODS: usize = 10;

/// The status of the selected pods. This is also the JSON output.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct StatusReport {
    /// Those that grant no locks come first, and then the smaller ones.
    groups: Vec<PodGroup>,
    pub(super) failures: Vec<PodFailure>,
    pods_without_sidecar: Vec<String>,
}

/// Pods whose reports differ at most in their times.
#[derive(Serialize)]
struct PodGroup {
    pods: Vec<SidecarPod>,
    /// The report with the longest pause.
    status: WithJson<Status<'static>>,
}

impl StatusReport {
    /// Asks all selected pods.
    pub(super) fn collect(cluster: &ClusterOptions) -> Result<Self, CliError> {
        let pods = cluster.list_pods()?;
        let responses = ask_each(&pods.with_sidecar, |pod| {
            cluster.query_pawl::<WithJson<Status<'_>>>(pod, "status", &["--output=json"])
        });

        let not_running = pods.with_stopped_sidecar.into_iter().map(|pod| PodFailure {
            pod,
            error: "its sidecar is not running".into(),
        });
        let mut failures: Vec<_> = not_running.collect();
        let mut alike = BTreeMap::<_, Vec<_>>::new();
        for (pod, response) in pods.with_sidecar.into_iter().zip(responses) {
            match response {
                Ok(status) => {
                    let text = without_times(&format_status(&status.body));
                    alike.entry(text).or_default().push((pod, status));
                }
                Err(error) => failures.push(PodFailure { pod, error }),
            }
        }

        let mut groups: Vec<_> = alike.into_values().filter_map(PodGroup::of).collect();
        groups.sort_by_key(|group| (group.status.body.grants, group.pods.len()));
        Ok(Self {
            groups,
            failures,
            pods_without_sidecar: pods.without_sidecar,
        })
    }

    /// Returns whether a pod has responded, and all that have grant locks.
    pub(super) fn grants(&self) -> bool {
        !self.groups.is_empty() && self.groups.iter().all(|group| group.status.body.grants)
    }

    pub(super) fn format(&self) -> String {
        let mut sections: Vec<_> = self.groups.iter().map(PodGroup::format).collect();
        if sections.is_empty() {
            sections.push("no sidecar has responded; check -n and -l".into());
        }
        sections.extend(describe_pods_without_sidecar(&self.pods_without_sidecar));
        sections.join("\n\n")
    }
}

impl PodGroup {
    fn of(members: Vec<(SidecarPod, WithJson<Status<'static>>)>) -> Option<Self> {
        let (pods, statuses): (_, Vec<_>) = members.into_iter().unzip();
        let status = statuses.into_iter().max_by_key(|status| {
            let pauses = status
                .body
                .policies
                .iter()
                .filter_map(|it| it.pause.as_ref());
            pauses.map(|pause| pause.until).max()
        })?;
        Some(Self { pods, status })
    }

    fn format(&self) -> String {
        let named = self.pods.iter().take(MAX_NAMED_PODS);
        let mut names: Vec<_> = named.map(SidecarPod::to_string).collect();
        if let more @ 1.. = self.pods.len() - names.len() {
            names.push(format!("and {more} more"));
        }

        let (count, names) = (self.pods.len(), names.join(", "));
        let status = format_status(&self.status.body);
        format!("== pods ({count}): {names}\n{status}")
    }
}

/// Removes the timestamps and durations from a text. Each pod responds at another instant, and
/// measures the same pause by its own clock.
fn without_times(text: &str) -> String {
    let is_time = |word: &str| {
        let word = word.trim_matches(|character: char| character.is_ascii_punctuation());
        word.parse::<jiff::Timestamp>().is_ok()
            || duration::parse(word, DurationSyntax::Lenient).is_ok()
    };
    let words: Vec<_> = text.split_whitespace().filter(|it| !is_time(it)).collect();
    words.join(" ")
}
