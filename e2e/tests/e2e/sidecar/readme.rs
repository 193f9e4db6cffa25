//! Runs the example request at the top of the README, as a reader would type it.

use std::process::Command;

use pawl_e2e::{
    chart::{read, root},
    sidecar::{POLICY, Sidecar},
};
use serde_json::{Map, Value, json};

/// Returns the field names of a JSON object.
fn fields(answer: &str) -> Vec<String> {
    let answer: Map<String, Value> =
        serde_json::from_str(answer).unwrap_or_else(|error| panic!("{error}: {answer}"));
    answer.keys().cloned().collect()
}

#[tokio::test]
async fn the_request_of_the_readme_is_answered_as_shown() {
    let sidecar = Sidecar::start(&json!({"backend": {"memory": {}}})).await;

    let page = read(&root().join("README.md"));
    let (_, rest) = page.split_once("```console\n$ ").unwrap();
    let (block, _) = rest.split_once("```").unwrap();
    let (request, shown) = block.split_once('\n').unwrap();

    let request = request
        .replace("localhost:4600", &sidecar.api.to_string())
        .replace("/payments", &format!("/{POLICY}"));
    let output = Command::new("sh").args(["-c", &request]).output().unwrap();
    let answer = String::from_utf8(output.stdout).unwrap();

    assert_eq!(fields(&answer), fields(shown), "{answer}");
}
