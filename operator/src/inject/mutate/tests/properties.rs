//! Property tests over generated pods: a patch only adds, a second review changes nothing, the
//! user's settings are preserved, and lists are only extended.

use json_patch::PatchOperation;
use pawl_crds::names::{annotations::INJECTED, env};
use proptest::{
    collection::vec,
    option,
    prelude::*,
    sample::{select, subsequence},
};
use serde_json::{Map, Value, json};

use super::mutate;
use crate::inject::{
    fixtures::{NAMESPACE, config},
    volumes::ALL_VOLUMES,
};

fn arb_variable() -> impl Strategy<Value = Value> {
    let name = select(vec![
        "A",
        "B",
        "PAWL_URL",
        "PAWL_TOKEN_FILE",
        "PAWL_SOCKET",
        "HTTP_PROXY",
        "NO_PROXY",
        "no_proxy",
    ]);
    (name, "[a-z~/,]{0,4}").prop_map(|(name, value)| json!({"name": name, "value": value}))
}

fn arb_container(list: &'static str) -> impl Strategy<Value = Value> {
    let mount = "/[a-t]{1,5}".prop_map(|path| json!({"name": "data", "mountPath": path}));
    let port = (1..4000_u16).prop_map(|port| json!({"containerPort": port}));
    (
        option::of(vec(arb_variable(), 0..4)),
        option::of(vec(mount, 0..3)),
        option::of(vec(port, 0..2)),
        any::<bool>(),
    )
        .prop_map(move |(env, mounts, ports, restarts)| {
            let mut container = json!({"name": "c", "image": "i", "unknown": {"x": 1}});
            let fields = [("env", env), ("volumeMounts", mounts), ("ports", ports)];
            for (field, value) in fields {
                if let Some(value) = value {
                    container[field] = value.into();
                }
            }
            if restarts && list == "initContainers" {
                container["restartPolicy"] = "Always".into();
            }
            container
        })
}

fn arb_annotation_name() -> impl Strategy<Value = String> {
    prop_oneof![
        "example.org/[a-z~]{1,5}",
        select(MESH_ANNOTATIONS.to_vec()).prop_map(str::to_owned)
    ]
}

/// Annotations that service meshes read.
const MESH_ANNOTATIONS: [&str; 2] = [
    "traffic.sidecar.istio.io/excludeInboundPorts",
    "config.linkerd.io/skip-inbound-ports",
];

fn arb_pod() -> impl Strategy<Value = Value> {
    let names = vec(select(vec!["jobs", "payments", "leases", "tree"]), 1..4);
    let volume = "[a-z]{1,5}".prop_map(|name| json!({"name": name, "emptyDir": {}}));

    (
        names,
        vec((arb_annotation_name(), "[1-9,]{0,5}"), 0..3),
        option::of(vec(arb_container("initContainers"), 0..3)),
        vec(arb_container("containers"), 1..4),
        option::of(vec(volume, 0..3)),
        subsequence(vec!["pawl.dev/socket", "pawl.dev/cli"], 0..=2),
    )
        .prop_map(|(mut names, others, init, containers, volumes, switches)| {
            names.sort_unstable();
            names.dedup();
            let mut annotations: Map<String, Value> = others
                .into_iter()
                .map(|(name, value)| (name, value.into()))
                .collect();
            annotations.insert("pawl.dev/policies".to_owned(), names.join(",").into());
            for name in switches {
                annotations.insert(name.to_owned(), "true".into());
            }

            let mut pod = json!({"metadata": {"annotations": annotations}, "spec": {"containers": containers, "x": [1]}});
            if let Some(init) = init {
                pod["spec"]["initContainers"] = init.into();
            }
            if let Some(volumes) = volumes {
                pod["spec"]["volumes"] = volumes.into();
            }
            pod
        })
}

/// Removes the items that Pawl added from the list `after`. An item that is also in `before`
/// belongs to the user, and is kept.
fn remove_injected_items(after: &mut Value, before: &Value, is_injected: impl Fn(&Value) -> bool) {
    if let Some(items) = after.as_array_mut() {
        items.retain(|item| {
            !is_injected(item) || before.as_array().is_some_and(|b| b.contains(item))
        });
        if items.is_empty() && before.is_null() {
            *after = Value::Null;
        }
    }
}

