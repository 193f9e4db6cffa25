//! Tests of LockPolicies that are accepted, refused, and changed while they are in use.

use std::{collections::BTreeMap, fs, path::Path, time::Duration};

use pawl_e2e::cluster::ClusterLayout;
use serde::Deserialize;
use serde_json::{Value, json};

use super::{
    injection,
    kube::{KubeCluster, TIMEOUT_SECS, has_condition},
};

pub(super) fn every_example_is_accepted(kube: &KubeCluster) {
    let namespace = "examples";
    kube.create_namespace(namespace);

    let directory = ClusterLayout::checkout().join("docs/examples");
    let mut names = Vec::new();
    for entry in fs::read_dir(directory).unwrap() {
        let text = fs::read_to_string(entry.unwrap().path()).unwrap();
        kube.apply(namespace, &text);
        let policy: Value = serde_saphyr::from_str(&text).unwrap();
        names.push(policy["metadata"]["name"].as_str().unwrap().to_owned());
    }
    assert!(names.len() >= 6, "{names:?}");

    for name in names {
        kube.wait_until(&format!("{name} is accepted"), TIMEOUT_SECS, || {
            let policy = kube.get(&["lockpolicy", "-n", namespace, &name]);
            let is_observed =
                policy["status"]["observedGeneration"] == policy["metadata"]["generation"];
            (is_observed && has_condition(&policy, "Accepted")).then_some(())
        });
        let rendered = kube.get(&["configmap", "-n", namespace, &format!("pawl-policy-{name}")]);
        assert_eq!(
            rendered["metadata"]["ownerReferences"][0]["name"],
            name.as_str()
        );
    }
}

/// A case of `crds/testdata/refused.yaml`, whose header describes the fields.
#[derive(Deserialize)]
struct RefusalCase {
    name: String,
    base: String,
    set: BTreeMap<String, Value>,
    field: String,
    message: String,
    /// The check that refuses the policy: `rule` (CEL), `schema`, `strict` or `metadata`.
    by: String,
}

/// Applies the policies of `crds/testdata/refused.yaml` as a user would, with `kubectl apply` and
/// its strict validation. A violated CEL rule must produce Pawl's own message. For bounds, types
/// and unknown fields, the API server words the message, which must name the field.
pub(super) fn every_invalid_policy_is_refused_with_its_message(kube: &KubeCluster) {
    let namespace = "refused";
    kube.create_namespace(namespace);
    let testdata = ClusterLayout::checkout().join("crds/testdata");
    let read = |path: &Path| fs::read_to_string(path).unwrap();
    let cases: Vec<RefusalCase> =
        serde_saphyr::from_str(&read(&testdata.join("refused.yaml"))).unwrap();

    let mut mismatches = Vec::new();
    let server_checks = ["rule", "schema", "strict"];
    let cases: Vec<_> = cases
        .iter()
        .filter(|case| server_checks.contains(&case.by.as_str()))
        .collect();
    assert!(cases.len() > 100, "{}", cases.len());

    // Most cases are applied in one batch, and their errors are matched to them by object name. Two
    // kinds are applied separately: cases with unknown fields, whose errors do not name the object,
    // and cases that set their own name.
    let (separate, batched): (Vec<&RefusalCase>, Vec<&RefusalCase>) = cases
        .into_iter()
        .partition(|case| case.by == "strict" || case.set.contains_key("metadata.name"));

    let manifest = |number: usize, case: &RefusalCase| {
        let base = read(&testdata.join(format!("policies/{}.yaml", case.base)));
        let mut document: Value = serde_saphyr::from_str(&base).unwrap();
        document["metadata"]["name"] = json!(format!("case-{number}"));
        for (path, value) in &case.set {
            set_field(&mut document, path, value);
        }
        document["metadata"]["namespace"] = json!(namespace);
        document.to_string()
    };
    let apply = |manifests: &str| match kube
        .try_run(&["apply", "--dry-run=server", "-f", "-"], manifests)
    {
        Ok(output) | Err(output) => output,
    };

    let manifests: Vec<_> = batched
        .iter()
        .enumerate()
        .map(|(number, case)| manifest(number, case))
        .collect();
    let output = apply(&manifests.join("\n---\n"));
    let output: BTreeMap<&str, &str> = output
        .split("\"case-")
        .filter_map(|text| text.split_once('"'))
        .collect();
    for (number, case) in batched.iter().enumerate() {
        let output = output.get(&*number.to_string()).copied();
        check_refusal(case, output.unwrap_or("accepted"), &mut mismatches);
    }

    for case in separate {
        check_refusal(case, &apply(&manifest(0, case)), &mut mismatches);
    }

    assert!(mismatches.is_empty(), "{}", mismatches.join("\n"));
}

