use futures::FutureExt as _;
use serde_json::{Value, json};

use super::*;
use crate::inject::{
    fixtures::{NAMESPACE, config, minimal_pod},
    references::PodReferences,
    refusal::format_refusals,
};

mod cli;
mod golden;
mod leader;
mod meshes;
mod pod_resources;
mod properties;
mod qos;

fn mutate(
    config: &WebhookConfig,
    namespace: &str,
    pod: &Value,
) -> Result<PodMutation, Vec<PodRefusal>> {
    let objects = PodReferences::of(namespace, pod).map(|references| {
        let objects = references.look_up(&*config.policies).now_or_never();
        objects.expect("the policies are in memory")
    });
    super::mutate(config, namespace, pod, &objects.unwrap_or_default())
}

/// Returns the message with which the webhook refuses the pod.
fn refusal_message(pod: &Value) -> String {
    format_refusals(&mutate(&config(), NAMESPACE, pod).unwrap_err())
}

/// Reviews the pod, applies the patch to it, and returns the warnings.
fn review_and_patch(pod: &mut Value) -> Vec<String> {
    let mutation = mutate(&config(), NAMESPACE, pod).unwrap();
    json_patch::patch(pod, &mutation.patch).unwrap();
    mutation.warnings
}

/// Returns the minimal pod with the field at a JSON pointer set to `value`.
fn pod_with(pointer: &str, value: Value) -> Value {
    let mut pod = minimal_pod();
    let (parent, field) = pointer.rsplit_once('/').unwrap();
    pod.pointer_mut(parent).unwrap()[field] = value;
    pod
}

#[test]
#[expect(clippy::too_many_lines, reason = "a table")]
fn every_conflict_names_the_field_and_the_remedy() {
    let container = |overrides: Value| {
        let mut container = json!({"name": "app", "image": "app:1"});
        json_patch::merge(&mut container, &overrides);
        pod_with("/spec/containers", json!([container]))
    };
    let mount = |name: &str, path: &str| {
        container(json!({"volumeMounts": [{"name": name, "mountPath": path}]}))
    };
    let os = json!({"kubernetes.io/os": "windows"});

    for (pod, expected) in [
        (
            pod_with("/spec/hostNetwork", json!(true)),
            "spec.hostNetwork: would expose the lock API to every process on the node; remove hostNetwork",
        ),
        (
            pod_with("/metadata/name", json!("n".repeat(129))),
            "metadata.name: is too long to be used as the lease owner, which is limited to 128 bytes",
        ),
        (
            pod_with("/spec/os", json!({"name": "windows"})),
            "spec.os.name: the sidecar does not run on Windows; remove the pawl.dev/inject label",
        ),
        (
            pod_with("/spec/nodeSelector", os),
            "spec.nodeSelector[kubernetes.io/os]: the sidecar does not run on Windows",
        ),
        (
            pod_with("/spec/containers", json!([{"name": "pawl-sidecar"}])),
            "spec.containers[0]: the name pawl-sidecar is reserved",
        ),
        (
            pod_with(
                "/spec/initContainers",
                json!([{"name": "pawl-sidecar", "restartPolicy": "Always"}]),
            ),
            "spec.initContainers[0]: the name pawl-sidecar is reserved",
        ),
        (
            pod_with("/spec/volumes", json!([{"name": "pawl-token"}])),
            "spec.volumes: the name `pawl-token` is reserved for one of the sidecar's volumes; rename",
        ),
        (
            mount("pawl-secrets", "/x"),
            "spec.containers[0].volumeMounts: mounts `pawl-secrets`, which is reserved for the sidecar; remove the mount",
        ),
        (mount("pawl-policies", "/x"), "mounts `pawl-policies`"),
        (mount("pawl-api-access", "/x"), "mounts `pawl-api-access`"),
        (
            mount("data", "/var/run/pawl/token/"),
            "the path `/var/run/pawl/token/` is reserved for the sidecar's files; use a different path",
        ),
        (
            mount("data", "/var/run/pawl/socket/below"),
            "is reserved for the sidecar's files",
        ),
        (
            mount("pawl-token", "/var/run/pawl/token"),
            "mounts `pawl-token`",
        ),
        (
            container(json!({"ports": [{"containerPort": 4600}]})),
            "pawl.dev/port: port 4600 is already used in spec.containers[0].ports; set pawl.dev/port to a free port",
        ),
        (
            container(json!({"ports": [{"containerPort": 4601, "protocol": "TCP"}]})),
            "pawl.dev/admin-port: port 4601 is already used in spec.containers[0].ports",
        ),
        (
            pod_with(
                "/spec/initContainers",
                json!([{"name": "i", "ports": [{"containerPort": 4600}]}]),
            ),
            "port 4600 is already used in spec.initContainers[0].ports",
        ),
        (pod_with("/spec", json!(1)), "spec: is not an object"),
    ] {
        let message = refusal_message(&pod);
        assert!(
            message.contains(expected),
            "{message}\ndoes not say\n{expected}"
        );
        assert!(!message.contains(" | "), "one reason: {message}");
    }

    let mut marked = minimal_pod();
    marked["metadata"]["annotations"]["pawl.dev/injected"] = "1".into();
    let message = refusal_message(&marked);
    assert!(
        message.starts_with(
            "pawl.dev/injected: marks the pod as injected, but it has no sidecar; remove"
        ),
        "{message}"
    );

    let mut mirror = minimal_pod();
    mirror["metadata"]["annotations"]["kubernetes.io/config.mirror"] = "x".into();
    assert!(refusal_message(&mirror).contains("a static pod"));
}

