use super::*;

const URL: &str = "http://127.0.0.1:4600";

fn of(fields: &Value) -> Change {
    change(Container::at("containers", 0, fields), URL)
}

fn env(variables: &[(&str, &str)]) -> Value {
    let env: Vec<Value> = variables
        .iter()
        .map(|(name, value)| json!({"name": name, "value": value}))
        .collect();
    json!({"name": "app", "env": env})
}

#[test]
fn both_spellings_get_the_union_and_the_lock_api() {
    let change = of(&env(&[
        ("HTTP_PROXY", "http://proxy:3128"),
        ("NO_PROXY", ".svc, 10.0.0.0/8,"),
        ("no_proxy", "$(HOSTS),.svc"),
    ]));

    let union = ".svc,10.0.0.0/8,$(HOSTS),127.0.0.1";
    assert_eq!(
        change.extended,
        [(1, union.to_owned()), (2, union.to_owned())]
    );
    assert_eq!((change.added, change.warning), (vec![], None));
}

#[test]
fn a_spelling_that_is_missing_is_added() {
    let change = of(&env(&[
        ("https_proxy", "http://proxy:3128"),
        ("no_proxy", "db,127.0.0.1"),
    ]));
    assert!(change.extended.is_empty());
    assert_eq!(
        change.added,
        [json!({"name": "NO_PROXY", "value": "db,127.0.0.1"})]
    );

    let change = of(&env(&[("all_proxy", "socks5://proxy")]));
    assert_eq!(change.added.len(), 2);
}

#[test]
fn the_host_is_that_of_the_containers_own_url() {
    for (url, host) in [
        ("http://localhost:4600/", "localhost"),
        ("http://[::1]:4600", "::1"),
    ] {
        let change = of(&env(&[
            ("PAWL_URL", url),
            ("HTTP_PROXY", "http://proxy:3128"),
        ]));
        assert_eq!(change.added[0]["value"], host);
    }
}

#[test]
fn a_container_without_a_proxy_is_left_alone() {
    assert_eq!(of(&env(&[("PROXY", "x")])), Change::default());
}

/// Most imports contain no proxy settings, and warning about all of them would drown out the useful
/// warnings.
#[test]
fn an_import_alone_causes_a_warning_only_if_its_name_says_proxy() {
    for (kind, name, is_warned) in [
        ("configMapRef", "settings", false),
        ("secretRef", "settings", false),
        ("configMapRef", "cluster-proxy", true),
        ("secretRef", "proxy-login", true),
    ] {
        let change = of(&json!({"name": "app", "envFrom": [{ (kind): {"name": name} }]}));
        assert_eq!(change.warning.is_some(), is_warned, "{kind} {name}");
        assert_eq!((change.extended, change.added), (vec![], vec![]));
    }
}

#[test]
fn lists_that_cannot_be_read_cause_a_warning() {
    let from = json!({"configMapKeyRef": {"name": "x", "key": "y"}});
    let with = |env: Value, import: &str| json!({"env": env, "envFrom": [{"configMapRef": {"name": import}}]});
    let proxy = json!({"name": "HTTP_PROXY", "value": "http://proxy:3128"});

    for fields in [
        json!({"env": [proxy, {"name": "NO_PROXY", "valueFrom": from}]}),
        with(json!([]), "cluster-Proxy"),
        with(json!([proxy]), "settings"),
    ] {
        let change = of(&fields);
        let warning = change.warning.unwrap();
        assert!(
            warning.starts_with("spec.containers[0]: ") && warning.contains("add 127.0.0.1"),
            "{warning}"
        );
        assert_eq!((change.extended, change.added), (vec![], vec![]));
    }

    // An explicit variable takes precedence over an imported one.
    let lists =
        json!([proxy, {"name": "NO_PROXY", "value": "a"}, {"name": "no_proxy", "value": "a"}]);
    assert_eq!(of(&with(lists, "settings")).extended.len(), 2);
}
