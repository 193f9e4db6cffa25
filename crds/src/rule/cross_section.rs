//! The validation rules that span several sections of a spec.

use pawl_lock::profile::{BackendProfile, SafetyClass};

use super::ValidationRule;
use super::condition::{RuleCondition, equals, has, millis_at, not_equals};
use crate::{ApiDuration, BackendKind};

/// Returns the rules that relate different sections of the spec to each other.
pub(crate) fn rules() -> Vec<ValidationRule> {
    let quorum_write_reason = "each renewal waits for a majority of the servers to write to disk";
    let unless_redlock = |condition| !has("backend.redlock") | condition;

    vec![
        forbid_for_correctness(
            SafetyClass::BestEffort,
            "redis and redlock are BestEffort; use Efficiency, and check fencing tokens at the \
             protected resource",
        ),
        forbid_for_correctness(
            SafetyClass::Local,
            "the memory backend only excludes callers of the same sidecar",
        ),
        ValidationRule::new(
            "acquire.order",
            !uses_backend(|profile| !profile.has_queue) | not_equals("acquire.order", "Fifo"),
            "redlock has no queue across its nodes: set acquire.order to Any",
        )
        .forbidden(),
        ValidationRule::new(
            "acquire.retry.jitter",
            unless_redlock(equals("acquire.retry.jitter", "Full")),
            "must be Full with redlock, so that callers that split the vote do not retry at the \
             same time",
        )
        .forbidden(),
        ValidationRule::new(
            NODE_TIMEOUT_PATH,
            unless_redlock(!has(NODE_TIMEOUT_PATH) | is_at_most_fifth_of_ttl(NODE_TIMEOUT_PATH)),
            "must be at most a fifth of lease.ttl",
        ),
        min_ttl_rule(&BackendProfile::ETCD, quorum_write_reason),
        min_ttl_rule(&BackendProfile::ZOOKEEPER, quorum_write_reason),
        min_ttl_rule(
            &BackendProfile::KUBERNETES,
            "each renewal is a write to the API server",
        ),
        min_ttl_rule(&BackendProfile::BUCKET, "a write can take a second"),
    ]
}

const NODE_TIMEOUT_PATH: &str = "backend.redlock.nodeTimeout";

/// Returns the condition that the policy's backend has a profile that satisfies `predicate`.
fn uses_backend(predicate: impl Fn(BackendProfile) -> bool) -> RuleCondition {
    BackendKind::ALL
        .into_iter()
        .filter(|kind| predicate(kind.profile()))
        .map(|kind| has(format!("backend.{kind}")))
        .reduce(|a, b| a | b)
        .expect("the predicate matches at least one backend")
}

/// Returns a rule that forbids backends of `class` when the purpose is `Correctness`.
fn forbid_for_correctness(class: SafetyClass, reason: &str) -> ValidationRule {
    let condition =
        not_equals("purpose", "Correctness") | !uses_backend(|profile| profile.class == class);
    let requirement = "Correctness requires a backend of class Safe (postgres, etcd, zookeeper, \
                       kubernetes, bucket)";
    ValidationRule::new("purpose", condition, format!("{requirement}: {reason}")).forbidden()
}

/// Returns the condition that the duration at `path` is at most a fifth of `lease.ttl`.
fn is_at_most_fifth_of_ttl(path: &'static str) -> RuleCondition {
    // CEL cannot multiply durations, so add the value five times.
    let sum = vec![format!("duration(self.{path})"); 5].join(" + ");

    RuleCondition::new(format!("{sum} <= duration(self.lease.ttl)"), move |spec| {
        millis_at(spec, path).map(|time| 5 * time) <= millis_at(spec, "lease.ttl")
    })
}

/// Returns a rule that enforces the minimum `lease.ttl` of a backend.
fn min_ttl_rule(profile: &BackendProfile, reason: &str) -> ValidationRule {
    let name = profile.name;
    let min_millis = u64::from(profile.min_ttl.as_millis());
    let min_ttl = ApiDuration::from_millis(min_millis);

    let cel = format!("duration(self.lease.ttl) >= duration('{min_ttl}')");
    let is_long_enough = RuleCondition::new(cel, move |spec| {
        millis_at(spec, "lease.ttl") >= Some(min_millis)
    });

    let condition = !has(format!("backend.{name}")) | is_long_enough;
    let message = format!("must be at least {min_ttl} with {name}: {reason}");
    ValidationRule::new("lease.ttl", condition, message)
}