#[test]
fn all_problems_are_reported_at_once() {
    let mut pod = pod_with("/spec/hostNetwork", json!(true));
    pod["metadata"]["annotations"] =
        json!({"pawl.dev/policies": "", "pawl.dev/port": "0", "pawl.dev/polices": "x"});

    let message = refusal_message(&pod);
    for part in [
        "pawl.dev/policies: is empty",
        "pawl.dev/port: `0`",
        "unknown annotation; remove it, or use one of pawl.dev/policies",
        "spec.hostNetwork",
    ] {
        assert!(message.contains(part), "{part} in {message}");
    }
    assert_eq!(message.matches(" | ").count(), 3, "{message}");
}

#[test]
fn a_shared_process_namespace_causes_a_warning() {
    let mut pod = pod_with("/spec/shareProcessNamespace", json!(true));
    let warnings = review_and_patch(&mut pod);
    assert_eq!(warnings.len(), 1, "{warnings:?}");
    assert!(warnings[0].starts_with("spec.shareProcessNamespace: "));
}

#[test]
fn a_pod_chooses_its_image_only_if_the_administrator_allows_it() {
    let mut pod = minimal_pod();
    pod["metadata"]["annotations"]["pawl.dev/image"] = "thief:1".into();
    let config = WebhookConfig {
        defaults: crate::inject::SidecarDefaults::default(),
        ..config()
    };

    let message = format_refusals(&mutate(&config, NAMESPACE, &pod).unwrap_err());
    assert!(
        message.contains("sidecar.allowImageAnnotation"),
        "{message}"
    );
}

#[test]
fn a_pod_is_refused_until_its_policies_exist() {
    let mut pod = minimal_pod();
    pod["metadata"]["annotations"]["pawl.dev/policies"] = "later,jobs,never".into();
    let refusal_in = |namespace: &str, pod: &Value| {
        let refusals = mutate(&config(), namespace, pod).unwrap_err();
        format_refusals(&refusals)
    };

    let message = refusal_in(NAMESPACE, &pod);
    assert!(
        message.starts_with("pawl.dev/policies: there is no valid LockPolicy `later` in namespace bank; create it first"),
        "{message}"
    );
    assert!(
        message.contains("`never`") && !message.contains("`jobs`"),
        "{message}"
    );

    // Policies of other namespaces are not used.
    assert!(refusal_in("other", &minimal_pod()).contains("`jobs` in namespace other"));
}

#[test]
fn secrets_reach_the_sidecar_only() {
    let mut pod = pod_with("/spec/initContainers", json!([{"name": "init"}]));
    pod["metadata"]["annotations"]["pawl.dev/policies"] = "payments,leases".into();
    review_and_patch(&mut pod);

    for container in RawPod::try_new(&pod).unwrap().containers() {
        let mounts: Vec<&str> = container
            .mounts()
            .iter()
            .filter_map(|m| m["name"].as_str())
            .collect();
        if container.has_sidecar_name() {
            assert_eq!(container.field_path(), "spec.initContainers[0]");
            assert_eq!(
                mounts,
                [
                    "pawl-policies",
                    "pawl-secrets",
                    "pawl-token",
                    "pawl-api-access"
                ]
            );
        } else {
            assert_eq!(mounts, ["pawl-token"]);
            assert_eq!(container.mounts()[0]["readOnly"], true);
        }
    }
}

#[test]
fn a_container_that_is_added_later_gets_only_what_it_lacks() {
    let mut pod = minimal_pod();
    pod["metadata"]["annotations"]["pawl.dev/policies"] = "payments".into();
    pod["metadata"]["annotations"]["pawl.dev/port"] = "5600".into();
    review_and_patch(&mut pod);
    let injected = pod.clone();

    // Another webhook changes the annotations, inserts one container before the sidecar, and
    // appends one after the application's container.
    pod["metadata"]["annotations"]["pawl.dev/port"] = "5700".into();
    pod["metadata"]["annotations"]["pawl.dev/policies"] = "jobs".into();
    let init = pod["spec"]["initContainers"].as_array_mut().unwrap();
    init.insert(0, json!({"name": "first"}));
    let sidecar = init[1].clone();
    let containers = pod["spec"]["containers"].as_array_mut().unwrap();
    containers.push(json!({"name": "late"}));

    review_and_patch(&mut pod);

    assert_eq!(pod["spec"]["initContainers"][1], sidecar);
    assert_eq!(
        pod["spec"]["containers"][0],
        injected["spec"]["containers"][0]
    );
    for late in [
        &pod["spec"]["containers"][1],
        &pod["spec"]["initContainers"][0],
    ] {
        assert_eq!(
            late["env"][0],
            json!({"name": "PAWL_URL", "value": "http://127.0.0.1:5600"})
        );
        assert_eq!(late["env"][1]["name"], "PAWL_TOKEN_FILE");
        assert_eq!(late["volumeMounts"][0]["name"], "pawl-token");
    }
    assert_eq!(pod["spec"]["volumes"], injected["spec"]["volumes"]);

    // A third review changes nothing.
    let mutation = mutate(&config(), NAMESPACE, &pod).unwrap();
    assert!(mutation.patch.is_empty());
}

