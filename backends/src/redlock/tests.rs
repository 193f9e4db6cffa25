use pawl_lock::{Namespace, PolicyName};

use super::*;

fn create_backend(nodes: &[&str]) -> Result<RedlockBackend, InvalidNodesError> {
    let scope = Scope::for_policy(
        &Namespace::try_new("a").unwrap(),
        &PolicyName::try_new("b").unwrap(),
    );
    let sidecar_id = 1;
    RedlockBackend::new(
        RedlockConfig::new(nodes.iter().copied()),
        scope,
        sidecar_id,
        Clock::system(),
    )
}

#[test]
fn nodes_must_be_an_odd_number_of_distinct_servers() {
    let [a, b, c, d] = ["redis://a:1", "redis://b:1", "redis://a:2", "redis://d"];
    assert!(create_backend(&[a, b, c]).is_ok());
    assert!(create_backend(&[a, b, d]).is_ok());

    for (nodes, expected) in [
        (&[a, b][..], "an odd number"),
        (&[a, b, c, d], "an odd number"),
        (&[a], "an odd number"),
        (&[a, b, "redis://A:1/3"], "listed twice"),
        (&[d, b, "redis://d:6379"], "listed twice"),
        (&[a, b, "redis://u:p@c"], "node 3"),
    ] {
        let message = create_backend(nodes).unwrap_err().to_string();
        assert!(message.contains(expected), "{nodes:?}: {message}");
        assert!(!message.contains("u:p"), "{message}");
    }
}
