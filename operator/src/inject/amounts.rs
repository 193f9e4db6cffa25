//! Parses and chooses the sidecar's resource requests and limits.

use std::sync::Arc;

use pawl_crds::{LockPolicy, Quantity, ResourceAmounts, Resources, names::annotations::RESOURCES};

use serde_json::{Value, json};

use super::{pod::Pod, refusal::Refusal};

/// The sidecar's default resources, as JSON. There is no CPU limit, because a throttled sidecar
/// renews late.
pub const USUAL: &str = r#"{"requests":{"cpu":"10m","memory":"16Mi"},"limits":{"memory":"256Mi"}}"#;

/// The resources that are suggested for a sidecar in a pod of the QoS class `Guaranteed`. The CPU
/// limit is high, because a throttled sidecar renews late.
const GUARANTEED: &str =
    r#"{"requests":{"cpu":"500m","memory":"128Mi"},"limits":{"cpu":"500m","memory":"128Mi"}}"#;

/// Reads the amount of one resource.
type Get = fn(&ResourceAmounts) -> Option<&Quantity>;

/// The supported resources: the name of each in a container's spec, and its getter.
const KINDS: [(&str, Get); 3] = [
    ("cpu", |amounts| amounts.cpu.as_ref()),
    ("memory", |amounts| amounts.memory.as_ref()),
    ("ephemeral-storage", |amounts| {
        amounts.ephemeral_storage.as_ref()
    }),
];

/// Parses the value of the `pawl.dev/resources` annotation.
pub(super) fn read(text: &str) -> Result<Resources, Refusal> {
    let remedy = || format!("give JSON such as {USUAL}");
    parse(text).map_err(|problem| Refusal::new(RESOURCES, problem, remedy()))
}

/// Parses the resources of a container from JSON.
///
/// # Errors
/// Returns a description of the problem if the JSON is invalid, an amount is not a quantity, or a
/// request exceeds its limit.
pub fn parse(text: &str) -> Result<Resources, String> {
    let resources: Resources = serde_json::from_str(text).map_err(|error| error.to_string())?;
    let requests = resources.requests.as_ref();
    let limits = resources.limits.as_ref();

    for (at, amounts) in [("requests", requests), ("limits", limits)] {
        for (name, get) in KINDS {
            if amounts
                .and_then(get)
                .is_some_and(|amount| !amount.is_valid())
            {
                return Err(format!("{at}.{name} is not a quantity"));
            }
        }
    }

    for (name, get) in KINDS {
        let both = requests.and_then(get).zip(limits.and_then(get));
        if both.is_some_and(|(request, limit)| request.micros() > limit.micros()) {
            return Err(format!("requests.{name} is more than limits.{name}"));
        }
    }

    Ok(resources)
}

/// Chooses the sidecar's resources. The pod's annotation takes precedence, followed by the maximum
/// of each amount across the pod's policies, and then by the default.
pub(super) fn choose(
    wish: Option<&Resources>,
    policies: &[Arc<LockPolicy>],
    default: &Resources,
) -> Resources {
    let said = policies
        .iter()
        .filter_map(|policy| policy.spec.sidecar.resources.as_ref());
    let chosen = wish.cloned().or_else(|| said.cloned().reduce(largest));
    chosen.unwrap_or_else(|| default.clone())
}

/// Returns a warning if adding the sidecar would cost the pod its QoS class `Guaranteed`.
///
/// A pod has that class if every container has CPU and memory limits, and requests that equal them.
/// A missing request defaults to the limit.
pub(super) fn lost_guarantee(pod: Pod<'_>, sidecar: &Resources) -> Option<String> {
    let is_guaranteed = |resources: &Value| {
        ["cpu", "memory"].iter().all(|name| {
            let (request, limit) = (&resources["requests"][name], &resources["limits"][name]);
            limit.is_string() && (request.is_null() || request == limit)
        })
    };

    // If the pod sets pod-level resources, those of its containers do not affect the class.
    let is_lost = pod.spec()["resources"].is_null()
        && pod
            .containers()
            .all(|container| is_guaranteed(&container.value["resources"]))
        && !is_guaranteed(&json!(sidecar));

    is_lost.then(|| {
        format!("the sidecar's requests differ from its limits, so the pod's QoS class is Burstable, not Guaranteed; set {RESOURCES}, for example to {GUARANTEED}")
    })
}

