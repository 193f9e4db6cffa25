//! Validates a policy the way the API server does, but without an API server.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::Value;

use crate::names::{API_VERSION, DEFAULT_NAMESPACE, KIND};
use crate::policy::{INVALID_NAME_MESSAGE, is_policy_name};
use crate::{LockPolicy, Violation, rule, structure};

/// Validates a document and converts it to a policy with all defaults applied.
///
/// Checks the structure, the bounds and unknown fields first, and then the cross-field rules. The
/// result matches that of `kubectl apply` with strict field validation, with two exceptions for
/// policy files: a missing `metadata.namespace` becomes `default`, and `status` is ignored, because
/// the operator owns it.
///
/// # Errors
/// Returns every violation that was found, and at least one. The cross-field rules are evaluated
/// only if each field is valid on its own.
pub fn validate(document: &Value) -> Result<LockPolicy, Vec<Violation>> {
    let explain = |violation: Violation| violation.with_stray_character(document);
    check(document).map_err(|violations| violations.into_iter().map(explain).collect())
}

fn check(document: &Value) -> Result<LockPolicy, Vec<Violation>> {
    let Value::Object(mut fields) = document.clone() else {
        return Err(vec![Violation::new("", "must be an object")]);
    };

    let mut violations = Vec::new();
    for (name, expected) in [("apiVersion", API_VERSION), ("kind", KIND)] {
        match fields.remove(name).unwrap_or_default() {
            Value::Null => violations.push(Violation::new(name, "is required")),
            found if found == expected => {}
            _ => violations.push(Violation::new(name, format!("must be {expected}"))),
        }
    }

    let metadata = match parse_metadata(fields.remove("metadata"), &mut violations) {
        Ok(metadata) => Some(metadata),
        Err(violation) => {
            violations.push(violation);
            None
        }
    };

    fields.remove("status");
    structure::check(&mut fields, &mut violations);
    let Some(metadata) = metadata.filter(|_| violations.is_empty()) else {
        return Err(violations);
    };

    let to_violations = |error: serde_json::Error| vec![Violation::new("", error.to_string())];
    let spec = serde_json::from_value(fields["spec"].take()).map_err(to_violations)?;

    // The rules expect the defaults, so evaluate them on the deserialized spec, not on the input.
    let defaulted_spec = serde_json::to_value(&spec).map_err(to_violations)?;
    let rule_violations = rule::registry::evaluate(&defaulted_spec);
    if !rule_violations.is_empty() {
        return Err(rule_violations);
    }

    Ok(LockPolicy {
        metadata,
        spec,
        status: None,
    })
}

/// The known fields of `metadata`. Most are set by the API server, and appear in the output of
/// `kubectl get -o yaml`.
const METADATA_FIELDS: [&str; 15] = [
    "annotations",
    "creationTimestamp",
    "deletionGracePeriodSeconds",
    "deletionTimestamp",
    "finalizers",
    "generateName",
    "generation",
    "labels",
    "managedFields",
    "name",
    "namespace",
    "ownerReferences",
    "resourceVersion",
    "selfLink",
    "uid",
];

/// Parses and validates `metadata`. Returns an error if it cannot be parsed at all, and adds any
/// other problem to `violations`.
fn parse_metadata(
    value: Option<Value>,
    violations: &mut Vec<Violation>,
) -> Result<ObjectMeta, Violation> {
    let Some(Value::Object(fields)) = value else {
        return Err(Violation::new(
            "metadata",
            "is required and must include a name",
        ));
    };

    let unknown = fields
        .keys()
        .filter(|name| !METADATA_FIELDS.contains(&name.as_str()));
    violations.extend(unknown.map(|name| Violation::unknown_field("metadata.", name)));

    let mut metadata: ObjectMeta = serde_json::from_value(Value::Object(fields))
        .map_err(|error| Violation::new("metadata", error.to_string()))?;

    match metadata.name.as_deref().map(is_policy_name) {
        None => violations.push(Violation::new("metadata.name", "is required")),
        Some(false) => violations.push(Violation::new("metadata.name", INVALID_NAME_MESSAGE)),
        Some(true) => {}
    }
    // A namespace is a DNS label, like the name of a policy.
    if !is_policy_name(metadata.namespace.get_or_insert(DEFAULT_NAMESPACE.into())) {
        violations.push(Violation::new("metadata.namespace", INVALID_NAME_MESSAGE));
    }

    Ok(metadata)
}

#[cfg(test)]
mod tests;
