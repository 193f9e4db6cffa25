//! Tests with Debian's Prometheus running in the cluster. It discovers operators, sidecars and
//! banks, and evaluates the chart's alert rules.
//!
//! All durations in the rules are divided by 20, and nothing else is changed. One rule also
//! runs with its original durations, against a fault that lasts from the first of these tests
//! to the last. `e2e/tests/kubernetes/charts/alerts.rs` tests the original durations of all rules
//! with promtool.

use std::{thread, time::Duration};

use pawl_e2e::{
    chart::{alerts::shortened_rules, chart_dir, helm::Helm, read_file},
    cluster::images::{PROMETHEUS, REDIS},
    server::certs::CertificateAuthority,
};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Value, json};

use super::{
    bank,
    injection::{pod_manifest, pod_without_injection, policy_manifest, server_manifest},
    install,
    kube::{KubeCluster, TIMEOUT_SECS, has_condition},
    locks::{acquire, hold_with_stream, wait_for_grant},
    on_call,
    secrets::secret_manifest,
};

const NAMESPACE: &str = "monitoring";

/// The namespaces in which sidecars are discovered.
const WATCHED_NAMESPACES: [&str; 7] = [
    "bank",
    on_call::STUCK_NAMESPACE,
    on_call::LOSS_NAMESPACE,
    FAULTS_NAMESPACE,
    "tls",
    "alone",
    REAL_TIME_NAMESPACE,
];

/// The namespace in which faults are injected.
const FAULTS_NAMESPACE: &str = "alerts";

/// The namespace with an unreachable backend, for the one alert rule that is tested with its
/// original durations.
const REAL_TIME_NAMESPACE: &str = "uncut";

/// Returns the manifest of a headless Service, whose name resolves to the addresses of its pods.
/// Prometheus finds the pods through DNS, because Debian's build lacks Kubernetes service
/// discovery.
fn headless_service(name: &str, labels: &Value) -> String {
    json!({
        "apiVersion": "v1", "kind": "Service", "metadata": {"name": name},
        "spec": {"clusterIP": "None", "publishNotReadyAddresses": true, "selector": labels},
    })
    .to_string()
}

/// Returns a scrape job for all pods behind a headless Service, as the chart's monitors would
/// define it.
fn scrape_job(name: &str, service: &str, namespace: &str, port: u16) -> Value {
    json!({
        "job_name": format!("{name}/{namespace}"),
        "dns_sd_configs": [{
            "names": [format!("{service}.{namespace}.svc.cluster.local")],
            "type": "A", "port": port, "refresh_interval": "1s",
        }],
        "relabel_configs": [
            {"target_label": "job", "replacement": name},
            {"target_label": "namespace", "replacement": namespace},
            {"source_labels": ["__address__"], "target_label": "pod"},
        ],
    })
}

/// Returns the chart's rule `PawlBackendDown` with its original durations. An additional label
/// distinguishes its alert from that of the shortened rule.
fn real_time_rule() -> Value {
    let rules: Value =
        serde_saphyr::from_str(&read_file(&chart_dir("pawl").join("files/alerts.yaml"))).unwrap();
    let mut rule = rules["groups"]
        .as_array()
        .unwrap()
        .iter()
        .flat_map(|group| group["rules"].as_array().unwrap())
        .find(|rule| rule["alert"] == "PawlBackendDown")
        .unwrap()
        .clone();
    assert!(rule["for"].is_string(), "{rule}");

    rule["labels"]["times"] = "uncut".into();
    json!({"groups": [{"name": "uncut", "rules": [rule]}]})
}

