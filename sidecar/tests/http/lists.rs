//! The lists of the held keys of all sidecars, and of the marks.

use pawl_fixtures::sidecar::{DEFAULT_POLICY, TestSidecar};
use serde_json::{Value, json};

/// Two policies that share their keys, of which `shop` may use only some.
fn start_with_shared_keys() -> TestSidecar {
    let spec =
        |allow| format!("backend: {{memory: {{}}}}\nkeys: {{prefix: both, allow: ['{allow}']}}\n");
    TestSidecar::start_with(&[("all", &spec("**")), ("shop", &spec("shop/*"))], |_| {})
}

/// Holds `count` keys whose names start with `prefix`.
fn hold_keys(sidecar: &TestSidecar, policy: &str, prefix: &str, count: usize) {
    let names: Vec<_> = (0..count)
        .map(|number| format!("{prefix}{number:04}"))
        .collect();
    for keys in names.chunks(16) {
        sidecar.acquire(policy, &json!({ "keys": keys }).to_string());
    }
}

fn get(sidecar: &TestSidecar, path: &str) -> Value {
    sidecar.call("GET", &format!("/v1/keys/{path}"), "").json()
}

fn key_names(page: &Value) -> Vec<String> {
    let keys = page["keys"].as_array().unwrap().iter();
    keys.map(|it| it["key"].as_str().unwrap().into()).collect()
}

#[test]
fn a_list_has_only_the_keys_that_its_policy_allows() {
    let sidecar = start_with_shared_keys();
    sidecar.acquire("all/payroll/ann", "");
    let grant = sidecar.acquire("all/shop/1", r#"{"owner":"bob"}"#);
    sidecar.acquire("all/shop/1", r#"{"permits":2}"#);

    let page = get(&sidecar, "shop");

    assert_eq!(key_names(&page), ["shop/1", "shop/1~1"]);
    let holder = &page["keys"][0]["holders"][0];
    assert_eq!(holder["owner"], "bob");
    assert_eq!(holder["fencingToken"], grant["fencingToken"]);
    assert!(
        !page
            .to_string()
            .contains(grant["leaseId"].as_str().unwrap())
    );
    assert_eq!(get(&sidecar, "shop?prefix=payroll")["keys"], json!([]));
}

#[test]
fn a_list_has_only_the_marks_that_its_policy_allows() {
    let sidecar = start_with_shared_keys();
    for key in ["payroll/ann", "shop/1"] {
        let body = r#"{"occurrence":"monday","owner":"bob"}"#;
        let grant = sidecar.call("POST", &format!("/v1/once/all/{key}"), body);
        let id = grant.json()["leaseId"].take();
        let path = format!("/v1/leases/{}?done=true", id.as_str().unwrap());
        assert_eq!(sidecar.call("DELETE", &path, "").status, 204);
    }

    let page = sidecar.call("GET", "/v1/marks/shop", "").json();

    assert_eq!(key_names(&page), ["shop/1"]);
    let job = &page["keys"][0];
    assert_eq!(job["done"], true);
    assert_eq!(job["lastSuccess"]["occurrence"], "monday");
    assert_eq!(job["lastSuccess"]["owner"], "bob");
}

#[test]
fn pages_have_each_key_and_a_cursor_fits_only_its_own_list() {
    let sidecar = start_with_shared_keys();
    hold_keys(&sidecar, "all", "shop/", 2_100);

    let mut page = get(&sidecar, "all?prefix=shop");
    let cursor = page["nextCursor"].as_str().unwrap().to_owned();
    let mut names = key_names(&page);
    while let Some(next) = page["nextCursor"].as_str() {
        page = get(&sidecar, &format!("all?prefix=shop&cursor={next}"));
        names.extend(key_names(&page));
    }
    names.sort();
    let expected: Vec<_> = (0..2_100).map(|it| format!("shop/{it:04}")).collect();
    assert_eq!(names, expected);

    for path in [
        format!("all?prefix=sho&cursor={cursor}"),
        format!("shop?prefix=shop&cursor={cursor}"),
        "all?prefix=shop&cursor=1100".into(),
        "all?cursor=".into(),
        "all?prefix=a%0Ab".into(),
        format!("all?prefix={}", "k".repeat(254)),
    ] {
        assert_eq!(get(&sidecar, &path)["code"], "invalid_parameter", "{path}");
    }
    let marks = format!("/v1/marks/all?prefix=shop&cursor={cursor}");
    assert_eq!(sidecar.call("GET", &marks, "").status, 400);
}

#[test]
fn an_inspection_counts_the_holders_that_it_leaves_out() {
    let sidecar = TestSidecar::start_with(&[("p", DEFAULT_POLICY)], |_| {});
    for _ in 0..1_003 {
        sidecar.acquire("p/k", r#"{"mode":"shared"}"#);
    }

    let state = sidecar.call("GET", "/v1/locks/p/k", "").json();

    assert_eq!(state["holders"].as_array().unwrap().len(), 1_000);
    assert_eq!(state["omittedHolders"], 3);
}
