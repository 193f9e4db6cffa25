//! Tests `kubectl pawl` against a pod that is not trusted. A script takes the place of kubectl.

use std::{
    fs,
    os::unix::{fs::PermissionsExt as _, process::CommandExt as _},
    process::Command,
};

use serde_json::json;

/// Sets the terminal's title, starts a control sequence in both forms, and forges a line.
const ATTACK: &str = "\x1b]0;owned\x07\x1b[2J\u{9b}2J\rforged";

#[test]
fn nothing_from_a_pod_reaches_the_terminal_unescaped() {
    let pod = |name: &str| {
        json!({
            "metadata": {"namespace": "shop", "name": name},
            "spec": {"initContainers": [{"name": "pawl-sidecar"}]},
            "status": {"initContainerStatuses": [{"name": "pawl-sidecar", "state": {"running": {}}}]},
        })
    };
    let lease = |key: &str| json!({"key": key, "owner": ATTACK, "mode": ATTACK, "fencingToken": 1, "heldForMs": 1, "signOfLife": ATTACK});
    let waiter = json!({"key": "awaited", "owner": ATTACK, "mode": ATTACK, "waitedMs": 1});
    let list = json!({"policies": [{
        "policy": ATTACK, "leases": [lease("k"), lease(ATTACK)], "leaseCount": 2,
        "waiting": [waiter], "waiters": 1,
    }]});
    let who = json!({"key": ATTACK, "state": ATTACK, "holders": [{"owner": ATTACK}]});

    let directory = tempfile::tempdir().unwrap();
    let script = format!(
        r#"#!/bin/sh
case "$*" in
  *"get pods"*) printf %s '{pods}' ;;
  *failing*) printf %s '{ATTACK}' >&2; exit 1 ;;
  *"/pawl list"*) printf %s '{list}' ;;
  *"/pawl who"*) printf %s '{who}' ;;
  *) printf %s '{ATTACK}' ;;
esac"#,
        pods = json!({"items": [pod("hostile"), pod("failing")]})
    );
    let kubectl = directory.path().join("kubectl");
    fs::write(&kubectl, script).unwrap();
    fs::set_permissions(&kubectl, fs::Permissions::from_mode(0o755)).unwrap();

    for arguments in [
        "locks",
        "locks awaited",
        "locks -o json",
        "break k --yes --reason r",
    ] {
        let output = Command::new(env!("CARGO_BIN_EXE_pawl"))
            .arg0("kubectl-pawl")
            .args(arguments.split(' '))
            .env("PATH", directory.path())
            .output()
            .unwrap();

        for stream in [output.stdout, output.stderr] {
            let text = String::from_utf8(stream).unwrap();
            assert!(text.contains("owned"), "{arguments}: {text:?}");
            let has_control = text.chars().any(|it| it.is_control() && it != '\n');
            assert!(!has_control, "{arguments}: {text:?}");
        }
    }
}
