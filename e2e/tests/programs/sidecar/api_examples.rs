//! Runs every example command in `docs/api.md`, and compares its output with the documented one.

use std::{path::Path, process::Command};

use pawl_fixtures::sidecar::{DEFAULT_POLICY, TestSidecar, normalize_json};
use serde_json::Value;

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