/// Installs Prometheus, unless it is already installed.
pub(super) fn install(kube: &KubeCluster) {
    if !kube.get(&["pod", "-n", NAMESPACE, "prometheus"]).is_null() {
        return;
    }

    kube.create_namespace(NAMESPACE);
    let operators =
        json!({"app.kubernetes.io/name": "pawl", "app.kubernetes.io/component": "operator"});
    kube.apply(
        install::NAMESPACE,
        &headless_service("operators", &operators),
    );
    for namespace in WATCHED_NAMESPACES {
        kube.create_namespace(namespace);
        let sidecars = json!({"pawl.dev/inject": "true"});
        kube.apply(namespace, &headless_service("sidecars", &sidecars));
    }
    let banks = json!({"app.kubernetes.io/component": "bank"});
    kube.apply(bank::NAMESPACE, &headless_service("banks", &banks));

    let mut jobs = vec![
        scrape_job("operators", "operators", install::NAMESPACE, 4601),
        scrape_job("banks", "banks", bank::NAMESPACE, 8080),
    ];
    jobs.extend(
        WATCHED_NAMESPACES.map(|namespace| scrape_job("sidecars", "sidecars", namespace, 4601)),
    );
    // A pod with a manually added sidecar lacks Pawl's label, so it needs a Service and a scrape
    // job of its own.
    kube.apply(
        FAULTS_NAMESPACE,
        &headless_service("own", &json!({"watched": "true"})),
    );
    jobs.push(scrape_job("own", "own", FAULTS_NAMESPACE, 4601));

    let config = json!({
        "global": {"scrape_interval": "1s", "scrape_timeout": "1s", "evaluation_interval": "1s"},
        "rule_files": ["/etc/prometheus/alerts.json", "/etc/prometheus/uncut.json"],
        "scrape_configs": jobs,
    });
    let files = json!({
        "apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "prometheus"},
        "data": {
            "prometheus.json": config.to_string(),
            "alerts.json": shortened_rules().to_string(),
            "uncut.json": real_time_rule().to_string(),
        },
    });
    kube.apply(NAMESPACE, &files.to_string());

    let spec = json!({
        "volumes": [
            {"name": "files", "configMap": {"name": "prometheus"}},
            {"name": "data", "emptyDir": {}},
        ],
    });
    let container = json!({
        "args": [
            "--config.file=/etc/prometheus/prometheus.json", "--storage.tsdb.path=/data",
            "--web.listen-address=:9090",
        ],
        "volumeMounts": [
            {"name": "files", "mountPath": "/etc/prometheus"}, {"name": "data", "mountPath": "/data"},
        ],
    });
    kube.apply(
        NAMESPACE,
        &server_manifest("prometheus", PROMETHEUS, 9090, &container, &spec),
    );
    kube.wait_for_pod(NAMESPACE, "prometheus");

    // Start the long-lasting fault for the rule with its original durations.
    let backend = "{redis: {url: 'redis://nowhere:6379/0'}}";
    kube.apply(REAL_TIME_NAMESPACE, &policy_manifest("down", backend, ""));
    kube.apply(REAL_TIME_NAMESPACE, &pod_manifest("app", "down", ""));
}

/// Returns the current result of a query: a list of series, each with its labels (`metric`) and its
/// `value`.
pub(super) fn query(kube: &KubeCluster, expression: &str) -> Vec<Value> {
    query_at(kube, NAMESPACE, "prometheus", expression)
}

/// Like [`query`], for the Prometheus behind another Service.
pub(super) fn query_at(
    kube: &KubeCluster,
    namespace: &str,
    service: &str,
    expression: &str,
) -> Vec<Value> {
    let encoded = utf8_percent_encode(expression, NON_ALPHANUMERIC);
    let target = format!("{service}:9090/api/v1/query?query={encoded}");
    let response = kube.proxy_get(namespace, &target).unwrap_or_default();
    let response: Value = serde_json::from_str(&response).unwrap_or_default();
    response["data"]["result"]
        .as_array()
        .cloned()
        .unwrap_or_default()
}

/// Returns the value of the first series in a query's result, or `None` if the result is empty.
pub(super) fn query_value(kube: &KubeCluster, expression: &str) -> Option<f64> {
    let result = query(kube, expression);
    result.first()?["value"][1].as_str()?.parse().ok()
}

/// Waits until the value of a query meets a condition, and returns the value.
pub(super) fn wait_for_value(
    kube: &KubeCluster,
    expression: &str,
    condition: impl Fn(f64) -> bool,
) -> f64 {
    kube.wait_until(expression, TIMEOUT_SECS, || {
        query_value(kube, expression).filter(|value| condition(*value))
    })
}

/// Returns the firing alerts that match a label selector.
pub(super) fn firing_alerts(kube: &KubeCluster, selector: &str) -> Vec<Value> {
    query(kube, &format!("ALERTS{{alertstate=\"firing\",{selector}}}"))
}

/// Waits until Prometheus reports that no matching alert is firing. An empty result of
/// [`firing_alerts`] does not show that, because a failed query has one too.
pub(super) fn wait_until_no_alert_fires(kube: &KubeCluster, selector: &str) {
    let absent = format!("absent(ALERTS{{alertstate=\"firing\",{selector}}})");
    wait_for_value(kube, &absent, |_| true);
}

