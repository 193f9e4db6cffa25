use super::*;

const URL: &str = "http://127.0.0.1:4600";

fn update_for(fields: &Value) -> NoProxyUpdate {
    plan_update(RawContainer::new("containers", 0, fields), URL)
}

fn container_with_env(variables: &[(&str, &str)]) -> Value {
    let env: Vec<Value> = variables
        .iter()
        .map(|(name, value)| json!({"name": name, "value": value}))
        .collect();
    json!({"name": "app", "env": env})
}

#[test]
fn both_spellings_list_all_existing_hosts_and_the_lock_api() {
    let update = update_for(&container_with_env(&[
        ("HTTP_PROXY", "http://proxy:3128"),
        ("NO_PROXY", ".svc, 10.0.0.0/8,"),
        ("no_proxy", "$(HOSTS),.svc"),
    ]));

    let union = ".svc,10.0.0.0/8,$(HOSTS),127.0.0.1";
    assert_eq!(
        update.extended,
        [(1, union.to_owned()), (2, union.to_owned())]
    );
    assert_eq!((update.added, update.warning), (vec![], None));
}

#[test]
fn a_spelling_that_is_missing_is_added() {
    let update = update_for(&container_with_env(&[
        ("https_proxy", "http://proxy:3128"),
        ("no_proxy", "db,127.0.0.1"),
    ]));
    assert!(update.extended.is_empty());
    assert_eq!(
        update.added,
        [json!({"name": "NO_PROXY", "value": "db,127.0.0.1"})]
    );

    let update = update_for(&container_with_env(&[("all_proxy", "socks5://proxy")]));
    assert_eq!(update.added.len(), 2);
}

#[test]
fn the_host_is_taken_from_the_containers_own_pawl_url() {
    for (url, host) in [
        ("http://localhost:4600/", "localhost"),
        ("http://[::1]:4600", "::1"),
    ] {
        let update = update_for(&container_with_env(&[
            ("PAWL_URL", url),
            ("HTTP_PROXY", "http://proxy:3128"),
        ]));
        assert_eq!(update.added[0]["value"], host);
    }
}

#[test]
fn a_container_without_a_proxy_is_left_alone() {
    assert_eq!(
        update_for(&container_with_env(&[("PROXY", "x")])),
        NoProxyUpdate::default()
    );
}

/// Most imports contain no proxy settings, and warning about all of them would drown out the useful
/// warnings.
#[test]
fn an_import_alone_causes_a_warning_only_if_its_name_contains_proxy() {
    for (kind, name, expects_warning) in [
        ("configMapRef", "settings", false),
        ("secretRef", "settings", false),
        ("configMapRef", "cluster-proxy", true),
        ("secretRef", "proxy-login", true),
    ] {
        let update = update_for(&json!({"name": "app", "envFrom": [{ (kind): {"name": name} }]}));
        assert_eq!(update.warning.is_some(), expects_warning, "{kind} {name}");
        assert_eq!((update.extended, update.added), (vec![], vec![]));
    }
}

#[test]
fn lists_that_cannot_be_read_cause_a_warning() {
    let value_from = json!({"configMapKeyRef": {"name": "x", "key": "y"}});
    let container_with_import = |env: Value, import: &str| json!({"env": env, "envFrom": [{"configMapRef": {"name": import}}]});
    let proxy = json!({"name": "HTTP_PROXY", "value": "http://proxy:3128"});

    for fields in [
        json!({"env": [proxy, {"name": "NO_PROXY", "valueFrom": value_from}]}),
        container_with_import(json!([]), "cluster-Proxy"),
        container_with_import(json!([proxy]), "settings"),
    ] {
        let update = update_for(&fields);
        let warning = update.warning.unwrap();
        assert!(
            warning.starts_with("spec.containers[0]: ") && warning.contains("add 127.0.0.1"),
            "{warning}"
        );
        assert_eq!((update.extended, update.added), (vec![], vec![]));
    }

    // An explicit variable takes precedence over an imported one.
    let lists =
        json!([proxy, {"name": "NO_PROXY", "value": "a"}, {"name": "no_proxy", "value": "a"}]);
    assert_eq!(
        update_for(&container_with_import(lists, "settings"))
            .extended
            .len(),
        2
    );
}

#[test]
fn lists_that_would_make_a_large_patch_get_only_a_warning() {
    let long = "host,".repeat(MAX_LIST_BYTES / 5);
    for variables in [
        &[("NO_PROXY", long.as_str())][..],
        &[("NO_PROXY", "db"), ("NO_PROXY", "")],
    ] {
        let update = update_for(&container_with_env(variables));
        assert_eq!((update.added, update.extended), (vec![], vec![]));
        assert!(update.warning.unwrap().contains("duplicated or too long"));
    }
}
