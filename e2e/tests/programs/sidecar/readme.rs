//! Runs the example request in the README, as a reader would type it.

use std::process::Command;

use pawl_e2e::{
    chart::{read_file, repo_root},
    sidecar::{POLICY_NAME, SidecarProcess},
};
use serde_json::{Map, Value, json};

/// Returns the field names of a JSON object.
fn field_names(response: &str) -> Vec<String> {
    let response: Map<String, Value> =
        serde_json::from_str(response).unwrap_or_else(|error| panic!("{error}: {response}"));
    response.keys().cloned().collect()
}

#[tokio::test]
async fn the_readme_request_returns_the_documented_fields() {
    let sidecar = SidecarProcess::start(&json!({"backend": {"memory": {}}})).await;

    let page = read_file(&repo_root().join("README.md"));
    let (_, rest) = page.split_once("```console\n$ ").unwrap();
    let (block, _) = rest.split_once("```").unwrap();
    let (request, documented) = block.split_at(block.find("\n{").unwrap());

    let request = request
        .replace("localhost:4600", &sidecar.api.to_string())
        .replace("/payments", &format!("/{POLICY_NAME}"));
    let output = Command::new("sh").args(["-c", &request]).output().unwrap();
    let response = String::from_utf8(output.stdout).unwrap();

    assert_eq!(
        field_names(&response),
        field_names(documented),
        "{response}"
    );
}
