use serde_json::json;

use super::*;
use crate::inject::fixtures::policy;

const ISTIO: &str = "traffic.sidecar.istio.io/excludeInboundPorts";
const LINKERD: &str = "config.linkerd.io/skip-inbound-ports";

/// Returns the annotation updates that exclude the admin port. `own` holds the pod's annotations,
/// and `namespace` those of its namespace, or `None` if they could not be read.
fn inbound_updates(
    own: &Value,
    defaults: &[(&str, &str)],
    namespace: Option<&[(&str, &str)]>,
) -> Vec<(&'static str, String)> {
    let pod = json!({"metadata": {"annotations": own}, "spec": {}});
    let to_annotations = |pairs: &[(&str, &str)]| -> Annotations {
        pairs
            .iter()
            .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()))
            .collect()
    };
    let excluded = ExcludedPorts {
        inbound: [4601].into(),
        outbound: BTreeSet::new(),
    };
    let namespace = namespace.map(to_annotations);

    port_list_updates(
        RawPod::try_new(&pod).unwrap(),
        &excluded,
        &to_annotations(defaults),
        namespace.as_ref(),
    )
}

#[test]
fn lists_are_extended_and_start_with_the_defaults() {
    let both =
        |istio: &str, linkerd: &str| vec![(ISTIO, istio.to_owned()), (LINKERD, linkerd.to_owned())];

    assert_eq!(
        inbound_updates(&json!({}), &[], Some(&[])),
        both("4601", "4601")
    );

    let defaults = [(ISTIO, "9000"), (LINKERD, "4567,4568")];
    assert_eq!(
        inbound_updates(&json!({}), &defaults, Some(&[])),
        both("9000,4601", "4567,4568,4601")
    );

    // Istio does not read annotations of the namespace.
    let namespace = [(ISTIO, "1"), (LINKERD, "25,")];
    assert_eq!(
        inbound_updates(&json!({}), &defaults, Some(&namespace)),
        both("9000,4601", "25,4601")
    );

    let own = json!({ISTIO: "80, 81", LINKERD: ""});
    assert_eq!(
        inbound_updates(&own, &defaults, Some(&namespace)),
        both("80, 81,4601", "4601")
    );
}

#[test]
fn lists_that_contain_the_port_are_unchanged() {
    for (istio, linkerd) in [
        ("4601", "80,4600-4700"),
        ("80, 4601", "4601"),
        ("*", "1-65535"),
    ] {
        let changed = inbound_updates(&json!({ISTIO: istio, LINKERD: linkerd}), &[], Some(&[]));
        assert!(changed.is_empty(), "{changed:?}");
    }
}

#[test]
fn a_list_that_may_be_inherited_is_not_replaced() {
    assert_eq!(
        inbound_updates(&json!({}), &[], None),
        [(ISTIO, "4601".to_owned())]
    );

    let own = json!({LINKERD: "25"});
    assert_eq!(
        inbound_updates(&own, &[], None)[1],
        (LINKERD, "25,4601".to_owned())
    );
}

#[test]
fn backend_ports_are_parsed_from_the_addresses() {
    for (backend, ports) in [
        (
            json!({"redis": {"url": "redis://user@redis"}}),
            &[6379_u16][..],
        ),
        (json!({"redis": {"url": "redis://[::1]:7000/2"}}), &[7000]),
        (
            json!({"redis": {"sentinel": {"masterName": "m", "nodes": ["a:26379", "b:26380"]}}}),
            &[6379, 26379, 26380],
        ),
        (
            json!({"redis": {"cluster": {"nodes": ["a:7000", "b:7001"]}}}),
            &[7000, 7001],
        ),
        (
            json!({"redlock": {"nodes": [{"url": "redis://a:1"}, {"url": "redis://b:2/3"}, {"url": "redis://c:1"}]}}),
            &[1, 2],
        ),
        (json!({"postgres": {"url": "postgres://db/app"}}), &[5432]),
        (
            json!({"etcd": {"endpoints": ["http://a", "https://b:2380"]}}),
            &[2379, 2380],
        ),
        (json!({"zookeeper": {"servers": ["zk:2181"]}}), &[2181]),
        (json!({"kubernetes": {}}), &[443]),
        (json!({"memory": {}}), &[]),
    ] {
        let policy = policy("p", backend.clone(), json!({}));
        assert_eq!(
            backend_ports(&policy),
            ports.iter().copied().collect(),
            "{backend}"
        );
    }
}

/// Builds a pod with these init containers. A trailing `*` marks a native sidecar.
fn pod_with_init_containers(init: &[&str]) -> Value {
    let init = init.iter().map(|name| match name.strip_suffix('*') {
        Some(name) => json!({"name": name, "restartPolicy": "Always"}),
        None => json!({"name": name}),
    });
    json!({"spec": {"initContainers": init.collect::<Vec<_>>()}})
}

#[test]
fn the_sidecar_is_inserted_directly_after_a_native_proxy() {
    for (init, index) in [
        (&[][..], 0),
        (&["migrate"], 0),
        (&["istio-validation", "istio-proxy*", "migrate"], 2),
        (&["linkerd-init", "linkerd-proxy*"], 2),
        // Here the proxy is a regular container. Containers that start before the mesh's rules are
        // installed can connect directly.
        (&["istio-init", "migrate"], 0),
        (&["istio-validation", "migrate"], 1),
        // The sidecar has to precede `migrate`, which starts before the proxy and may take locks.
        (&["migrate", "linkerd-init", "linkerd-proxy*"], 0),
    ] {
        assert_eq!(
            sidecar_index(RawPod::try_new(&pod_with_init_containers(init)).unwrap()),
            index,
            "{init:?}"
        );
    }
}

#[test]
fn a_proxy_that_starts_later_is_found_with_the_containers_before_it() {
    let later = |index, between: &[&str]| {
        let between = between.iter().map(|name| (*name).to_owned()).collect();
        Some(LaterProxy {
            index,
            containers_between: between,
        })
    };

    for (init, expected) in [
        (
            &["pawl-sidecar*", "linkerd-init", "linkerd-proxy*", "migrate"][..],
            later(2, &[]),
        ),
        (
            &["pawl-sidecar*", "migrate", "linkerd-init", "linkerd-proxy*"],
            later(3, &["migrate"]),
        ),
        (&["pawl-sidecar*", "istio-init", "istio-proxy"], None),
    ] {
        let pod = pod_with_init_containers(init);
        assert_eq!(
            find_later_proxy(RawPod::try_new(&pod).unwrap(), 1),
            expected,
            "{init:?}"
        );
    }
}
