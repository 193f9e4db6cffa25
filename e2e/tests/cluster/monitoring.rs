//! Tests with Debian's Prometheus running in the cluster. It discovers operators, sidecars and
//! banks, and evaluates the chart's alert rules.
//!
//! All durations in the rules are divided by [`SPEEDUP`], and nothing else is changed. One rule
//! also runs with its original durations, against a fault that lasts from the first of these tests
//! to the last. `e2e/tests/e2e/charts/alerts.rs` tests the original durations of all rules with
//! promtool.

use std::{thread, time::Duration};

use pawl_e2e::{
    chart::{folder, helm::Helm, read},
    cluster::images::{PROMETHEUS, REDIS},
    server::certs::Authority,
};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Value, json};

use super::{
    bank,
    injection::{pod, policy, server},
    install,
    kube::{Kube, PATIENCE, is_true},
    locks::{acquire, granted, hold, json},
    secrets::secret,
};

const NAMESPACE: &str = "monitoring";

/// The namespaces in which sidecars are discovered.
const WATCHED: [&str; 5] = ["bank", "alerts", "tls", "alone", UNCUT];

/// The factor by which the durations in the alert rules are shortened.
const CUT: u32 = 20;

/// The namespace with an unreachable backend, for the one alert rule that is tested with its
/// original durations.
const UNCUT: &str = "uncut";

/// Returns the manifest of a headless Service, whose name resolves to the addresses of its pods.
/// Prometheus finds the pods through DNS, because Debian's build lacks Kubernetes service
/// discovery.
fn addresses(name: &str, labels: &Value) -> String {
    json!({
        "apiVersion": "v1", "kind": "Service", "metadata": {"name": name},
        "spec": {"clusterIP": "None", "publishNotReadyAddresses": true, "selector": labels},
    })
    .to_string()
}