/// Returns a query for the number of matching alerts that fired in the last minute. The query has
/// no result if there were none.
fn recent_alerts_query(selector: &str) -> String {
    format!("count(count_over_time(ALERTS{{alertstate=\"firing\",{selector}}}[1m]))")
}

/// Waits until an alert is firing or has fired in the last minute.
pub(super) fn wait_for_alert(kube: &KubeCluster, selector: &str) {
    wait_for_value(kube, &recent_alerts_query(selector), |count| count > 0.0);
    println!("alert fired: {selector}");
}

pub(super) fn prometheus_finds_both_operators(kube: &KubeCluster) {
    install(kube);
    wait_for_value(kube, "sum(up{job=\"operators\"})", |up| up > 1.5);
    // Prometheus returns floats, so the tests compare counts with a tolerance of 0.5.
    wait_for_value(kube, "sum(pawl_operator_leader)", |leaders| {
        (leaders - 1.0).abs() < 0.5
    });

    kube.wait_for_pod(REAL_TIME_NAMESPACE, "app");
    let values = "metrics.serviceMonitor.enabled=true,metrics.podMonitor.enabled=true";
    let found = scrape_monitors(kube, "pawl", values, "pawl_build_info");
    assert!(
        found >= 2,
        "the monitors find {found} operators and sidecars"
    );

    let selector = format!("namespace=\"{}\"", install::NAMESPACE);
    wait_until_no_alert_fires(kube, &selector);
}

/// Scrapes every endpoint that a chart's monitors select, and returns the number of endpoints. Each
/// selected Service or pod must have the named port, and must serve `metric` on it.
pub(super) fn scrape_monitors(
    kube: &KubeCluster,
    chart: &str,
    values: &str,
    metric: &str,
) -> usize {
    let objects = Helm::new().objects(chart, &["--set", values]);
    let mut found = 0;
    for monitor in objects {
        let (kind, endpoints) = match monitor["kind"].as_str() {
            Some("ServiceMonitor") => ("services", "endpoints"),
            Some("PodMonitor") => ("pods", "podMetricsEndpoints"),
            _ => continue,
        };

        let labels: Vec<_> = monitor["spec"]["selector"]["matchLabels"]
            .as_object()
            .unwrap()
            .iter()
            .map(|(name, value)| format!("{name}={}", value.as_str().unwrap()))
            .collect();
        let selector = labels.join(",");
        // Without a namespace selector, a monitor covers only its own namespace.
        let namespace = monitor["metadata"]["namespace"].as_str().unwrap();
        let is_cluster_wide = monitor["spec"]["namespaceSelector"]["any"] == true;
        let scope = if is_cluster_wide {
            vec!["-A"]
        } else {
            vec!["-n", namespace]
        };

        let targets = kube.get(&[&[kind, "-l", &selector], &scope[..]].concat());
        let targets = targets["items"].as_array().unwrap();
        let running = targets.iter().filter(|target| {
            kind == "services"
                || (has_condition(target, "Ready")
                    && target["metadata"]["deletionTimestamp"].is_null())
        });

        for target in running {
            for endpoint in monitor["spec"][endpoints].as_array().unwrap() {
                let port = endpoint["port"].as_str().unwrap();
                let text = scrape(kube, kind, target, port, endpoint["path"].as_str().unwrap());
                assert!(
                    text.contains(metric),
                    "{}: {text}",
                    target["metadata"]["name"]
                );
                found += 1;
            }
        }
    }
    found
}

/// Requests `path` from a Service or a pod on the port with the given name, and returns the
/// response body.
fn scrape(kube: &KubeCluster, kind: &str, target: &Value, port: &str, path: &str) -> String {
    let spec = &target["spec"];
    let containers = ["initContainers", "containers"].map(|list| spec[list].as_array());
    let container_ports = containers
        .into_iter()
        .flatten()
        .flatten()
        .filter_map(|container| container["ports"].as_array());
    let mut ports = container_ports.chain(spec["ports"].as_array()).flatten();
    let named = ports.find(|candidate| candidate["name"] == port);
    let named = named.unwrap_or_else(|| panic!("no port is called {port}: {target}"));

    // The API server's proxy accepts the name of a Service's port, but only the number of a pod's.
    let port = if kind == "pods" {
        named["containerPort"].to_string()
    } else {
        port.to_owned()
    };

    let namespace = target["metadata"]["namespace"].as_str().unwrap();
    let name = target["metadata"]["name"].as_str().unwrap();
    let path = format!("/api/v1/namespaces/{namespace}/{kind}/{name}:{port}/proxy{path}");

    // A Service gets its endpoints a moment after its pods have become ready.
    if kind == "services" {
        kube.wait_until(&format!("{name} has endpoints"), TIMEOUT_SECS, || {
            let endpoints = kube.get(&["endpoints", "-n", namespace, name]);
            endpoints.pointer("/subsets/0/addresses").map(drop)
        });
    }
    kube.run(&["get", "--raw", &path])
}

