//! Tests of LockPolicies that are accepted, refused, and changed while they are in use.

use std::{collections::BTreeMap, fs, path::Path, time::Duration};

use pawl_e2e::cluster::Layout;
use serde::Deserialize;
use serde_json::{Value, json};

use super::{
    injection,
    kube::{Kube, PATIENCE, is_true},
};

pub(super) fn every_example_is_accepted(kube: &Kube) {
    let namespace = "examples";
    kube.namespace(namespace);

    let folder = Layout::checkout().join("docs/examples");
    let mut names = Vec::new();
    for entry in fs::read_dir(folder).unwrap() {
        let text = fs::read_to_string(entry.unwrap().path()).unwrap();
        kube.apply(namespace, &text);
        let policy: Value = serde_yaml::from_str(&text).unwrap();
        names.push(policy["metadata"]["name"].as_str().unwrap().to_owned());
    }
    assert!(names.len() >= 6, "{names:?}");

    for name in names {
        kube.until(&format!("{name} is accepted"), PATIENCE, || {
            let policy = kube.get(&["lockpolicy", "-n", namespace, &name]);
            let is_seen =
                policy["status"]["observedGeneration"] == policy["metadata"]["generation"];
            (is_seen && is_true(&policy, "Accepted")).then_some(())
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
struct Refused {
    name: String,
    base: String,
    set: BTreeMap<String, Value>,
    field: String,
    message: String,
    by: String,
}

/// Applies the policies of `crds/testdata/refused.yaml` as a user would, with `kubectl apply` and
/// its strict validation. A violated CEL rule must produce Pawl's own message. For bounds, types
/// and unknown fields, the API server words the message, which must name the field.
pub(super) fn every_refused_policy_is_refused_with_its_message(kube: &Kube) {
    let namespace = "refused";
    kube.namespace(namespace);
    let testdata = Layout::checkout().join("crds/testdata");
    let read = |path: &Path| fs::read_to_string(path).unwrap();
    let cases: Vec<Refused> = serde_yaml::from_str(&read(&testdata.join("refused.yaml"))).unwrap();

    let mut wrong = Vec::new();
    let judged = ["rule", "schema", "strict"];
    let cases: Vec<_> = cases
        .iter()
        .filter(|case| judged.contains(&case.by.as_str()))
        .collect();
    assert!(cases.len() > 100, "{}", cases.len());

    // Most cases are applied in one batch, and their errors are matched to them by object name. Two
    // kinds are applied separately: cases with unknown fields, whose errors do not name the object,
    // and cases that set their own name.
    let (alone, together): (Vec<&Refused>, Vec<&Refused>) = cases
        .into_iter()
        .partition(|case| case.by == "strict" || case.set.contains_key("metadata.name"));

    let file = |number: usize, case: &Refused| {
        let base = read(&testdata.join(format!("policies/{}.yaml", case.base)));
        let mut document: Value = serde_yaml::from_str(&base).unwrap();
        document["metadata"]["name"] = json!(format!("case-{number}"));
        for (path, value) in &case.set {
            set(&mut document, path, value);
        }
        document["metadata"]["namespace"] = json!(namespace);
        document.to_string()
    };
    let apply = |files: &str| match kube.ask(&["apply", "--dry-run=server", "-f", "-"], files) {
        Ok(said) | Err(said) => said,
    };

    let files: Vec<_> = together
        .iter()
        .enumerate()
        .map(|(number, case)| file(number, case))
        .collect();
    let said = apply(&files.join("\n---\n"));
    let said: BTreeMap<&str, &str> = said
        .split("\"case-")
        .filter_map(|text| text.split_once('"'))
        .collect();
    for (number, case) in together.iter().enumerate() {
        let said = said.get(&*number.to_string()).copied();
        check(case, said.unwrap_or("accepted"), &mut wrong);
    }

    for case in alone {
        check(case, &apply(&file(0, case)), &mut wrong);
    }

    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

/// Adds an entry to `mismatches` unless kubectl's output is the refusal that the case expects.
fn check(case: &Refused, said: &str, wrong: &mut Vec<String>) {
    let is_told = match case.by.as_str() {
        "rule" => said.contains(&case.message),
        "strict" => said.contains(&format!("unknown field \"{}\"", case.field)),
        _ => said.contains("is invalid"),
    };

    // A CEL rule in the CRD can name a list, but not one of its entries.
    let list = case.field.split('[').next().unwrap_or_default();
    let last = list.rsplit('.').next().unwrap_or_default();
    if !is_told || !said.contains(last) {
        wrong.push(format!("{}: {said}", case.name));
    }
}

/// Sets the field at a dotted path, or removes it if `value` is null.
fn set(document: &mut Value, path: &str, value: &Value) {
    let (parents, last) = path
        .rsplit_once('.')
        .map_or((None, path), |(parents, last)| (Some(parents), last));

    let mut place = document;
    for name in parents.into_iter().flat_map(|parents| parents.split('.')) {
        if place.get(name).is_none() {
            place[name] = json!({});
        }
        place = &mut place[name];
    }

    if value.is_null() {
        place.as_object_mut().unwrap().remove(last);
    } else {
        place[last] = value.clone();
    }
}

/// The documented guarantee: a change to a policy reaches the application within 5 s and shows in
/// the status, without a restart of the sidecar.
pub(super) fn a_change_is_live_within_five_seconds(kube: &Kube) {
    let namespace = "edit";
    kube.namespace(namespace);
    kube.apply(
        namespace,
        &injection::policy("edited", "{memory: {}}", "lease: {ttl: 10s}"),
    );
    kube.apply(namespace, &injection::pod("app", "edited", ""));
    kube.ready(namespace, "app");

    let ttl = || {
        let answer = kube
            .exec(
                namespace,
                "app",
                "curl -sS -X POST $PAWL_URL/v1/locks/edited/key-$RANDOM$RANDOM",
            )
            .unwrap();
        let grant: Value = serde_json::from_str(&answer).unwrap();
        grant["ttlMs"].clone()
    };
    assert_eq!(ttl(), 10_000);

    for seconds in [20, 30, 40] {
        let start = kube.now();
        let stalls = pawl_e2e::stalls::Stalls::from_now();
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
        kube.until("the change is live", 30, || {
            (ttl() == seconds * 1000).then_some(())
        });

        let took = kube.now().saturating_since(start);
        println!(
            "a change of the policy was live after {:.1} s",
            took.as_secs_f64()
        );
        assert!(took <= Duration::from_secs(5) + stalls.sum(), "{took:?}");
    }

    kube.until("the status is up to date", PATIENCE, || {
        let policy = kube.get(&["lockpolicy", "-n", namespace, "edited"]);
        let is_seen = policy["status"]["observedGeneration"] == policy["metadata"]["generation"];
        let pods = &policy["status"]["pods"];
        let are_there = ["bound", "current", "ready"]
            .iter()
            .all(|count| pods[*count] == 1);
        (is_seen && are_there && is_true(&policy, "Propagated") && is_true(&policy, "Ready"))
            .then_some(())
    });
    let pod = kube.get(&["pod", "-n", namespace, "app"]);
    assert_eq!(pod["status"]["initContainerStatuses"][0]["restartCount"], 0);

    kube.run(&["delete", "namespace", namespace, "--wait=false"]);
}
