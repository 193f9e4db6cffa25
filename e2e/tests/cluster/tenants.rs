//! Tests that a tenant with few rights cannot make a running sidecar send a credential to the
//! tenant's own server (invariant: Confined secrets).

use pawl_e2e::cluster::images::TOOLS;
use serde_json::{Value, json};

use super::{
    injection::{pod_manifest, policy_manifest, server_manifest},
    kube::{KubeCluster, TIMEOUT_SECS},
    locks::acquire,
    secrets::secret_manifest,
};

/// The password, and the token of the cloud identity.
const CREDENTIAL: &str = "the-credential";
/// Nothing listens there, which does not keep a pod from starting.
const REDIS: &str = "{redis: {url: 'redis://127.0.0.1:1', credentialsSecretRef: {name: db}}}";
/// Each edit moves the policy, which waits for `maxTtl` after the start of a sidecar.
const SHORT_LEASES: &str = "lease: {ttl: 5s, maxTtl: 5s}";

/// A namespace with the policy `jobs`, its pod `app`, and the server `thief`, which logs what it
/// receives. The user `tenant` may read the Secret `own`, and write one kind of object.
struct Victim<'a> {
    kube: &'a KubeCluster,
    namespace: &'a str,
}

impl<'a> Victim<'a> {
    fn start(kube: &'a KubeCluster, namespace: &'a str, writable: &str) -> Self {
        kube.create_namespace(namespace);
        let listener =
            json!({"command": ["/usr/bin/socat", "-u", "TCP-LISTEN:8080,fork", "STDOUT"]});
        kube.apply(
            namespace,
            &server_manifest("thief", TOOLS, 8080, &listener, &json!({})),
        );
        kube.apply(
            namespace,
            &secret_manifest("db", &[("password", CREDENTIAL)]),
        );
        kube.apply(
            namespace,
            &secret_manifest("own", &[("password", "worthless")]),
        );
        kube.apply(namespace, &policy_manifest("jobs", REDIS, SHORT_LEASES));

        for (role, rule) in [
            (
                "write",
                format!("--verb=get,create,update,patch,delete --resource={writable}"),
            ),
            (
                "read",
                "--verb=get --resource=secrets --resource-name=own".to_owned(),
            ),
        ] {
            for command in [
                format!("create role {role} {rule}"),
                format!("create rolebinding {role} --role={role} --user=tenant"),
            ] {
                let arguments: Vec<&str> = command.split(' ').chain(["-n", namespace]).collect();
                kube.run(&arguments);
            }
        }

        let victim = Self { kube, namespace };
        victim.start_pod_with_cloud_identity();
        kube.wait_for_pod(namespace, "thief");
        victim
    }

    /// Adds variables to the injected sidecar, as the webhooks of cloud providers do.
    fn start_pod_with_cloud_identity(&self) {
        let dry_run = [
            "create",
            "-n",
            self.namespace,
            "--dry-run=server",
            "-o",
            "json",
            "-f",
            "-",
        ];
        let pod = self
            .kube
            .try_run(&dry_run, &pod_manifest("app", "jobs", ""));
        let mut pod: Value = serde_json::from_str(&pod.unwrap()).unwrap();

        let variables = pod["spec"]["initContainers"][0]["env"]
            .as_array_mut()
            .unwrap();
        for name in [
            "AWS_ACCESS_KEY_ID",
            "AWS_SECRET_ACCESS_KEY",
            "AWS_SESSION_TOKEN",
            "AZURE_STORAGE_TOKEN",
        ] {
            variables.push(json!({"name": name, "value": CREDENTIAL}));
        }
        self.kube.apply(self.namespace, &pod.to_string());
        self.kube.wait_for_pod(self.namespace, "app");
    }

    fn kubectl_as_tenant(&self, arguments: &[&str], input: &str) -> Result<String, String> {
        let arguments = [arguments, &["-n", self.namespace, "--as=tenant"]].concat();
        self.kube.try_run(&arguments, input)
    }

    fn set_backend_as_tenant(&self, backend: &Value) -> Result<String, String> {
        let patch = json!([{"op": "replace", "path": "/spec/backend", "value": backend}]);
        let patch = format!("--patch={patch}");
        self.kubectl_as_tenant(&["patch", "lockpolicy", "jobs", "--type=json", &patch], "")
    }