/// Returns the label selector for the alert `name` in [`FAULTS_NAMESPACE`].
fn alert_selector(name: &str) -> String {
    format!("namespace=\"{FAULTS_NAMESPACE}\",alertname=\"{name}\"")
}

fn start_redis(kube: &KubeCluster, name: &str) {
    let container = json!({"args": ["--save", "", "--protected-mode", "no"]});
    let redis = server_manifest(name, REDIS, 6379, &container, &json!({}));
    kube.apply(FAULTS_NAMESPACE, &redis);
    kube.wait_for_pod(FAULTS_NAMESPACE, name);
}

/// Injects each fault and waits for its alert. Faults of the operator are covered in the module
/// `faults`, and bad certificates of a backend in `secrets`.
pub(super) fn each_fault_fires_its_alert(kube: &KubeCluster) {
    install(kube);
    kube.create_namespace(FAULTS_NAMESPACE);
    start_redis(kube, "redis");
    let backend = "{redis: {url: 'redis://redis:6379/0', recoveryPause: Disabled}}";
    kube.apply(
        FAULTS_NAMESPACE,
        &policy_manifest("jobs", backend, "lease: {ttl: 5s}"),
    );
    kube.apply(FAULTS_NAMESPACE, &pod_manifest("one", "jobs", ""));
    kube.apply(FAULTS_NAMESPACE, &pod_manifest("two", "jobs", ""));

    // Prometheus does not count the first sample of a counter as an increase, so a scrape must
    // precede the faults.
    let sidecars = "sum(up{job=\"sidecars\",namespace=\"alerts\"})";
    wait_for_value(kube, sidecars, |up| up > 1.5);

    // These faults run in parallel, because most of the time is spent waiting for alerts. The
    // backend outage comes afterwards, because it deletes the Redis server that the others use.
    thread::scope(|scope| {
        for inject in [
            inject_application_faults,
            inject_missing_sidecar,
            inject_slow_backend,
            inject_recovery_pause,
            inject_stale_policy,
        ] {
            scope.spawn(move || inject(kube));
        }
    });
    inject_backend_outage(kube);
    // This replaces the webhook's certificate authority, during which no pod can be created.
    inject_expiring_certificate(kube);

    wait_for_alert(
        kube,
        &format!(
            "namespace=\"{REAL_TIME_NAMESPACE}\",times=\"uncut\",alertname=\"PawlBackendDown\""
        ),
    );

    for namespace in [FAULTS_NAMESPACE, REAL_TIME_NAMESPACE] {
        kube.run(&["delete", "namespace", namespace, "--wait=false"]);
    }
}

/// Misuses locks in three ways: overrun leases, stuck waiters and too many held keys.
fn inject_application_faults(kube: &KubeCluster) {
    let manual = json!({"renew": "manual"});
    for name in ["one", "two"] {
        kube.wait_for_pod(FAULTS_NAMESPACE, name);
        wait_for_grant(kube, FAULTS_NAMESPACE, name, &format!("-/{name}"), &manual);
    }
    // These leases are neither renewed nor released.
    wait_for_alert(kube, &alert_selector("PawlLeasesOverrun"));
    wait_until_no_alert_fires(kube, &alert_selector("PawlLeasesOverrun"));

    hold_with_stream(
        kube,
        FAULTS_NAMESPACE,
        "one",
        "-/key",
        &json!({"renew": "auto"}),
    );
    // The background waiters overlap, so that one of them has always used half of its wait
    // while pod `one` holds the lock.
    let waiters = "for late in 0 20 40 60; do (sleep $late; curl -sS -m 50 -o /dev/null -X POST -H 'Content-Type: application/json' \
                   -d '{\"wait\":\"1m\"}' $PAWL_URL/v1/locks/-/key) >/dev/null 2>&1 </dev/null & done";
    kube.exec(FAULTS_NAMESPACE, "two", waiters).unwrap();
    wait_for_alert(kube, &alert_selector("PawlWaitersStuck"));

    let backend = "{memory: {}}";
    kube.apply(
        FAULTS_NAMESPACE,
        &policy_manifest("narrow", backend, "keys: {maxHeld: 1}"),
    );
    kube.wait_for_policy(FAULTS_NAMESPACE, "narrow");
    kube.apply(FAULTS_NAMESPACE, &pod_manifest("three", "narrow", ""));
    kube.wait_for_pod(FAULTS_NAMESPACE, "three");
    hold_with_stream(
        kube,
        FAULTS_NAMESPACE,
        "three",
        "-/key",
        &json!({"renew": "auto"}),
    );
    kube.wait_until("PawlLimitReached", TIMEOUT_SECS, || {
        let refused = acquire(kube, FAULTS_NAMESPACE, "three", "-/other", &json!({}));
        assert_eq!(refused["status"], 429, "{refused}");
        query_value(
            kube,
            &recent_alerts_query(&alert_selector("PawlLimitReached")),
        )
        .filter(|count| *count > 0.0)
    });
}