/// Asserts that an extended comma-separated list still has all of its original entries, and
/// restores its original value.
fn restore_list(after: &mut Value, before: &Value) {
    let entries = |list: &Value| -> Vec<String> {
        let text = list.as_str().unwrap_or_default().split(',');
        let entries = text.map(|entry| entry.trim().to_owned());
        entries.filter(|entry| !entry.is_empty()).collect()
    };

    let extended = entries(after);
    assert!(
        entries(before).iter().all(|entry| extended.contains(entry)),
        "{before} became {after}"
    );

    *after = before.clone();
}

/// Reverts everything that the webhook is allowed to change, which must leave the original pod.
fn undo_injection(after: &mut Value, before: &Value) {
    let annotations = after["metadata"]["annotations"].as_object_mut().unwrap();
    annotations.remove(INJECTED);
    for name in MESH_ANNOTATIONS {
        match before["metadata"]["annotations"].get(name) {
            Some(before) => restore_list(&mut annotations[name], before),
            None => drop(annotations.remove(name)),
        }
    }

    let is_volume = |item: &Value| ALL_VOLUMES.iter().any(|volume| item["name"] == volume.name);
    let is_variable = |item: &Value| {
        [env::URL, env::TOKEN_FILE, env::SOCKET]
            .iter()
            .any(|name| item["name"] == *name)
    };

    remove_injected_items(
        &mut after["spec"]["volumes"],
        &before["spec"]["volumes"],
        is_volume,
    );
    let init = &mut after["spec"]["initContainers"];
    remove_injected_items(init, &before["spec"]["initContainers"], |c| {
        c["name"] == "pawl-sidecar"
    });

    for list in ["initContainers", "containers"] {
        let containers = after["spec"][list].as_array_mut();
        for (index, container) in containers.into_iter().flatten().enumerate() {
            let before = &before["spec"][list][index];
            remove_injected_items(&mut container["env"], &before["env"], is_variable);

            let original_len = before["env"].as_array().map_or(0, Vec::len);
            let variables = container["env"].as_array_mut();
            for (position, variable) in variables
                .into_iter()
                .flatten()
                .enumerate()
                .take(original_len)
            {
                if variable["name"]
                    .as_str()
                    .is_some_and(|name| name.eq_ignore_ascii_case("NO_PROXY"))
                {
                    restore_list(&mut variable["value"], &before["env"][position]["value"]);
                }
            }

            if let Some(variables) = container["env"].as_array_mut() {
                let is_added = |var: &Value| {
                    var["name"]
                        .as_str()
                        .is_some_and(|name| name.eq_ignore_ascii_case("NO_PROXY"))
                };
                let added = variables.split_off(original_len.min(variables.len()));
                assert!(added.iter().all(is_added), "{added:?}");
            }

            remove_injected_items(
                &mut container["volumeMounts"],
                &before["volumeMounts"],
                is_volume,
            );
        }
    }
}

/// Recursively removes object members that are null, which is equivalent to their being absent.
fn remove_nulls(value: &mut Value) {
    match value {
        Value::Object(members) => {
            members.retain(|_, value| !value.is_null());
            members.values_mut().for_each(remove_nulls);
        }
        Value::Array(items) => items.iter_mut().for_each(remove_nulls),
        _ => {}
    }
}

proptest! {
    #[test]
    fn a_patch_only_adds_and_only_once(before in arb_pod()) {
        let patch = mutate(&config(), NAMESPACE, &before).unwrap().patch;
        let mut after = before.clone();

        // Check each operation separately, because an `add` to an existing member would replace it.
        for step in &patch.0 {
            let path = step.path().to_string();
            match step {
                PatchOperation::Add(_) => {
                    let in_list = path.ends_with("/0") || path.ends_with("/-");
                    prop_assert!(in_list || after.pointer(&path).is_none(), "{path} already exists");
                }
                // Only comma-separated lists may be replaced. `undo_injection` verifies that.
                PatchOperation::Replace(_) => {}
                _ => prop_assert!(false, "{step} does not add"),
            }
            json_patch::patch(&mut after, std::slice::from_ref(step)).unwrap();
        }

        prop_assert_eq!(&after["spec"]["initContainers"][0]["name"], "pawl-sidecar");
        prop_assert!(mutate(&config(), NAMESPACE, &after).unwrap().patch.is_empty());

        let mut reverted = after;
        undo_injection(&mut reverted, &before);
        remove_nulls(&mut reverted);
        prop_assert_eq!(reverted, before);
    }
}
