//! Tests `kubectl pawl` against what pods may report. A script takes the place of kubectl.

use std::{
    fs,
    os::unix::process::CommandExt as _,
    process::{Command, Output},
};

use serde_json::{Value, json};

/// Sets the terminal's title, starts a control sequence in both forms, forges a line, and reverses
/// the text.
const ATTACK: &str = "\x1b]0;owned\x07\x1b[2J\u{9b}2J\rforged\u{202e}";

fn pod(name: &str) -> Value {
    json!({
        "metadata": {"namespace": "shop", "name": name},
        "spec": {"initContainers": [{"name": "pawl-sidecar"}]},
        "status": {"initContainerStatuses": [{"name": "pawl-sidecar", "state": {"running": {}}}]},
    })
}

/// Runs the plugin with `script` as its kubectl.
fn run_plugin(script: &str, arguments: &str) -> Output {
    let directory = tempfile::tempdir().unwrap();
    let source = directory.path().join("script");
    fs::write(&source, script).unwrap();
    // A file that this process has written may still be open in a child of another test.
    let mut install = Command::new("install");
    install.arg(source).arg(directory.path().join("kubectl"));
    assert!(install.status().unwrap().success());

    Command::new(env!("CARGO_BIN_EXE_pawl"))
        .arg0("kubectl-pawl")
        .args(arguments.split(' '))
        .env("PATH", directory.path())
        .output()
        .unwrap()
}

#[test]
fn waiters_for_any_permit_form_no_deadlock() {
    for for_permit in [false, true] {
        let list = |held: &str, awaited: &str| {
            let lease = json!({"key": held, "owner": "o", "mode": "exclusive", "fencingToken": 1, "heldForMs": 1, "signOfLife": "stream"});
            let waiter = json!({"key": awaited, "owner": "o", "mode": "exclusive", "waitedMs": 60_000, "forPermit": for_permit});
            json!({"policies": [{"policy": "p", "leases": [lease], "leaseCount": 1, "waiting": [waiter], "waiters": 1}]})
        };
        let script = format!(
            r#"#!/bin/sh
case "$*" in
  *"get pods"*) printf %s '{pods}' ;;
  *first*) printf %s '{first}' ;;
  *) printf %s '{second}' ;;
esac"#,
            pods = json!({"items": [pod("first"), pod("second")]}),
            first = list("gpu", "gpu~1"),
            second = list("gpu~1", "gpu"),
        );

        let text = String::from_utf8(run_plugin(&script, "locks").stdout).unwrap();
        assert_eq!(text.contains("Possible deadlock"), !for_permit, "{text}");
    }
}

#[test]
fn nothing_from_a_pod_reaches_the_terminal_unescaped() {
    let lease = |key: &str| json!({"key": key, "owner": ATTACK, "mode": ATTACK, "fencingToken": 1, "heldForMs": 1, "signOfLife": ATTACK});
    let waiter = json!({"key": "awaited", "owner": ATTACK, "mode": ATTACK, "waitedMs": 1});
    let list = json!({"policies": [{
        "policy": ATTACK, "leases": [lease("k"), lease(ATTACK)], "leaseCount": 2,
        "waiting": [waiter], "waiters": 1,
    }]});
    let who = json!({"key": ATTACK, "state": ATTACK, "holders": [{"owner": ATTACK}]});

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

    for arguments in [
        "locks",
        "locks awaited",
        "locks -o json",
        "break k --yes --reason r",
    ] {
        let output = run_plugin(&script, arguments);
        for stream in [output.stdout, output.stderr] {
            let text = String::from_utf8(stream).unwrap();
            assert!(text.contains("owned"), "{arguments}: {text:?}");
            let has_control = text.chars().any(|it| it.is_control() && it != '\n');
            assert!(
                !has_control && !text.contains('\u{202e}'),
                "{arguments}: {text:?}"
            );
        }
    }
}