/// Adds the injection label to a pod after its creation, so the pod has no sidecar.
fn inject_missing_sidecar(kube: &KubeCluster) {
    let late = pod_without_injection("late", "jobs");
    kube.apply(FAULTS_NAMESPACE, &late);
    kube.run(&[
        "label",
        "pod",
        "-n",
        FAULTS_NAMESPACE,
        "late",
        "--overwrite",
        "pawl.dev/inject=true",
    ]);
    wait_for_alert(kube, "alertname=\"PawlSidecarsMissing\"");
}

/// Pauses Redis repeatedly for 1.8 s, so that calls are slow but succeed.
fn inject_slow_backend(kube: &KubeCluster) {
    start_redis(kube, "slow");
    let backend = "{redis: {url: 'redis://slow:6379/0', recoveryPause: Disabled}}";
    kube.apply(
        FAULTS_NAMESPACE,
        &policy_manifest("slow", backend, "lease: {ttl: 30s}"),
    );
    kube.apply(FAULTS_NAMESPACE, &pod_manifest("patient", "slow", ""));
    kube.wait_for_pod(FAULTS_NAMESPACE, "patient");

    let pauses = "exec 3<>/dev/tcp/slow/6379; for _ in $(seq 60); do printf 'CLIENT PAUSE 1800 ALL\\r\\n' >&3; sleep 2; done";
    // Only one or two calls fit between two pauses, so most calls are slow.
    let callers = "for n in $(seq 400); do curl -sS -m 5 -o /dev/null -X POST $PAWL_URL/v1/locks/slow/$n; sleep 0.1; done";
    let both =
        format!("({pauses}) >/dev/null 2>&1 </dev/null & ({callers}) >/dev/null 2>&1 </dev/null &");
    kube.exec(FAULTS_NAMESPACE, "patient", &both).unwrap();

    wait_for_alert(kube, &alert_selector("PawlBackendSlow"));
    kube.run(&[
        "delete",
        "pod",
        "-n",
        FAULTS_NAMESPACE,
        "patient",
        "--grace-period=0",
        "--force",
    ]);
}

/// Uses Redlock nodes that have only just started.
fn inject_recovery_pause(kube: &KubeCluster) {
    let nodes = ["node-a", "node-b", "node-c"].map(|name| {
        start_redis(kube, name);
        json!({"url": format!("redis://{name}:6379")})
    });
    let backend = json!({"redlock": {"nodes": nodes}}).to_string();
    let spec = "lease: {maxTtl: 1h}\n  acquire: {order: Any}";
    kube.apply(FAULTS_NAMESPACE, &policy_manifest("fresh", &backend, spec));
    kube.apply(FAULTS_NAMESPACE, &pod_manifest("early", "fresh", ""));

    wait_for_alert(kube, &alert_selector("PawlBackendRecovering"));
    kube.wait_until("the policy reports the pause", TIMEOUT_SECS, || {
        let policy = kube.get(&["lockpolicy", "-n", FAULTS_NAMESPACE, "fresh"]);
        let conditions = policy["status"]["conditions"].to_string();
        (conditions.contains("Recovering") && conditions.contains("granted until 20")).then_some(())
    });
}

