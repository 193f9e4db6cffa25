//! Runs every example in `docs/api.md`, and compares a command's output with the documented one.

use std::{
    path::Path,
    process::{Command, Stdio},
    time::Duration,
};

use pawl_e2e::pages::code_block;
use pawl_fixtures::{
    cli::TestProcess,
    sidecar::{DEFAULT_POLICY, TestSidecar, normalize_json},
    wait::wait_until,
};
use serde_json::Value;

use super::openapi::install_from_pypi;

/// The pinned version of httpx.
const HTTPX_VERSION: &str = "0.29.0";
/// Longer than the 5 s after which httpx gives up on a silent response.
const LONG_WAIT: Duration = Duration::from_secs(6);
/// Printed after each command, to separate the outputs.
const SEPARATOR: &str = "=== next ===";

/// Returns the commands in the document's `console` blocks, each with its expected output.
fn parse_examples(text: &str) -> Vec<(&str, String)> {
    let mut examples = Vec::new();
    let blocks = text
        .split("```console\n")
        .skip(1)
        .map(|block| block.split("```").next().unwrap());

    for line in blocks.flat_map(str::lines) {
        if let Some(command) = line.strip_prefix("$ ") {
            examples.push((command, String::new()));
        } else {
            let (_, output): &mut (&str, String) = examples.last_mut().unwrap();
            *output += line;
            *output += "\n";
        }
    }

    examples
}

/// Replaces the parts of a command's output that differ between runs.
fn normalize_output(output: &str) -> String {
    let normalize_line = |line: &str| {
        let (prefix, json) = line
            .strip_prefix("data: ")
            .map_or(("", line), |json| ("data: ", json));
        match serde_json::from_str::<Value>(json) {
            Ok(mut json) => {
                normalize_json(&mut json);
                format!("{prefix}{json}\n")
            }
            Err(_) => format!("{line}\n"),
        }
    };

    output.trim().lines().map(normalize_line).collect()
}

#[test]
fn examples_in_the_api_reference_match_the_real_output() {
    let sidecar = TestSidecar::start_with(&[("payments", DEFAULT_POLICY)], |command| {
        command.args(["--identity", "orders-7"]);
    });
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/api.md");
    let text = std::fs::read_to_string(path).unwrap();
    let examples = parse_examples(&text);
    assert!(examples.len() > 15);

    // The commands run in a single shell, because later ones use the variables of earlier ones.
    let mut script = String::new();
    for (command, _) in &examples {
        script += command;
        script += "\necho '";
        script += SEPARATOR;
        script += "'\n";
    }
    let script = script.replace(
        "localhost:4600",
        &format!("localhost:{}", sidecar.address.port()),
    );

    let result = Command::new("bash").arg("-c").arg(script).output().unwrap();
    let actual = String::from_utf8(result.stdout).unwrap();
    let actual: Vec<&str> = actual.split(&format!("{SEPARATOR}\n")).collect();

    for ((command, expected), actual) in examples.iter().zip(&actual) {
        assert_eq!(
            normalize_output(actual),
            normalize_output(expected),
            "{command}"
        );
    }
    // The last separator is followed by an empty part.
    assert_eq!(actual.len(), examples.len() + 1);
}

#[test]
#[ignore = "downloads httpx"]
fn the_example_with_httpx_waits_holds_the_key_while_it_works_and_releases_it() {
    let python = install_from_pypi("httpx", HTTPX_VERSION).with_file_name("python");
    // With a lock delay, only a release frees the key at once, and a closed stream does not.
    let policy = DEFAULT_POLICY.replace("maxTtl: 5m", "maxTtl: 5m, lockDelay: 30s");
    let sidecar = TestSidecar::start_with(&[("payments", &policy)], |_| ());
    let first = sidecar.acquire("payments/account/42", "");

    // The work lasts until standard input is closed.
    let work = "import sys\ndef charge(token): print(f'token {token}.'); sys.stdin.read()\n";
    let script = work.to_owned() + &code_block("docs/api.md", "import httpx");
    let mut example = TestProcess::start(
        Command::new(python)
            .args(["-Buc", &script])
            .env("PAWL_URL", format!("http://{}", sidecar.address))
            .stdin(Stdio::piped()),
    );

    wait_until("it waits", || sidecar.waiter_count("-") == 1);
    std::thread::sleep(LONG_WAIT);
    assert_eq!(example.output(), "");

    let lease = format!("/v1/leases/{}", first["leaseId"].as_str().unwrap());
    assert_eq!(sidecar.call("DELETE", &lease, "").status, 204);
    example.wait_for_output(".");
    let refusal = sidecar.call("POST", "/v1/locks/-/account/42", "").json();
    assert_eq!(refusal["reason"], "held");

    drop(example.child.stdin.take());
    let token = &refusal["holder"]["fencingToken"];
    example.assert_exit_with(0, &format!("token {token}."));
    sidecar.acquire("payments/account/42", "");
}
