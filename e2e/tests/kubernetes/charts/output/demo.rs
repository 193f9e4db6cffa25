//! What the demo's sets of values for other backends change, compared with `default.golden.yaml`.

use serde_json::{Value, json};

/// Returns the assertions for a set of values that has them instead of a golden file.
pub(super) fn assertions_for(values_name: &str) -> Option<fn(&DemoObjects)> {
    match values_name {
        "etcd" => Some(assert_etcd),
        "kubernetes" => Some(assert_kubernetes),
        "redis" => Some(assert_redis),
        "redlock" => Some(assert_redlock),
        "zookeeper" => Some(assert_zookeeper),
        _ => None,
    }
}

/// The objects of a rendered demo.
pub(super) struct DemoObjects(pub(super) Vec<Value>);

impl DemoObjects {
    fn get(&self, kind: &str, name: &str) -> &Value {
        let mut objects = self.0.iter();
        objects
            .find(|object| object["kind"] == kind && object["metadata"]["name"] == name)
            .unwrap_or_else(|| panic!("there is no {kind} {name}"))
    }

    /// Returns the pod template of a workload.
    fn pod(&self, kind: &str, name: &str) -> &Value {
        &self.get(kind, name)["spec"]["template"]
    }

    /// Asserts that the bank uses this policy, and returns the policy's spec.
    fn policy_of(&self, bank: &str, policy: &str) -> &Value {
        let pod = self.pod("Deployment", bank);
        assert_eq!(pod["metadata"]["annotations"]["pawl.dev/policies"], policy);
        assert_eq!(variable(pod, "PAWL_POLICY")["value"], policy);
        &self.get("LockPolicy", policy)["spec"]
    }

    /// Asserts that a Service leads to the port of these servers, and returns their pod's spec.
    fn servers(&self, name: &str, replicas: u8, image: &str, port: u16) -> &Value {
        let set = &self.get("StatefulSet", name)["spec"];
        assert_eq!(set["replicas"], replicas);
        assert_eq!(set["serviceName"], name);

        let pod = &set["template"]["spec"];
        let container = &pod["containers"][0];
        let port_name = &container["ports"][0]["name"];
        assert_eq!(pod["automountServiceAccountToken"], false);
        assert_eq!(pod["enableServiceLinks"], false);
        assert_eq!(container["image"], image);
        assert_eq!(container["ports"][0]["containerPort"], port);
        assert_eq!(&container["readinessProbe"]["tcpSocket"]["port"], port_name);
        assert_eq!(mount(pod, "/data")["emptyDir"], json!({}));

        let service = &self.get("Service", name)["spec"];
        assert_eq!(service["selector"], set["selector"]["matchLabels"]);
        assert_eq!(service["ports"][0]["port"], port);
        assert_eq!(&service["ports"][0]["targetPort"], port_name);
        pod
    }

    /// Asserts what Redis and Redlock have in common.
    fn assert_redis_servers(&self, replicas: u8, image: &str, user: u16) {
        const NAME: &str = "pawl-demo-redis";

        let pod = self.servers(NAME, replicas, image, 6379);
        for field in ["runAsUser", "runAsGroup", "fsGroup"] {
            assert_eq!(pod["securityContext"][field], user);
        }
        assert_eq!(
            pod["containers"][0]["args"],
            json!(["/etc/redis/redis.conf"])
        );
        assert_eq!(mount(pod, "/etc/redis")["secret"]["secretName"], NAME);
        assert_eq!(mount(pod, "/etc/redis")["secret"]["defaultMode"], 0o440);
        // The policy names each server.
        assert_eq!(self.get("Service", NAME)["spec"]["clusterIP"], "None");

        let secret = &self.get("Secret", NAME)["stringData"];
        let login = format!("requirepass {}", secret["password"].as_str().unwrap());
        let settings = [
            &login,
            "maxmemory-policy noeviction",
            "save \"\"",
            "appendonly no",
            "dir /data",
        ];
        assert_has_lines(&secret["redis.conf"], &settings);
    }
}

/// Returns the item of a list whose `field` has this value.
fn find<'a>(list: &'a Value, field: &str, value: &str) -> &'a Value {
    let mut items = list.as_array().unwrap().iter();
    items
        .find(|item| item[field] == value)
        .unwrap_or_else(|| panic!("{value} is not in {list}"))
}

/// Returns an environment variable of a pod template's first container.
fn variable<'a>(pod: &'a Value, name: &str) -> &'a Value {
    find(&pod["spec"]["containers"][0]["env"], "name", name)
}

/// Returns the volume that the first container of a pod's spec mounts at `path`.
fn mount<'a>(pod: &'a Value, path: &str) -> &'a Value {
    let mount = find(&pod["containers"][0]["volumeMounts"], "mountPath", path);
    find(&pod["volumes"], "name", mount["name"].as_str().unwrap())
}

fn assert_has_lines(file: &Value, expected: &[&str]) {
    let text = file.as_str().unwrap();
    for line in expected {
        assert!(
            text.lines().any(|it| it == *line),
            "{line} is not in {text}"
        );
    }
}