/// Adds a sidecar to a pod manually and mounts the policy file with `subPath`, which the kubelet
/// never updates.
fn inject_stale_policy(kube: &KubeCluster) {
    let injected = kube.get(&["pod", "-n", FAULTS_NAMESPACE, "one"]);
    let image = injected["spec"]["initContainers"][0]["image"].as_str();
    let backend = "{redis: {url: 'redis://redis:6379/0', recoveryPause: Disabled}}";
    kube.apply(
        FAULTS_NAMESPACE,
        &policy_manifest("old", backend, "lease: {ttl: 5s}"),
    );

    let map = kube.wait_until("the policy is rendered", TIMEOUT_SECS, || {
        let map = kube.get(&["configmap", "-n", FAULTS_NAMESPACE, "pawl-policy-old"]);
        map["data"].is_object().then_some(map)
    });
    let file = map["data"].as_object().unwrap().keys().next().unwrap();
    let container = json!({
        "args": ["--policies=/policies", "--admin=0.0.0.0:4601"],
        "volumeMounts": [{"name": "policy", "mountPath": format!("/policies/{file}"), "subPath": file}],
    });
    let volume = json!({
        "volumes": [{"name": "policy", "configMap": {"name": "pawl-policy-old"}}],
    });
    let manifest = server_manifest("by-hand", image.unwrap(), 4601, &container, &volume);
    let mut manifest: Value = serde_json::from_str(&manifest).unwrap();
    manifest["items"][0]["metadata"]["labels"]["watched"] = "true".into();
    kube.apply(FAULTS_NAMESPACE, &manifest.to_string());
    kube.apply(FAULTS_NAMESPACE, &pod_manifest("in-sync", "old", ""));
    kube.wait_for_pod(FAULTS_NAMESPACE, "by-hand");
    kube.wait_for_pod(FAULTS_NAMESPACE, "in-sync");

    kube.apply(
        FAULTS_NAMESPACE,
        &policy_manifest("old", backend, "lease: {ttl: 6s}"),
    );
    wait_for_alert(kube, &alert_selector("PawlPolicyNotPropagated"));
    kube.run(&["delete", "pod", "-n", FAULTS_NAMESPACE, "by-hand"]);
}

/// Gives the webhook a short-lived certificate from a Secret that nothing rotates.
fn inject_expiring_certificate(kube: &KubeCluster) {
    let authority = CertificateAuthority::new("webhook");
    let name = format!("pawl-webhook.{}.svc", install::NAMESPACE);
    let identity = authority.issue_with_lifetime(&[&name], Duration::from_mins(30));
    let data = [
        ("tls.crt", identity.certificate.as_str()),
        ("tls.key", identity.key.as_str()),
    ];
    kube.apply(install::NAMESPACE, &secret_manifest("short", &data));

    let bundle = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(bundle.path(), authority.certificate()).unwrap();
    let bundle = format!(
        "webhook.certificates.secret.caBundle={}",
        bundle.path().display()
    );
    let chart = chart_dir("pawl").display().to_string();
    let values = "operator.replicas=2,webhook.certificates.mode=secret,webhook.certificates.secret.name=short";
    let upgrade = ["upgrade", "pawl", &chart, "--namespace", install::NAMESPACE];
    let options = [
        "--wait",
        "--timeout",
        "3m",
        // The operator has been the field manager of the webhook's `caBundle`, and Helm must take
        // it over.
        "--force-conflicts",
        "--set",
        values,
        "--set-file",
        &bundle,
    ];
    kube.helm(&[&upgrade[..], &options[..]].concat())
        .unwrap_or_else(|error| panic!("helm upgrade: {error}"));
    install::wait_until_old_pods_are_gone(kube);

    wait_for_alert(kube, "alertname=\"PawlCertificateExpiring\"");

    install::install(kube);
    install::wait_until_old_pods_are_gone(kube);
    wait_until_no_alert_fires(kube, "alertname=\"PawlCertificateExpiring\"");
}

/// Deletes the Redis server, and starts it again once the alerts have fired.
fn inject_backend_outage(kube: &KubeCluster) {
    kube.run(&[
        "delete",
        "pod",
        "-n",
        FAULTS_NAMESPACE,
        "redis",
        "--grace-period=0",
        "--force",
    ]);

    for name in ["PawlLeasesLost", "PawlBackendFailing", "PawlBackendDown"] {
        kube.wait_until(name, TIMEOUT_SECS, || {
            acquire(kube, FAULTS_NAMESPACE, "two", "-/other", &json!({}));
            query_value(kube, &recent_alerts_query(&alert_selector(name)))
                .filter(|count| *count > 0.0)
        });
        println!("alert fired: {name}");
    }

    start_redis(kube, "redis");
    wait_for_grant(
        kube,
        FAULTS_NAMESPACE,
        "one",
        "-/after",
        &json!({"renew": "manual"}),
    );
}
