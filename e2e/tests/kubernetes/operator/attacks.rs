//! Tests that strangers and tenants can neither stop the operator nor keep it from admitting pods.

use std::{cell::Cell, net::SocketAddr, time::Duration};

use futures::future::join_all;
use k8s_openapi::api::{
    admissionregistration::v1::MutatingWebhookConfiguration,
    core::v1::{ConfigMap, Pod},
};
use kube::{
    Api,
    api::{Patch, PatchParams, PostParams},
};
use pawl_e2e::{harness::wait_for, server::certs::client_config_trusting};
use serde_json::{Value, json};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpSocket, TcpStream},
    time::{Instant, sleep},
};
use tokio_rustls::{TlsConnector, client::TlsStream};

use super::{
    harness::{OperatorHarness, OperatorProcess, condition},
    injection::{dry_run, pod},
};

/// The memory limit of the chart.
const MEMORY_LIMIT_KIB: u64 = 128 * 1024;
const ATTACK_DURATION: Duration = Duration::from_secs(8);

/// Connects from an address other than that of the API server, as a pod does. The receive window
/// is small, so a response that is not read stays with the operator.
async fn connect_as_stranger(port: u16) -> std::io::Result<TcpStream> {
    let socket = TcpSocket::new_v4()?;
    socket.set_recv_buffer_size(1024)?;
    // With the loopback's large segments, the kernel's send buffer would take the whole response.
    socket2::SockRef::from(&socket).set_tcp_mss(1400)?;
    socket.bind(SocketAddr::from(([127, 0, 0, 2], 0)))?;
    socket.connect(([127, 0, 0, 1], port).into()).await
}

/// Keeps an idle connection open, and replaces it whenever it is closed.
async fn stay_connected(port: u16) {
    loop {
        if let Ok(mut stream) = connect_as_stranger(port).await {
            drop(stream.read_u8().await);
        }
    }
}

/// Returns a connector that trusts the webhook's CA.
async fn webhook_connector(harness: &OperatorHarness) -> TlsConnector {
    let hooks: Api<MutatingWebhookConfiguration> = Api::all(harness.client.clone());
    let mut hooks = hooks.get("00-pawl-inject").await.unwrap().webhooks.unwrap();
    let authority = String::from_utf8(hooks.remove(0).client_config.ca_bundle.unwrap().0).unwrap();
    TlsConnector::from(client_config_trusting(&authority))
}

/// Sends a review, and returns the connection with its response unread.
async fn send_review(
    tls: &TlsConnector,
    stream: TcpStream,
    body: &str,
) -> std::io::Result<TlsStream<TcpStream>> {
    let head = format!(
        "POST /inject HTTP/1.1\r\nHost: x\r\nContent-Type: application/json\r\nContent-Length: {}\r\n\r\n",
        body.len()
    );

    let name = "pawl-webhook.pawl-system.svc".try_into().unwrap();
    let mut stream = tls.connect(name, stream).await?;
    stream.write_all(head.as_bytes()).await?;
    stream.write_all(body.as_bytes()).await?;
    stream.flush().await?;
    Ok(stream)
}

/// Sends the same body again and again, and counts the responses.
async fn keep_posting(tls: &TlsConnector, port: u16, body: &str, responses: &Cell<u32>) {
    let post = async || {
        // These connections do not compete with the idle ones, so that their bodies arrive.
        let stream = TcpStream::connect(("127.0.0.1", port)).await?;
        send_review(tls, stream, body).await?.read_u8().await
    };

    loop {
        responses.set(responses.get() + u32::from(post().await.is_ok()));
    }
}

fn pod_with_variables(count: usize) -> Value {
    let mut large = json!(pod("large", &json!({"pawl.dev/policies": "jobs"})));
    large["spec"]["containers"][0]["env"] = vec![json!({"name": "a"}); count].into();
    large
}

/// Returns a small review of a pod that already has its sidecar. A patch that completed each of its
/// `NO_PROXY` variables would have 48 MB.
fn review_with_repeated_proxy_lists() -> String {
    let mut variables = vec![json!({"name": "NO_PROXY"}); 1600];
    variables[0]["value"] = "x".repeat(30_000).into();

    let annotations = json!({"pawl.dev/policies": "jobs", "pawl.dev/injected": "0.1.0"});
    let mut pod = json!(pod("proxied", &annotations));
    pod["spec"]["containers"][0]["env"] = variables.into();
    pod["spec"]["initContainers"] = json!([{"name": "pawl-sidecar", "restartPolicy": "Always"}]);
    review_of(&pod)
}