fn redis_url(index: u8) -> String {
    format!("redis://pawl-demo-redis-{index}.pawl-demo-redis:6379")
}

fn assert_etcd(demo: &DemoObjects) {
    let policy = demo.policy_of("pawl-demo", "pawl-demo-etcd");
    let backend = json!({"etcd": {"endpoints": ["http://pawl-demo-etcd:2379"]}});
    assert_eq!(policy["backend"], backend);
    assert_eq!(policy["purpose"], "Correctness");

    let pod = demo.servers("pawl-demo-etcd", 1, "localhost/etcd:test", 2379);
    let command = json!([
        "etcd",
        "--data-dir=/data/etcd",
        "--listen-client-urls=http://0.0.0.0:2379",
        "--advertise-client-urls=http://pawl-demo-etcd:2379",
        "--auto-compaction-retention=1h",
    ]);
    assert_eq!(pod["containers"][0]["command"], command);
}

fn assert_zookeeper(demo: &DemoObjects) {
    const NAME: &str = "pawl-demo-zookeeper";

    let policy = demo.policy_of("pawl-demo", NAME);
    let backend = json!({"zookeeper": {"servers": ["pawl-demo-zookeeper:2181"]}});
    assert_eq!(policy["backend"], backend);
    assert_eq!(policy["purpose"], "Correctness");

    let pod = demo.servers(NAME, 1, "localhost/zookeeper:test", 2181);
    assert_eq!(mount(pod, "/conf/zoo.cfg")["configMap"]["name"], NAME);
    assert_eq!(mount(pod, "/tmp")["emptyDir"], json!({}));

    let settings = [
        "dataDir=/data",
        "clientPort=2181",
        "tickTime=2000",
        "maxClientCnxns=0",
        "admin.enableServer=false",
    ];
    assert_has_lines(&demo.get("ConfigMap", NAME)["data"]["zoo.cfg"], &settings);
}

fn assert_redis(demo: &DemoObjects) {
    let policy = demo.policy_of("pawl-demo", "pawl-demo-redis");
    let redis = json!({"url": redis_url(0), "credentialsSecretRef": {"name": "pawl-demo-redis"}});
    assert_eq!(policy["backend"], json!({"redis": redis}));
    assert_eq!(policy["purpose"], "Efficiency");

    demo.assert_redis_servers(1, "localhost/redis:test", 101);
}

fn assert_redlock(demo: &DemoObjects) {
    let policy = demo.policy_of("pawl-demo", "pawl-demo-redlock");
    let nodes = [0, 1, 2, 3, 4].map(|index| json!({"url": redis_url(index)}));
    let redlock = json!({"nodes": nodes, "credentialsSecretRef": {"name": "pawl-demo-redis"}});
    assert_eq!(policy["backend"], json!({"redlock": redlock}));
    assert_eq!(policy["purpose"], "Efficiency");

    // The user's `policy.spec` is merged with the chart's own fields.
    assert_eq!(policy["lease"], json!({"ttl": "5s", "maxTtl": "30s"}));
    assert_eq!(policy["acquire"], json!({"wait": "2s", "order": "Any"}));

    demo.assert_redis_servers(5, "docker.io/library/redis:8.2", 999);

    let bank = demo.pod("Deployment", "pawl-demo");
    assert_eq!(bank["metadata"]["annotations"]["pawl.dev/socket"], "true");
    assert_eq!(variable(bank, "LOCK_TTL")["value"], "5s");
    assert_eq!(variable(bank, "RUST_LOG")["value"], "debug");
}

fn assert_kubernetes(demo: &DemoObjects) {
    let policy = demo.policy_of("bank", "accounts");
    assert_eq!(policy["backend"], json!({"kubernetes": {}}));
    assert_eq!(policy["purpose"], "Correctness");

    let binding = demo.get("RoleBinding", "bank-locks");
    let account = json!({"kind": "ServiceAccount", "name": "bank", "namespace": "bank"});
    assert_eq!(binding["roleRef"]["kind"], "ClusterRole");
    assert_eq!(binding["roleRef"]["name"], "locks-kubernetes-locks");
    assert_eq!(binding["subjects"], json!([account]));

    let bank = demo.pod("Deployment", "bank");
    assert_eq!(bank["spec"]["serviceAccountName"], "bank");
    assert_eq!(variable(bank, "FENCING")["value"], "off");

    let test = demo.get("Pod", "bank-test");
    for pod in [bank, test] {
        assert_eq!(
            pod["spec"]["containers"][0]["image"],
            "localhost/pawl-demo:test"
        );
    }
    for pod in [bank, test, demo.pod("StatefulSet", "bank-postgres")] {
        assert_eq!(
            pod["spec"]["imagePullSecrets"],
            json!([{"name": "registry"}])
        );
    }

    for object in &demo.0 {
        assert_eq!(object["metadata"]["labels"]["team"], "payments", "{object}");

        // `fullnameOverride` reaches every name, and every reference to one.
        let text = object.to_string();
        for old_name in ["pawl-demo-postgres", "//pawl-demo", r#""name":"pawl-demo"#] {
            assert!(!text.contains(old_name), "{text}");
        }
    }
}
