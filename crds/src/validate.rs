//! The API server's verdict without an API server.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::Value;

use crate::names::{API_VERSION, DEFAULT_NAMESPACE, KIND};
use crate::policy::{NAME_MESSAGE, is_policy_name};
use crate::{LockPolicy, Violation, rule, structure};

/// Checks a document and reads it: structure, bounds, unknown fields, then the rules between fields.
///
/// The verdict is the API server's on `kubectl apply` (strict field validation), with two liberties for files:
/// `metadata.namespace` may be absent and becomes `default`, and `status` is dropped unread, since the operator owns it.
/// Defaults are filled in.
///
/// # Errors
/// Everything that is wrong, as far as it can be told: rules between fields are only looked at when each field is right in
/// itself. Never empty.
pub fn validate(document: &Value) -> Result<LockPolicy, Vec<Violation>> {
    let Value::Object(mut fields) = document.clone() else {
        return Err(vec![Violation::new("", "must be an object")]);
    };
    let mut wrong = Vec::new();
    for (name, expected) in [("apiVersion", API_VERSION), ("kind", KIND)] {
        match fields.remove(name).unwrap_or_default() {
            Value::Null => wrong.push(Violation::new(name, "is required")),
            found if found == expected => {}
            _ => wrong.push(Violation::new(name, format!("must be {expected}"))),
        }
    }
    let metadata = metadata(fields.remove("metadata"), &mut wrong);
    let metadata = metadata.map_err(|violation| wrong.push(violation));
    fields.remove("status");
    structure::check(&mut fields, &mut wrong);
    let (Ok(metadata), true) = (metadata, wrong.is_empty()) else {
        return Err(wrong);
    };

    let unreadable = |error: serde_json::Error| vec![Violation::new("", error.to_string())];
    let spec = serde_json::from_value(fields["spec"].take()).map_err(unreadable)?;
    // The types have filled in the defaults, which the rules expect.
    let broken = rule::registry::violations(&serde_json::to_value(&spec).map_err(unreadable)?);
    if !broken.is_empty() {
        return Err(broken);
    }
    Ok(LockPolicy {
        metadata,
        spec,
        status: None,
    })
}

/// Fields of `metadata` that exist. Most are the API server's, and come along in what `kubectl get -o yaml` writes.
const METADATA: [&str; 15] = [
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

/// The error is a fault that keeps the metadata from being read. Others are added to `wrong`.
fn metadata(value: Option<Value>, wrong: &mut Vec<Violation>) -> Result<ObjectMeta, Violation> {
    let Some(Value::Object(fields)) = value else {
        return Err(Violation::new("metadata", "is required, with a name"));
    };
    let unknown = fields
        .keys()
        .filter(|name| !METADATA.contains(&name.as_str()));
    wrong.extend(unknown.map(|name| Violation::unknown("metadata.", name)));
    let mut metadata: ObjectMeta = serde_json::from_value(Value::Object(fields))
        .map_err(|error| Violation::new("metadata", error.to_string()))?;
    match metadata.name.as_deref().map(is_policy_name) {
        None => wrong.push(Violation::new("metadata.name", "is required")),
        Some(false) => wrong.push(Violation::new("metadata.name", NAME_MESSAGE)),
        Some(true) => {}
    }
    if !is_policy_name(metadata.namespace.get_or_insert(DEFAULT_NAMESPACE.into())) {
        wrong.push(Violation::new("metadata.namespace", NAME_MESSAGE));
    }
    Ok(metadata)
}

#[cfg(test)]
mod tests;