/// Returns a review of just under 64 KiB, whose response is about four times as large.
fn review_with_many_proxied_containers() -> String {
    let variables = json!([{"name": "NO_PROXY", "value": "x".repeat(440)}]);
    let containers = (0..127).map(|number| json!({"name": format!("c{number}"), "env": variables}));

    let annotations =
        json!({"pawl.dev/policies": "jobs", "pawl.dev/cli": "true", "pawl.dev/socket": "true"});
    let mut pod = json!(pod("proxied", &annotations));
    pod["spec"]["containers"] = containers.collect();
    review_of(&pod)
}

fn review_of(pod: &Value) -> String {
    let kind = json!({"version": "v1", "kind": "Pod"});
    json!({
        "apiVersion": "admission.k8s.io/v1",
        "kind": "AdmissionReview",
        "request": {"uid": "u", "kind": kind, "operation": "CREATE", "namespace": "shop", "object": pod},
    })
    .to_string()
}

/// Stores what a tenant can: ConfigMaps with the operator's label, and a pod that gets its label
/// only after the webhook could have refused it.
async fn store_large_objects(harness: &OperatorHarness) {
    let maps: Api<ConfigMap> = Api::namespaced(harness.client.clone(), "shop");
    // The second kind is no larger than a ConfigMap of the operator can be.
    for (count, bytes) in [(130, 1_000_000), (500, 120_000)] {
        let map = json!({
            "metadata": {"generateName": "large-", "labels": {"app.kubernetes.io/managed-by": "pawl-operator"}},
            "data": {"a": "x".repeat(bytes)},
        });
        let map = serde_json::from_value(map).unwrap();
        for _ in 0..count {
            maps.create(&PostParams::default(), &map).await.unwrap();
        }
    }

    let mut large: Pod = serde_json::from_value(pod_with_variables(150_000)).unwrap();
    let labels = large.metadata.labels.take();
    let pods = harness.pods("shop");
    pods.create(&PostParams::default(), &large).await.unwrap();
    let patch = Patch::Merge(json!({"metadata": {"labels": labels}}));
    pods.patch_metadata("large", &PatchParams::default(), &patch)
        .await
        .unwrap();
}

fn peak_resident_kib(operator: &OperatorProcess) -> u64 {
    let status =
        std::fs::read_to_string(format!("/proc/{}/status", operator.process.id())).unwrap();
    let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
    peak.unwrap().trim_end_matches("kB").trim().parse().unwrap()
}

