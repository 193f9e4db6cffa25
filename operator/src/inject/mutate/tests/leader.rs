//! The annotation `pawl.dev/leader` and the label `pawl.dev/leading`.

use super::*;
use crate::inject::{fixtures::policy, leader::check_policy};

fn pod_with_leader(leader: &str) -> Value {
    let annotations = json!({"pawl.dev/policies": "jobs,leases", "pawl.dev/leader": leader});
    pod_with("/metadata/annotations", annotations)
}

#[test]
fn the_sidecar_gets_the_key_literally() {
    let mut pod = pod_with_leader("\u{feff} leases /web/$(POD_NAME) \u{200b}");
    review_and_patch(&mut pod);

    let variables = pod["spec"]["initContainers"][0]["env"].as_array().unwrap();
    let expected = json!({"name": "PAWL_LEADER", "value": "leases/web/$$(POD_NAME)"});
    assert!(variables.contains(&expected), "{variables:?}");
}

#[test]
fn a_key_that_cannot_elect_a_leader_is_refused() {
    for (leader, expected) in [
        (
            "leader",
            "the slash between the policy and the key is missing",
        ),
        ("-/leader", "the policy name is invalid"),
        ("leases/ leader", "a segment of the key starts with a space"),
        (
            "leases/web\u{200b}/leader",
            "ends with the invisible character U+200B",
        ),
        ("leases/", "the key is invalid"),
        ("leases/a/../b", "the key is invalid"),
        ("payments/leader", "is not listed in pawl.dev/policies"),
        ("jobs/leader", "uses the memory backend"),
    ] {
        let message = refusal_message(&pod_with_leader(leader));
        assert!(message.starts_with("pawl.dev/leader: "), "{message}");
        assert!(message.contains(expected), "{message}");
    }
}

#[test]
fn the_policy_must_allow_the_key() {
    let mut policies = [policy("leases", json!({"kubernetes": {}}), json!({}))];
    Arc::make_mut(&mut policies[0]).spec.keys.allow = vec!["a".into(), "web/*".into()];
    let check = |leader: &str| check_policy(&leader.parse().unwrap(), &policies);

    assert_eq!(check("leases/web/leader"), Ok(()));
    let message = check("leases/leader").unwrap_err().to_string();
    assert!(message.contains("does not allow the key"), "{message}");
}

#[test]
fn a_new_pod_and_its_copy_lose_the_label() {
    let mut pod = pod_with_leader("leases/leader");
    for owners in [json!([]), json!([{"controller": true}])] {
        pod["metadata"]["ownerReferences"] = owners;
        pod["metadata"]["labels"]["pawl.dev/leading"] = "true".into();

        review_and_patch(&mut pod);

        assert_eq!(
            pod["metadata"]["labels"],
            json!({"pawl.dev/inject": "true"})
        );
    }
}

#[test]
fn a_copy_with_another_key_is_refused() {
    let mut pod = pod_with_leader("leases/leader");
    review_and_patch(&mut pod);

    pod["metadata"]["annotations"]["pawl.dev/leader"] = "leases/other".into();

    assert!(refusal_message(&pod).contains("was changed after the sidecar was added"));
}

#[test]
fn the_label_is_refused_in_a_template() {
    let mut pod = pod_with("/metadata/ownerReferences", json!([{"controller": true}]));
    pod["metadata"]["labels"]["pawl.dev/leading"] = "true".into();

    assert!(refusal_message(&pod).starts_with("pawl.dev/leading: is set by the operator"));
}

#[test]
fn a_key_that_looks_like_a_list_causes_a_warning() {
    for (leader, is_list) in [
        ("leases/a, leases/b", true),
        ("leases/a,b", true),
        ("leases/a leases/b", true),
        ("leases/a;leases/b", true),
        ("leases/web/leader", false),
        ("leases/web/the leader", false),
    ] {
        let warnings = review_and_patch(&mut pod_with_leader(leader));

        let is_about_key = |it: &String| it.starts_with("pawl.dev/leader: names one key");
        assert_eq!(warnings.iter().any(is_about_key), is_list, "{leader}");
    }
}
