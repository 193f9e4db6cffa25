//! The rules between fields: CEL for the API server, and the same verdict for readers without one.
//!
//! A rule is written once, from [conditions](condition) that know their CEL text. An interpreter of CEL is not used, because it
//! would make the sidecar too large (`docs/development/decisions/12-no-cel-interpreter.md`). One table of cases tests that both
//! forms agree.

pub(crate) mod condition;

use std::ops::RangeInclusive;

use kube::core::{Reason, Rule as CelRule};
use serde_json::Value;

use crate::backend::{self, bucket, etcd, postgres, redis, redlock, zookeeper};
use crate::{ApiDuration, Violation, acquire, keys, lease, policy, sidecar};
use condition::{At, Condition, Test, get, has, millis};

/// Makes the rules of one object.
type Rules = fn() -> Vec<Rule>;

/// Finds the positions that break a rule.
type Faults = dyn Fn(&Value) -> Vec<String>;

/// The objects below `spec` that have rules.
pub(crate) const RULES: [(&str, Rules); 15] = [
    ("", policy::rules),
    ("backend", backend::rules),
    ("backend.redis", redis::rules),
    ("backend.redis.sentinel", redis::node_rules),
    ("backend.redis.cluster", redis::node_rules),
    ("backend.redlock", redlock::rules),
    ("backend.postgres", postgres::rules),
    ("backend.etcd", etcd::rules),
    ("backend.zookeeper", zookeeper::rules),
    ("backend.bucket", bucket::rules),
    ("lease", lease::rules),
    ("acquire", acquire::rules),
    ("acquire.retry", acquire::retry_rules),
    ("keys", keys::rules),
    ("sidecar.resources", sidecar::rules),
];

/// The violations in a spec whose defaults are filled in.
pub(crate) fn violations(spec: &Value) -> Vec<Violation> {
    let mut violations = Vec::new();
    for (path, rules) in RULES {
        let object = get(spec, path);
        for rule in if object.is_null() { vec![] } else { rules() } {
            let mut names = vec!["spec", path, rule.field];
            names.retain(|name| !name.is_empty());
            for position in (rule.faults)(object) {
                violations.push(Violation::new(names.join(".") + &position, &rule.message));
            }
        }
    }
    violations
}

/// One rule of an object.
pub(crate) struct Rule {
    /// The field at fault, relative to the object: `retry.max`. Empty for the whole object.
    field: &'static str,
    cel: String,
    message: String,
    reason: Reason,
    /// The positions at fault, relative to `field`: empty for the field itself, `[2].url` for an entry of a list.
    faults: Box<Faults>,
}

impl Rule {
    pub(crate) fn new(
        field: &'static str,
        condition: Condition,
        message: impl Into<String>,
    ) -> Self {
        let Condition { cel, holds } = condition;
        let faults = move |value: &Value| Vec::from_iter((!holds(value)).then(String::new));
        Self::with_faults(field, cel, message, faults)
    }

    /// A rule that reports which entries of a list are at fault. The API server reports only the list, because a rule
    /// of the definition cannot name an index.
    pub(crate) fn with_faults(
        field: &'static str,
        cel: impl Into<String>,
        message: impl Into<String>,
        faults: impl Fn(&Value) -> Vec<String> + 'static,
    ) -> Self {
        Self {
            field,
            cel: cel.into(),
            message: message.into(),
            reason: Reason::FieldValueInvalid,
            faults: Box::new(faults),
        }
    }

    /// Every text at a position passes a test.
    pub(crate) fn texts(at: At, test: Test, message: &str) -> Self {
        Self::with_faults(at.field(), at.cel(&test), message, move |value| {
            at.failing(&test, value)
        })
    }

    /// A duration is in a range of milliseconds, if it is present.
    pub(crate) fn within(field: &'static str, range: RangeInclusive<u64>) -> Self {
        let [least, most] = [*range.start(), *range.end()].map(ApiDuration::from_millis);
        let cel = format!(
            "(duration(self.{field}) >= duration('{least}') && duration(self.{field}) <= duration('{most}'))"
        );
        let is_within =
            move |value: &Value| millis(value, field).is_some_and(|time| range.contains(&time));
        let condition = !has(field) | Condition::new(cel, is_within);
        Self::new(
            field,
            condition,
            format!("must be between {least} and {most}"),
        )
    }

    /// Exactly one of these fields is present.
    pub(crate) fn one_of<const N: usize>(fields: [&'static str; N]) -> Self {
        let counts = fields.map(|field| format!("(has(self.{field}) ? 1 : 0)"));
        let count = move |value: &Value| {
            fields
                .iter()
                .filter(|field| !value[field].is_null())
                .count()
        };
        let condition =
            Condition::new(counts.join(" + ") + " == 1", move |value| count(value) == 1);
        Self::new(
            "",
            condition,
            format!("must have exactly one of {}", fields.join(", ")),
        )
    }

    /// Marks the value as valid on its own, but forbidden in combination with others.
    pub(crate) fn forbidden(mut self) -> Self {
        self.reason = Reason::FieldValueForbidden;
        self
    }

    /// The entry of `x-kubernetes-validations`.
    pub(crate) fn into_cel(self) -> CelRule {
        let rule = CelRule::new(self.cel)
            .message(self.message.as_str())
            .reason(self.reason);
        match self.field {
            "" => rule,
            field => rule.field_path(format!(".{field}")),
        }
    }
}
