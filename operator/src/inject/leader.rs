//! Checks the annotation `pawl.dev/leader` and the label `pawl.dev/leading` of a new pod.

use std::sync::Arc;

use pawl_crds::{
    BackendKind, KeyPattern, LeaderKey, LockPolicy, SelectedBackend,
    names::{
        annotations::{LEADER, POLICIES},
        env,
        labels::LEADING,
    },
};

use super::{
    pod::RawPod,
    refusal::{PodRefusal, quote},
};

/// Parses the value of the annotation.
pub(super) fn parse_annotation(text: &str) -> Result<LeaderKey, PodRefusal> {
    text.parse().map_err(|error| {
        let remedy = "specify a policy and a key, such as jobs/leader";
        PodRefusal::new(
            LEADER,
            format!("invalid value {}: {error}", quote(text)),
            remedy,
        )
    })
}

/// Returns a warning if the key looks like several. It is a valid key, but the application probably
/// never locks it.
pub(super) fn list_warning(leader: &LeaderKey) -> Option<String> {
    let key = leader.key.as_str();
    let mut later_words = key.split([' ', ';']).skip(1);

    (key.contains(',') || later_words.any(|word| word.contains('/'))).then(|| {
        format!(
            "{LEADER}: names one key, not a list, so the pod gets its label only while it holds \
             the key {}",
            quote(key)
        )
    })
}

/// Returns the value of the sidecar's variable, in which the kubelet must not expand `$(NAME)`.
pub(super) fn env_value(leader: &LeaderKey) -> String {
    leader.to_string().replace('$', "$$")
}

/// Checks that the pod can acquire the key, and that no other pod can at the same time.
pub(super) fn check_policy(
    leader: &LeaderKey,
    policies: &[Arc<LockPolicy>],
) -> Result<(), PodRefusal> {
    let (name, key) = (leader.policy.as_str(), leader.key.as_str());
    let refuse = |problem: &str, remedy| {
        let problem = format!("the policy {} {problem}", quote(name));
        Err(PodRefusal::new(LEADER, problem, remedy))
    };

    let has_name = |policy: &&Arc<LockPolicy>| policy.metadata.name.as_deref() == Some(name);
    let Some(policy) = policies.iter().find(has_name) else {
        return refuse(
            &format!("is not listed in {POLICIES}"),
            "add it to that annotation",
        );
    };

    if policy.spec.backend.selected().map(SelectedBackend::kind) == Some(BackendKind::Memory) {
        return refuse(
            "uses the memory backend, so every pod would become the leader",
            "use a backend that the pods share",
        );
    }

    let matches = |text: &String| KeyPattern::try_new(text).is_ok_and(|it| it.matches(key));
    if !policy.spec.keys.allow.iter().any(matches) {
        let problem = format!("does not allow the key {}", quote(key));
        return refuse(&problem, "add it to spec.keys.allow");
    }

    Ok(())
}

/// Returns a refusal if the rest of the pod is incompatible with the annotation or the label.
pub(super) fn conflict(pod: RawPod<'_>, leader: Option<&LeaderKey>) -> Option<PodRefusal> {
    if let Some(sidecar) = pod.sidecar() {
        let expected = env_value(leader?);
        return (sidecar.env_value(env::LEADER) != Some(expected.as_str())).then(|| {
            PodRefusal::new(
                LEADER,
                "was changed after the sidecar was added",
                "set it on a pod that has no sidecar yet",
            )
        });
    }

    // This pod is no copy, so its label comes from a template. If the controller also selects by
    // that label, removing it would make the controller replace its pods without end.
    (pod.has_label(LEADING) && pod.has_controller()).then(|| {
        PodRefusal::new(
            LEADING,
            "is set by the operator",
            "remove it from the workload, and keep it only in the selector of the Service",
        )
    })
}
