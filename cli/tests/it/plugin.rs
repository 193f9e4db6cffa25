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

/// Returns the status of a sidecar, whose pause lasts for this many seconds if it has one.
fn status(server: &str, pause_seconds: Option<u8>) -> Value {
    let mut policy = json!({"policy": "p", "server": server, "grants": true, "findings": []});
    if let Some(seconds) = pause_seconds {
        let until = format!("2027-01-09T03:12:{seconds:02}.000Z");
        let message = format!("no locks will be granted until {until}: Redis has restarted");
        let millis = u32::from(seconds) * 1_000;
        policy["grants"] = false.into();
        policy["pause"] = json!({"retryAfterMs": millis, "until": until, "pending": false});
        policy["findings"] = json!([{"reason": "Recovering", "isFatal": true, "message": message}]);
    }
    json!({"grants": policy["grants"], "policies": [policy], "hiddenPolicies": 0, "refusedFiles": [], "new": 1})
}

/// Runs `kubectl pawl status` on pods whose names say what they report. Returns its exit code, its
/// standard output and its standard error.
fn run_status(names: &[&str], options: &str) -> (i32, String, String) {
    let pods = names.iter().map(|name| {
        let mut pod = pod(name);
        if *name == "crashing" {
            pod["status"]["initContainerStatuses"][0]["state"] = json!({"waiting": {}});
        }
        pod
    });
    let script = format!(
        r#"#!/bin/sh
case "$*" in
  *"get pods"*) printf %s '{pods}' ;;
  *paused-8*) printf %s '{paused_8}'; exit 69 ;;
  *paused-9*) printf %s '{paused_9}'; exit 69 ;;
  *silent*) echo 'pawl: no response from a sidecar' >&2; exit 69 ;;
  *elsewhere*) printf %s '{elsewhere}' ;;
  *"/pawl status"*) printf %s '{healthy}' ;;
esac"#,
        pods = json!({"items": Value::from_iter(pods)}),
        paused_8 = status("redis://a:1", Some(8)),
        paused_9 = status("redis://a:1", Some(9)),
        elsewhere = status("redis://a:2", None),
        healthy = status("redis://a:1", None),
    );

    let output = run_plugin(&script, &format!("status{options}"));
    let text = |bytes| String::from_utf8(bytes).unwrap();
    let code = output.status.code().unwrap();
    (code, text(output.stdout), text(output.stderr))
}

#[test]
fn the_status_groups_the_pods_that_differ_only_in_their_times() {
    let names = ["a", "b", "c", "elsewhere", "paused-9", "paused-8"];

    let (code, text, _) = run_status(&names, "");

    assert_eq!(code, 69, "{text}");
    assert_eq!(
        text,
        "\
== pods (2): shop/paused-9, shop/paused-8
policy p
  server: redis://a:1
  grants locks: no
  pause: locks resume in 9s (2027-01-09T03:12:09.000Z)
  error (Recovering): no locks will be granted until 2027-01-09T03:12:09.000Z: Redis has restarted

== pods (1): shop/elsewhere
policy p
  server: redis://a:2
  grants locks: yes

== pods (3): shop/a, shop/b, shop/c
policy p
  server: redis://a:1
  grants locks: yes
"
    );
}

#[test]
fn the_status_names_ten_pods_of_a_group_and_its_json_all() {
    let names: Vec<_> = (0..12).map(|number| format!("web-{number}")).collect();
    let names: Vec<_> = names.iter().map(String::as_str).collect();

    let (_, text, _) = run_status(&names, "");
    let json: Value = run_status(&names, " -o json").1.parse().unwrap();

    assert!(text.contains("shop/web-9, and 2 more\n"), "{text}");
    assert_eq!(json["groups"][0]["pods"][11]["name"], "web-11");
    assert_eq!(json["groups"][0]["status"], status("redis://a:1", None));
}

#[test]
fn the_status_succeeds_only_if_every_pod_is_known_to_grant_locks() {
    for (names, expected_code, message) in [
        (&["a", "elsewhere"][..], 0, "grants locks: yes"),
        (&["a", "silent"], 1, "pod shop/silent: pawl: no response"),
        (&["a", "crashing"], 1, "its sidecar is not running"),
        (&["paused-8", "silent"], 69, "pod shop/silent: "),
        (&[], 69, "check -n and -l"),
    ] {
        let (code, output, errors) = run_status(names, "");

        let text = output + &errors;
        assert_eq!(code, expected_code, "{text}");
        assert!(text.contains(message), "{text}");
    }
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
    let status = status(ATTACK, None);

    let script = format!(
        r#"#!/bin/sh
case "$*" in
  *"get pods"*) printf %s '{pods}' ;;
  *failing*) printf %s '{ATTACK}' >&2; exit 1 ;;
  *"/pawl list"*) printf %s '{list}' ;;
  *"/pawl who"*) printf %s '{who}' ;;
  *"/pawl status"*) printf %s '{status}' ;;
  *) printf %s '{ATTACK}' ;;
esac"#,
        pods = json!({"items": [pod("hostile"), pod("failing")]})
    );

    for arguments in [
        "locks",
        "locks awaited",
        "locks -o json",
        "status",
        "status -o json",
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