/// Takes the maximum of each request and limit, and raises limits that end up below their request.
fn largest(a: Resources, b: Resources) -> Resources {
    let requests = each(a.requests, b.requests);
    let mut limits = each(a.limits, b.limits);

    // The request of one policy may be larger than the limit of another.
    if let (Some(limits), Some(requests)) = (&mut limits, &requests) {
        let ResourceAmounts {
            cpu,
            memory,
            ephemeral_storage,
        } = limits;
        for (limit, request) in [
            (cpu, &requests.cpu),
            (memory, &requests.memory),
            (ephemeral_storage, &requests.ephemeral_storage),
        ] {
            if limit.is_some() {
                *limit = more(limit.take(), request.clone());
            }
        }
    }

    Resources { requests, limits }
}

fn each(a: Option<ResourceAmounts>, b: Option<ResourceAmounts>) -> Option<ResourceAmounts> {
    match (a, b) {
        (Some(a), Some(b)) => Some(ResourceAmounts {
            cpu: more(a.cpu, b.cpu),
            memory: more(a.memory, b.memory),
            ephemeral_storage: more(a.ephemeral_storage, b.ephemeral_storage),
        }),
        (a, b) => a.or(b),
    }
}

fn more(a: Option<Quantity>, b: Option<Quantity>) -> Option<Quantity> {
    match (a, b) {
        (Some(a), Some(b)) => Some(if a.micros() < b.micros() { b } else { a }),
        (a, b) => a.or(b),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::inject::fixtures::policy;

    #[test]
    fn the_largest_amounts_are_used_unless_the_pod_sets_its_own() {
        let with =
            |resources: Value| policy("p", json!({"memory": {}}), json!({"resources": resources}));
        let policies = [
            with(json!({"requests": {"cpu": "0.5", "memory": "64Mi", "ephemeral-storage": "3Gi"}})),
            with(json!({
                "requests": {"cpu": "100m"},
                "limits": {"cpu": "200m", "memory": "1G", "ephemeral-storage": "2Gi"},
            })),
            policy("q", json!({"memory": {}}), json!({})),
        ];
        let default = parse(USUAL).unwrap();

        let choose = |wish, policies| json!(choose(wish, policies, &default));
        let expected = json!({
            "requests": {"cpu": "0.5", "memory": "64Mi", "ephemeral-storage": "3Gi"},
            "limits": {"cpu": "0.5", "memory": "1G", "ephemeral-storage": "3Gi"},
        });
        assert_eq!(choose(None, &policies), expected);

        let wish = parse(r#"{"limits":{"memory":"1Gi"}}"#).unwrap();
        assert_eq!(
            choose(Some(&wish), &policies),
            json!({"limits": {"memory": "1Gi"}})
        );

        assert_eq!(choose(None, &policies[2..])["requests"]["cpu"], "10m");
    }

    #[test]
    fn a_pod_that_loses_its_qos_class_is_warned_about() {
        let equal = json!({"limits": {"cpu": "1", "memory": "1Gi"}, "requests": {"cpu": "1", "memory": "1Gi"}});
        let limits = json!({"limits": {"cpu": "1", "memory": "1Gi"}});
        let burstable =
            json!({"limits": {"cpu": "1", "memory": "1Gi"}, "requests": {"cpu": "500m"}});
        let warns = |app: &Value, of_pod: Value, sidecar: &str| {
            let pod = json!({"spec": {"containers": [{"resources": equal}, {"resources": app}], "resources": of_pod}});
            lost_guarantee(Pod::try_new(&pod).unwrap(), &parse(sidecar).unwrap()).is_some()
        };

        assert!(warns(&equal, Value::Null, USUAL));
        assert!(warns(&limits, Value::Null, USUAL));
        assert!(!warns(&burstable, Value::Null, USUAL));
        assert!(!warns(&json!({}), Value::Null, USUAL));
        assert!(!warns(&equal, equal.clone(), USUAL));
        assert!(!warns(&equal, Value::Null, GUARANTEED));
    }

    #[test]
    fn errors_name_the_amount_at_fault() {
        for (text, told) in [
            (
                r#"{"limits":{"ephemeral-storage":"lots"}}"#,
                "limits.ephemeral-storage is not a quantity",
            ),
            (
                r#"{"requests":{"ephemeral-storage":"2Gi"},"limits":{"ephemeral-storage":"1Gi"}}"#,
                "requests.ephemeral-storage is more than limits.ephemeral-storage",
            ),
            (r#"{"limits":{"gpu":"1"}}"#, "gpu"),
        ] {
            let error = parse(text).unwrap_err();
            assert!(error.contains(told), "{text}: {error}");
        }
    }
}