/// Returns a scrape job for all pods behind a headless Service, as the chart's monitors would
/// define it.
fn job(name: &str, service: &str, namespace: &str, port: u16) -> Value {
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

/// Returns the chart's alert rules, with each range and each `for` divided by [`SPEEDUP`].
fn rules() -> Value {
    let mut text = read(&folder("pawl").join("files/alerts.yaml"));
    for minutes in 1..=60 {
        let seconds = minutes * 60 / CUT;
        text = text
            .replace(&format!("[{minutes}m]"), &format!("[{seconds}s]"))
            .replace(&format!("for: {minutes}m\n"), &format!("for: {seconds}s\n"));
    }
    serde_yaml::from_str(&text).unwrap()
}

/// Returns the chart's rule `PawlBackendDown` with its original durations. An additional label
/// distinguishes its alert from that of the shortened rule.
fn uncut_rule() -> Value {
    let rules: Value =
        serde_yaml::from_str(&read(&folder("pawl").join("files/alerts.yaml"))).unwrap();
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
pub(super) fn install(kube: &Kube) {
    if !kube.get(&["pod", "-n", NAMESPACE, "prometheus"]).is_null() {
        return;
    }

    kube.namespace(NAMESPACE);
    let operators =
        json!({"app.kubernetes.io/name": "pawl", "app.kubernetes.io/component": "operator"});
    kube.apply(install::NAMESPACE, &addresses("operators", &operators));
    for namespace in WATCHED {
        kube.namespace(namespace);
        let sidecars = json!({"pawl.dev/inject": "true"});
        kube.apply(namespace, &addresses("sidecars", &sidecars));
    }
    let banks = json!({"app.kubernetes.io/component": "bank"});
    kube.apply(bank::NAMESPACE, &addresses("banks", &banks));

    let mut jobs = vec![
        job("operators", "operators", install::NAMESPACE, 4601),
        job("banks", "banks", bank::NAMESPACE, 8080),
    ];
    jobs.extend(WATCHED.map(|namespace| job("sidecars", "sidecars", namespace, 4601)));
    // Pods with a manually added sidecar lack Pawl's label.
    kube.apply(FAULTY, &addresses("own", &json!({"watched": "true"})));
    jobs.push(job("own", "own", FAULTY, 4601));

    let config = json!({
        "global": {"scrape_interval": "1s", "scrape_timeout": "1s", "evaluation_interval": "1s"},
        "rule_files": ["/etc/prometheus/alerts.json", "/etc/prometheus/uncut.json"],
        "scrape_configs": jobs,
    });
    let files = json!({
        "apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "prometheus"},
        "data": {
            "prometheus.json": config.to_string(),
            "alerts.json": rules().to_string(),
            "uncut.json": uncut_rule().to_string(),
        },
    });
    kube.apply(NAMESPACE, &files.to_string());

    let extra = json!({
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
        &server("prometheus", PROMETHEUS, 9090, &container, &extra),
    );
    kube.ready(NAMESPACE, "prometheus");

    // Start the long-lasting fault for the rule with its original durations.
    let backend = "{redis: {url: 'redis://nowhere:6379/0'}}";
    kube.apply(UNCUT, &policy("down", backend, ""));
    kube.apply(UNCUT, &pod("app", "down", ""));
}

/// Returns the current result of a query: a list of series, each with its labels (`metric`) and its
/// `value`.
pub(super) fn query(kube: &Kube, expression: &str) -> Vec<Value> {
    let encoded = utf8_percent_encode(expression, NON_ALPHANUMERIC);
    let target = format!("prometheus:9090/api/v1/query?query={encoded}");
    let answer = kube.proxy(NAMESPACE, &target).unwrap_or_default();
    let answer: Value = serde_json::from_str(&answer).unwrap_or_default();
    answer["data"]["result"]
        .as_array()
        .cloned()
        .unwrap_or_default()
}

/// Returns the value of a query that has a single result.
pub(super) fn number(kube: &Kube, expression: &str) -> Option<f64> {
    let result = query(kube, expression);
    result.first()?["value"][1].as_str()?.parse().ok()
}

/// Waits until the value of a query meets a condition, and returns the value.
pub(super) fn until(kube: &Kube, expression: &str, is_wanted: impl Fn(f64) -> bool) -> f64 {
    kube.until(expression, PATIENCE, || {
        number(kube, expression).filter(|value| is_wanted(*value))
    })
}

/// Returns the firing alerts that match a label selector.
pub(super) fn firing(kube: &Kube, selector: &str) -> Vec<Value> {
    query(kube, &format!("ALERTS{{alertstate=\"firing\",{selector}}}"))
}

/// Returns a query for the number of matching alerts that fired in the last minute. The query has
/// no result if there were none.
fn fired(selector: &str) -> String {
    format!("count(count_over_time(ALERTS{{alertstate=\"firing\",{selector}}}[1m]))")
}

/// Waits until an alert is firing or has fired in the last minute.
pub(super) fn fires(kube: &Kube, selector: &str) {
    until(kube, &fired(selector), |count| count > 0.0);
    println!("alert fired: {selector}");
}

pub(super) fn prometheus_finds_both_operators(kube: &Kube) {
    install(kube);
    until(kube, "sum(up{job=\"operators\"})", |up| up > 1.5);
    until(kube, "sum(pawl_operator_leader)", |leaders| {
        (leaders - 1.0).abs() < 0.5
    });

    kube.ready(UNCUT, "app");
    let values = "metrics.serviceMonitor.enabled=true,metrics.podMonitor.enabled=true";
    let found = monitored(kube, "pawl", values, "pawl_build_info");
    assert!(
        found >= 2,
        "the monitors find {found} operators and sidecars"
    );

    let silent = format!("namespace=\"{}\"", install::NAMESPACE);
    kube.until("no alert fires", PATIENCE, || {
        firing(kube, &silent).is_empty().then_some(())
    });
}

/// Scrapes every endpoint that a chart's monitors select, and returns the number of endpoints. Each
/// selected Service or pod must have the named port, and must serve `metric` on it.
pub(super) fn monitored(kube: &Kube, chart: &str, values: &str, metric: &str) -> usize {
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
        let everywhere = monitor["spec"]["namespaceSelector"]["any"] == true;
        let scope = if everywhere {
            vec!["-A"]
        } else {
            vec!["-n", namespace]
        };

        let targets = kube.get(&[&[kind, "-l", &selector], &scope[..]].concat());
        let targets = targets["items"].as_array().unwrap();
        let running = targets.iter().filter(|target| {
            kind == "services"
                || (is_true(target, "Ready") && target["metadata"]["deletionTimestamp"].is_null())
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
fn scrape(kube: &Kube, kind: &str, target: &Value, port: &str, path: &str) -> String {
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
    kube.run(&["get", "--raw", &path])
}

/// The namespace in which faults are injected.
const FAULTY: &str = "alerts";

fn alert(name: &str) -> String {
    format!("namespace=\"{FAULTY}\",alertname=\"{name}\"")
}

fn redis(kube: &Kube, name: &str) {
    let container = json!({"args": ["--save", "", "--protected-mode", "no"]});
    let redis = server(name, REDIS, 6379, &container, &json!({}));
    kube.apply(FAULTY, &redis);
    kube.ready(FAULTY, name);
}

/// Injects each fault and waits for its alert. Faults of the operator are covered in the module
/// `faults`, and bad certificates of a backend in `secrets`.
pub(super) fn each_fault_fires_its_alert(kube: &Kube) {
    install(kube);
    kube.namespace(FAULTY);
    redis(kube, "redis");
    let backend = "{redis: {url: 'redis://redis:6379/0'}}";
    kube.apply(FAULTY, &policy("jobs", backend, "lease: {ttl: 5s}"));
    kube.apply(FAULTY, &pod("one", "jobs", ""));
    kube.apply(FAULTY, &pod("two", "jobs", ""));

    // Prometheus does not count the first sample of a counter as an increase, so a scrape must
    // precede the faults.
    let sidecars = "sum(up{job=\"sidecars\",namespace=\"alerts\"})";
    until(kube, sidecars, |up| up > 1.5);

    // These faults run in parallel, because most of the time is spent waiting for alerts. The
    // backend outage comes afterwards, because it deletes the Redis server that the others use.
    thread::scope(|scope| {
        for cause in [
            applications_that_fail,
            a_pod_without_its_sidecar,
            a_backend_that_is_slow,
            a_sidecar_with_an_old_policy,
            a_certificate_that_expires_soon,
        ] {
            scope.spawn(move || cause(kube));
        }
    });
    a_backend_that_fails(kube);

    fires(
        kube,
        &format!("namespace=\"{UNCUT}\",times=\"uncut\",alertname=\"PawlBackendDown\""),
    );

    for namespace in [FAULTY, UNCUT] {
        kube.run(&["delete", "namespace", namespace, "--wait=false"]);
    }
}

/// Misuses locks in four ways: overrun leases, a stale fencing token, stuck waiters and too many
/// held keys.
fn applications_that_fail(kube: &Kube) {
    let manual = json!({"renew": "manual"});
    for name in ["one", "two"] {
        kube.ready(FAULTY, name);
        granted(kube, FAULTY, name, &format!("-/{name}"), &manual);
    }
    // These leases are neither renewed nor released.
    fires(kube, &alert("PawlLeasesOverrun"));
    kube.until("the alert resolves", PATIENCE, || {
        firing(kube, &alert("PawlLeasesOverrun"))
            .is_empty()
            .then_some(())
    });

    let fence = |token: u32| {
        let script = format!(
            "curl -sS -X POST -H 'Content-Type: application/json' -d '{{\"fencingToken\":{token}}}' $PAWL_URL/v1/fences/jobs/guarded"
        );
        json(kube, FAULTY, "one", &script)
    };
    assert_eq!(fence(42)["highest"], 42);
    assert_eq!(fence(41)["status"], 409);
    fires(kube, &alert("PawlStaleWritesRefused"));

    hold(kube, FAULTY, "one", "-/key", &json!({"renew": "auto"}));
    // Each background waiter starts before the previous one gives up, so that there is always a
    // waiter while pod `one` holds the lock.
    let waiters = "for late in 0 40 80; do (sleep $late; curl -sS -m 50 -o /dev/null -X POST -H 'Content-Type: application/json' \
                   -d '{\"wait\":\"1m\"}' $PAWL_URL/v1/locks/-/key) >/dev/null 2>&1 </dev/null & done";
    kube.exec(FAULTY, "two", waiters).unwrap();
    fires(kube, &alert("PawlWaitersStuck"));

    let one = "{memory: {}}";
    kube.apply(FAULTY, &policy("narrow", one, "keys: {maxHeld: 1}"));
    kube.apply(FAULTY, &pod("three", "narrow", ""));
    kube.ready(FAULTY, "three");
    hold(kube, FAULTY, "three", "-/key", &json!({"renew": "auto"}));
    kube.until("PawlLimitReached", PATIENCE, || {
        let refused = acquire(kube, FAULTY, "three", "-/other", &json!({}));
        assert_eq!(refused["status"], 429, "{refused}");
        number(kube, &fired(&alert("PawlLimitReached"))).filter(|count| *count > 0.0)
    });
}

/// Adds the injection label to a pod after its creation, so the pod has no sidecar.
fn a_pod_without_its_sidecar(kube: &Kube) {
    let late = pod("late", "jobs", "").replace("'true'", "'false'");
    kube.apply(FAULTY, &late);
    kube.run(&[
        "label",
        "pod",
        "-n",
        FAULTY,
        "late",
        "--overwrite",
        "pawl.dev/inject=true",
    ]);
    fires(kube, "alertname=\"PawlSidecarsMissing\"");
}

/// Pauses Redis repeatedly for 1.8 s, so that calls are slow but succeed.
fn a_backend_that_is_slow(kube: &Kube) {
    redis(kube, "slow");
    let backend = "{redis: {url: 'redis://slow:6379/0'}}";
    kube.apply(FAULTY, &policy("slow", backend, "lease: {ttl: 30s}"));
    kube.apply(FAULTY, &pod("patient", "slow", ""));
    kube.ready(FAULTY, "patient");

    let pauses = "exec 3<>/dev/tcp/slow/6379; for _ in $(seq 60); do printf 'CLIENT PAUSE 1800 ALL\\r\\n' >&3; sleep 2; done";
    // Only one or two calls fit between two pauses, so most calls are slow.
    let callers = "for n in $(seq 400); do curl -sS -m 5 -o /dev/null -X POST $PAWL_URL/v1/locks/slow/$n; sleep 0.1; done";
    let both =
        format!("({pauses}) >/dev/null 2>&1 </dev/null & ({callers}) >/dev/null 2>&1 </dev/null &");
    kube.exec(FAULTY, "patient", &both).unwrap();

    fires(kube, &alert("PawlBackendSlow"));
    kube.run(&[
        "delete",
        "pod",
        "-n",
        FAULTY,
        "patient",
        "--grace-period=0",
        "--force",
    ]);
}

/// Adds a sidecar to a pod manually and mounts the policy file with `subPath`, which the kubelet
/// never updates.
fn a_sidecar_with_an_old_policy(kube: &Kube) {
    let injected = kube.get(&["pod", "-n", FAULTY, "one"]);
    let image = injected["spec"]["initContainers"][0]["image"].as_str();
    let backend = "{redis: {url: 'redis://redis:6379/0'}}";
    kube.apply(FAULTY, &policy("old", backend, "lease: {ttl: 5s}"));

    let map = kube.until("the policy is rendered", PATIENCE, || {
        let map = kube.get(&["configmap", "-n", FAULTY, "pawl-policy-old"]);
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
    let own = server("by-hand", image.unwrap(), 4601, &container, &volume);
    let mut own: Value = serde_json::from_str(&own).unwrap();
    own["items"][0]["metadata"]["labels"]["watched"] = "true".into();
    kube.apply(FAULTY, &own.to_string());
    kube.apply(FAULTY, &pod("in-sync", "old", ""));
    kube.ready(FAULTY, "by-hand");
    kube.ready(FAULTY, "in-sync");

    kube.apply(FAULTY, &policy("old", backend, "lease: {ttl: 6s}"));
    fires(kube, &alert("PawlPolicyNotPropagated"));
    kube.run(&["delete", "pod", "-n", FAULTY, "by-hand"]);
}

/// Gives the webhook a short-lived certificate from a Secret that nothing rotates.
fn a_certificate_that_expires_soon(kube: &Kube) {
    let authority = Authority::new("webhook");
    let name = format!("pawl-webhook.{}.svc", install::NAMESPACE);
    let identity = authority.issue_for(&[&name], Duration::from_mins(30));
    let data = [
        ("tls.crt", identity.certificate.as_str()),
        ("tls.key", identity.key.as_str()),
    ];
    kube.apply(install::NAMESPACE, &secret("short", &data));

    let bundle = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(bundle.path(), authority.certificate()).unwrap();
    let bundle = format!(
        "webhook.certificates.secret.caBundle={}",
        bundle.path().display()
    );
    let chart = folder("pawl").display().to_string();
    let values = "operator.replicas=2,webhook.certificates.mode=secret,webhook.certificates.secret.name=short";
    let upgrade = ["upgrade", "pawl", &chart, "--namespace", install::NAMESPACE];
    let options = [
        "--wait",
        "--timeout",
        "3m",
        // Until now, the operator has owned the webhook's `caBundle` field.
        "--force-conflicts",
        "--set",
        values,
        "--set-file",
        &bundle,
    ];
    kube.helm(&[&upgrade[..], &options[..]].concat())
        .unwrap_or_else(|error| panic!("helm upgrade: {error}"));

    fires(kube, "alertname=\"PawlCertificateExpiring\"");

    install::install(kube);
    kube.until("the alert resolves", PATIENCE, || {
        firing(kube, "alertname=\"PawlCertificateExpiring\"")
            .is_empty()
            .then_some(())
    });
}

/// Deletes the Redis server, and starts it again once the alerts have fired.
fn a_backend_that_fails(kube: &Kube) {
    kube.run(&[
        "delete",
        "pod",
        "-n",
        FAULTY,
        "redis",
        "--grace-period=0",
        "--force",
    ]);

    for name in ["PawlLeasesLost", "PawlBackendFailing", "PawlBackendDown"] {
        kube.until(name, PATIENCE, || {
            acquire(kube, FAULTY, "two", "-/other", &json!({}));
            number(kube, &fired(&alert(name))).filter(|count| *count > 0.0)
        });
        println!("alert fired: {name}");
    }

    redis(kube, "redis");
    granted(kube, FAULTY, "one", "-/after", &json!({"renew": "manual"}));
}
