//! Lists the validation rules of each object in a spec, and evaluates them.

use serde_json::Value;

use super::{ValidationRule, condition::value_at, cross_section};
use crate::backend::{self, bucket, etcd, postgres, redis, redlock, zookeeper};
use crate::{Violation, acquire, keys, lease, sidecar};

/// Builds the rules of one object.
type RuleFactory = fn() -> Vec<ValidationRule>;

/// Every object that has rules, by its path relative to `spec`.
pub(crate) const RULES: [(&str, RuleFactory); 15] = [
    ("", cross_section::rules),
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

/// Evaluates all rules on a spec whose defaults have been applied.
pub(crate) fn evaluate(spec: &Value) -> Vec<Violation> {
    let mut violations = Vec::new();
    for (path, rules) in RULES {
        let object = value_at(spec, path);
        if object.is_null() {
            continue;
        }

        for rule in rules() {
            let mut segments = vec!["spec", path, rule.field];
            segments.retain(|segment| !segment.is_empty());
            for position in (rule.find_violations)(object) {
                violations.push(Violation::new(
                    segments.join(".") + &position,
                    &rule.message,
                ));
            }
        }
    }

    violations
}