/// Adds an entry to `mismatches` unless kubectl's output is the refusal that the case expects.
fn check_refusal(case: &RefusalCase, output: &str, mismatches: &mut Vec<String>) {
    let has_message = match case.by.as_str() {
        "rule" => output.contains(&case.message),
        "strict" => output.contains(&format!("unknown field \"{}\"", case.field)),
        _ => output.contains("is invalid"),
    };

    // A CEL rule in the CRD can name a list, but not one of its entries.
    let list_path = case.field.split('[').next().unwrap_or_default();
    let field_name = list_path.rsplit('.').next().unwrap_or_default();
    if !has_message || !output.contains(field_name) {
        mismatches.push(format!("{}: {output}", case.name));
    }
}

/// Sets the field at a dotted path, or removes it if `value` is null.
fn set_field(document: &mut Value, path: &str, value: &Value) {
    let (parents, last) = path
        .rsplit_once('.')
        .map_or((None, path), |(parents, last)| (Some(parents), last));

    let mut parent = document;
    for name in parents.into_iter().flat_map(|parents| parents.split('.')) {
        if parent.get(name).is_none() {
            parent[name] = json!({});
        }
        parent = &mut parent[name];
    }

    if value.is_null() {
        parent.as_object_mut().unwrap().remove(last);
    } else {
        parent[last] = value.clone();
    }
}

/// The documented guarantee: a change to a policy reaches the application within 5 s and shows in
/// the status, without a restart of the sidecar.
pub(super) fn a_change_is_live_within_five_seconds(kube: &KubeCluster) {
    let namespace = "edit";
    kube.create_namespace(namespace);
    kube.apply(
        namespace,
        &injection::policy_manifest("edited", "{memory: {}}", "lease: {ttl: 10s}"),
    );
    kube.wait_for_policy(namespace, "edited");
    kube.apply(namespace, &injection::pod_manifest("app", "edited", ""));
    kube.wait_for_pod(namespace, "app");

    let ttl = || {
        let response = kube
            .exec(
                namespace,
                "app",
                "curl -sS -X POST $PAWL_URL/v1/locks/edited/key-$RANDOM$RANDOM",
            )
            .unwrap();
        let grant: Value = serde_json::from_str(&response).unwrap();
        grant["ttlMs"].clone()
    };
    assert_eq!(ttl(), 10_000);

    for seconds in [20, 30, 40] {
        let start = kube.now();
        let stalls = pawl_e2e::stalls::StallMeter::start();
        let patch = json!({"spec": {"lease": {"ttl": format!("{seconds}s")}}}).to_string();
        kube.run(&[
            "patch",
            "lockpolicy",
            "-n",
            namespace,
            "edited",
            "--type=merge",
            "-p",
            &patch,
        ]);
        kube.wait_until("the change is live", 30, || {
            (ttl() == seconds * 1000).then_some(())
        });

        let elapsed = kube.now().saturating_since(start);
        println!(
            "a change of the policy was live after {:.1} s",
            elapsed.as_secs_f64()
        );
        assert!(
            elapsed <= Duration::from_secs(5) + stalls.total(),
            "{elapsed:?}"
        );
    }

    kube.wait_until("the status is up to date", TIMEOUT_SECS, || {
        let policy = kube.get(&["lockpolicy", "-n", namespace, "edited"]);
        let is_observed =
            policy["status"]["observedGeneration"] == policy["metadata"]["generation"];
        let pods = &policy["status"]["pods"];
        let is_counted = ["bound", "current", "ready"]
            .iter()
            .all(|count| pods[*count] == 1);
        (is_observed
            && is_counted
            && has_condition(&policy, "Propagated")
            && has_condition(&policy, "Ready"))
        .then_some(())
    });
    let pod = kube.get(&["pod", "-n", namespace, "app"]);
    assert_eq!(pod["status"]["initContainerStatuses"][0]["restartCount"], 0);

    kube.run(&["delete", "namespace", namespace, "--wait=false"]);
}