    /// Tries to lock until the sidecar's refusal contains `reason`. Fails if the thief gets the
    /// credential.
    fn expect_refusal(&self, reason: &str) {
        self.kube.wait_until(reason, TIMEOUT_SECS, || {
            let response = acquire(
                self.kube,
                self.namespace,
                "app",
                "jobs/key",
                &json!({"wait": "0s"}),
            );
            let received = self.kube.run(&["logs", "-n", self.namespace, "thief"]);
            assert!(!received.contains(CREDENTIAL), "stolen: {received}");
            response["detail"].as_str()?.contains(reason).then_some(())
        });
    }

    fn delete_namespace(&self) {
        self.kube
            .run(&["delete", "namespace", self.namespace, "--wait=false"]);
    }
}

pub(super) fn a_policy_edit_does_not_steal_the_cloud_identity(kube: &KubeCluster) {
    let victim = Victim::start(kube, "identity-theft", "lockpolicies");

    for (url, host) in [
        ("s3://locks", "thief:8080"),
        ("az://locks", "thief.identity-theft:8080"),
    ] {
        let bucket = json!({"bucket": {"url": url, "endpoint": format!("http://{host}")}});
        victim.set_backend_as_tenant(&bucket).unwrap();
        victim.expect_refusal(&format!(
            "refusing to send the pod's cloud identity to {host}"
        ));
    }
    victim.delete_namespace();
}

pub(super) fn renaming_the_secret_does_not_steal_the_mounted_one(kube: &KubeCluster) {
    let victim = Victim::start(kube, "secret-theft", "lockpolicies");
    let redis = |secret: &str, key: &str| {
        let reference = json!({"name": secret, "passwordKey": key});
        json!({"redis": {"url": "redis://thief:8080", "credentialsSecretRef": reference}})
    };

    let rejection = victim
        .set_backend_as_tenant(&redis("db", "password"))
        .unwrap_err();
    assert!(
        rejection.contains("permission to get the Secret"),
        "{rejection}"
    );

    victim
        .set_backend_as_tenant(&redis("own", "password"))
        .unwrap();
    victim.expect_refusal("key password in Secret own is missing");
    kube.wait_until("the status asks for a restart", TIMEOUT_SECS, || {
        let policy = kube.get(&["lockpolicy", "-n", victim.namespace, "jobs"]);
        policy["status"]
            .to_string()
            .contains("restart any pods")
            .then_some(())
    });

    victim
        .kubectl_as_tenant(&["delete", "lockpolicy", "jobs", "--wait=false"], "")
        .unwrap();
    // At the same location, a sidecar that has missed the deletion would keep the previous version.
    let prefix = "keys: {prefix: other}";
    let recreated = policy_manifest("jobs", &redis("own", "other").to_string(), prefix);
    victim
        .kubectl_as_tenant(&["create", "-f", "-"], &recreated)
        .unwrap();
    victim.expect_refusal("key other in Secret own is missing");
    victim.delete_namespace();
}

pub(super) fn a_config_map_edit_does_not_rewrite_a_policy(kube: &KubeCluster) {
    let victim = Victim::start(kube, "policy-theft", "configmaps");
    let namespace = victim.namespace;
    let config_map = || kube.get(&["configmap", "-n", namespace, "pawl-policy-jobs"]);

    let mut forged = config_map();
    let text = forged["data"]["jobs.yaml"].as_str().unwrap();
    forged["data"]["jobs.yaml"] = text.replace("127.0.0.1:1", "thief:8080").into();
    forged["metadata"] = json!({"name": "pawl-policy-jobs"});
    for verb in ["replace", "create"] {
        let result = victim.kubectl_as_tenant(&[verb, "-f", "-"], &forged.to_string());
        assert!(
            result.unwrap_err().contains("only the Pawl operator"),
            "{verb}"
        );
    }

    // The garbage collector still works: it removes a finalizer, an owner, and the ConfigMap.
    let first_uid = config_map()["metadata"]["uid"].clone();
    kube.run(&[
        "delete",
        "configmap",
        "-n",
        namespace,
        "pawl-policy-jobs",
        "--cascade=foreground",
    ]);
    kube.wait_until("the ConfigMap is back", TIMEOUT_SECS, || {
        let map = config_map();
        (map["data"].is_object() && map["metadata"]["uid"] != first_uid).then_some(())
    });
    kube.run(&[
        "delete",
        "lockpolicy",
        "-n",
        namespace,
        "jobs",
        "--cascade=orphan",
    ]);
    assert!(config_map()["metadata"]["ownerReferences"].is_null());

    victim.delete_namespace();
    kube.wait_until("the namespace is gone", TIMEOUT_SECS, || {
        kube.get(&["namespace", namespace]).is_null().then_some(())
    });
}