#[tokio::test]
#[ignore = "stores 190 MB in the API server"]
async fn under_all_attacks_at_once_memory_is_bounded_and_a_pod_is_admitted() {
    let harness = OperatorHarness::new().await;
    harness.server.create_namespace("shop").await;
    store_large_objects(&harness).await;
    let memory = json!({"backend": {"memory": {}}});
    harness.apply_policy("shop", "jobs", &memory).await;

    let operator = harness.start_serving_operator().await;
    let port = operator.webhook_port;
    let tls = webhook_connector(&harness).await;

    let tiny_objects = format!("[{}0]", r#"{"":0},"#.repeat(440_000));
    let large_pod =
        json!({"request": {"uid": "u", "object": pod_with_variables(220_000)}}).to_string();
    let proxy_lists = review_with_repeated_proxy_lists();
    let responses = [Cell::new(0), Cell::new(0), Cell::new(0)];
    let attack = async {
        tokio::join!(
            join_all((0..4).map(|_| keep_posting(&tls, port, &tiny_objects, &responses[0]))),
            join_all((0..4).map(|_| keep_posting(&tls, port, &large_pod, &responses[1]))),
            keep_posting(&tls, port, &proxy_lists, &responses[2]),
            join_all((0..600).map(|_| stay_connected(port))),
        )
    };

    let honest_pod = pod("honest", &json!({"pawl.dev/policies": "jobs"}));
    let mut latencies = Vec::new();
    let honest = async {
        let start = Instant::now();
        while start.elapsed() < ATTACK_DURATION {
            sleep(Duration::from_millis(200)).await;
            let sent_at = Instant::now();
            harness
                .pods("shop")
                .create(&dry_run(), &honest_pod)
                .await
                .unwrap();
            latencies.push(sent_at.elapsed());
        }
    };
    tokio::select! {
        _ = attack => unreachable!("the attack does not end"),
        () = honest => {}
    }

    // The leader has read all objects once it has written this status.
    let has_seen_the_pod =
        |status: &Value| condition(status, "Propagated") == "False/SidecarMissing";
    harness
        .wait_for_status("shop", "jobs", "written", has_seen_the_pod)
        .await;

    latencies.sort();
    // The attack shares the cores with the API server, so one review in ten may be slower.
    let (latency, peak) = (
        latencies[latencies.len() * 9 / 10],
        peak_resident_kib(&operator),
    );
    println!(
        "peak {peak} KiB; reviews: 90% within {latency:?}, slowest {:?}; {responses:?}",
        latencies.last()
    );
    assert!(
        responses.iter().all(|count| count.get() > 0),
        "{responses:?}"
    );
    assert!(peak < MEMORY_LIMIT_KIB, "{peak} KiB");
    assert!(latency < Duration::from_secs(1), "{latencies:?}");
}

#[tokio::test]
#[ignore = "a debug operator takes many seconds for 250 large pods"]
async fn unread_responses_do_not_exhaust_the_operators_memory() {
    const CONNECTIONS: u32 = 250;
    let harness = OperatorHarness::new().await;
    harness.server.create_namespace("shop").await;
    let memory = json!({"backend": {"memory": {}}});
    harness.apply_policy("shop", "jobs", &memory).await;
    let operator = harness.start_serving_operator().await;
    let tls = webhook_connector(&harness).await;

    let review = review_with_many_proxied_containers();
    assert!(review.len() < 64 * 1024, "{} bytes", review.len());
    let mut connections = Vec::new();
    for _ in 0..CONNECTIONS {
        let stream = connect_as_stranger(operator.webhook_port).await.unwrap();
        connections.push(send_review(&tls, stream, &review).await.unwrap());
    }

    let mut refused = 0;
    for connection in &mut connections {
        let mut status = [0; 12];
        connection.read_exact(&mut status).await.unwrap();
        refused += u32::from(&status == b"HTTP/1.1 503");
    }

    let peak = peak_resident_kib(&operator);
    println!("peak {peak} KiB");
    assert!(peak < MEMORY_LIMIT_KIB * 3 / 4, "{peak} KiB");
    assert!(refused > 0, "no response had to wait for a permit");

    // The stranger has only one of the permits for large responses.
    let review: Value = serde_json::from_str(&review).unwrap();
    let mut large: Pod = serde_json::from_value(review["request"]["object"].clone()).unwrap();
    for container in &mut large.spec.as_mut().unwrap().containers {
        container.image = Some("app".to_owned());
    }
    harness
        .pods("shop")
        .create(&dry_run(), &large)
        .await
        .unwrap();
}

/// The admission policy cannot protect `managedFields`, because the garbage collector changes it.
#[tokio::test]
#[ignore = "the API server takes seconds for such a ConfigMap"]
async fn a_tenants_managed_fields_do_not_reach_the_operators_memory() {
    let harness = OperatorHarness::new().await;
    harness.server.create_namespace("shop").await;
    let operator = harness.start_serving_operator().await;
    let deliver = async |ttl: &str| {
        let spec = json!({"backend": {"memory": {}}, "lease": {"ttl": ttl}});
        harness.apply_policy("shop", "jobs", &spec).await;
        let maps: Api<ConfigMap> = Api::namespaced(harness.client.clone(), "shop");
        wait_for("the policy to be delivered")
            .until(async || {
                let map = maps.get_opt("pawl-policy-jobs").await.unwrap();
                json!(map.and_then(|map| map.data))
                    .to_string()
                    .contains(ttl)
            })
            .await;
        maps
    };
    let maps = deliver("11s").await;

    let nested = (0..10).fold(json!({}), |inner, _| json!({"f:": inner}));
    let fields: serde_json::Map<_, _> = (0..7000)
        .map(|n| (format!("f:{n}"), nested.clone()))
        .collect();
    let entry = json!({
        "manager": "tenant", "operation": "Update", "apiVersion": "v1",
        "fieldsType": "FieldsV1", "fieldsV1": fields,
    });
    let patch = Patch::Merge(json!({"metadata": {"managedFields": [entry]}}));
    maps.patch("pawl-policy-jobs", &PatchParams::default(), &patch)
        .await
        .unwrap();

    let before = peak_resident_kib(&operator);
    deliver("12s").await;
    deliver("13s").await;

    let growth = peak_resident_kib(&operator) - before;
    assert!(growth < 16 * 1024, "{growth} KiB");
}