#[test]
fn an_injected_pod_still_cannot_mount_the_sidecars_secrets() {
    let mut pod = minimal_pod();
    pod["metadata"]["annotations"]["pawl.dev/policies"] = "payments".into();
    review_and_patch(&mut pod);

    let mount = json!({"name": "pawl-secrets", "mountPath": "/x"});
    pod["spec"]["containers"]
        .as_array_mut()
        .unwrap()
        .push(json!({"name": "late", "volumeMounts": [mount]}));

    assert!(
        refusal_message(&pod).contains("spec.containers[1].volumeMounts: mounts `pawl-secrets`")
    );
}

#[test]
fn lists_that_are_null_or_empty_are_filled() {
    let mut pod = minimal_pod();
    pod["spec"]["volumes"] = Value::Null;
    pod["spec"]["initContainers"] = json!([]);
    pod["spec"]["containers"][0]["env"] = Value::Null;

    review_and_patch(&mut pod);

    assert_eq!(pod["spec"]["volumes"][0]["name"], "pawl-policies");
    assert_eq!(pod["spec"]["initContainers"][0]["name"], "pawl-sidecar");
    assert_eq!(pod["spec"]["containers"][0]["env"][0]["name"], "PAWL_URL");
}

#[test]
fn the_operators_defaults_apply_without_annotations() {
    let mut config = config();
    let variable = |name: &str, value: &str| json!({"name": name, "value": value});
    let extra = [
        variable("PAWL_LOG_LEVEL", "debug"),
        variable("PAWL_LOG_FORMAT", "text"),
    ];
    config.defaults.env = serde_json::from_value(json!(extra)).unwrap();
    config.defaults.pull_secrets = vec!["mine".to_owned(), "mirror".to_owned()];
    config.defaults.user = None;
    config.defaults.resources =
        crate::inject::resources::parse(r#"{"limits":{"ephemeral-storage":"64Mi"}}"#).unwrap();

    let mut pod = pod_with("/spec/imagePullSecrets", json!([{"name": "mine"}]));
    let mutation = mutate(&config, NAMESPACE, &pod).unwrap();
    json_patch::patch(&mut pod, &mutation.patch).unwrap();

    let secrets = &pod["spec"]["imagePullSecrets"];
    assert_eq!(*secrets, json!([{"name": "mine"}, {"name": "mirror"}]));

    let sidecar = &pod["spec"]["initContainers"][0];
    let env = sidecar["env"].as_array().unwrap();
    assert!(env.ends_with(&extra), "{env:?}");
    let formats = env.iter().filter(|var| var["name"] == "PAWL_LOG_FORMAT");
    assert_eq!(formats.count(), 1);

    assert_eq!(
        sidecar["resources"],
        json!({"limits": {"ephemeral-storage": "64Mi"}})
    );

    let security = sidecar["securityContext"].as_object().unwrap();
    // Without these fields the kubelet uses the image's user, and OpenShift assigns one from the
    // namespace's range. Neither may be root.
    assert!(!security.contains_key("runAsUser") && !security.contains_key("runAsGroup"));
    assert_eq!(security["runAsNonRoot"], true);
}

#[test]
fn a_container_behind_an_http_proxy_reaches_the_lock_api() {
    let proxy = json!({"name": "HTTP_PROXY", "value": "http://proxy:3128"});
    let no_proxy = json!({"name": "NO_PROXY", "value": ".svc"});
    let mut pod = pod_with(
        "/spec/containers",
        json!([{"name": "app", "env": [proxy, no_proxy]}]),
    );

    assert_eq!(review_and_patch(&mut pod), Vec::<String>::new());

    let env = pod["spec"]["containers"][0]["env"].as_array().unwrap();
    let pairs: Vec<_> = env
        .iter()
        .map(|var| {
            (
                var["name"].as_str().unwrap(),
                var["value"].as_str().unwrap(),
            )
        })
        .collect();
    let expected = [
        ("PAWL_URL", "http://127.0.0.1:4600"),
        ("HTTP_PROXY", "http://proxy:3128"),
        ("NO_PROXY", ".svc,127.0.0.1"),
        ("no_proxy", ".svc,127.0.0.1"),
    ];
    assert_eq!(pairs, expected);
}
