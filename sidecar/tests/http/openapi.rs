//! Checks `docs/openapi.yaml` and `docs/errors.md` against the code and a running sidecar.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
};

use pawl_fixtures::sidecar::TestSidecar;
use pawl_sidecar::api::Code;
use serde_json::Value;

fn workspace_root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

fn load_spec() -> Value {
    let text = fs::read_to_string(workspace_root().join("docs/openapi.yaml")).unwrap();
    serde_saphyr::from_str(&text).unwrap()
}

#[test]
fn specification_lists_exactly_the_problem_codes() {
    let spec = load_spec();
    let listed = spec["components"]["schemas"]["Code"]["enum"]
        .as_array()
        .unwrap();
    let listed: Vec<&str> = listed.iter().map(|code| code.as_str().unwrap()).collect();
    let known: Vec<&str> = Code::ALL.iter().map(|code| code.as_str()).collect();
    assert_eq!(listed, known);

    // Each code must also be mentioned in at least one response.
    let responses = spec["components"]["responses"].to_string();
    for code in known {
        assert!(
            responses.contains(&format!("`{code}`")),
            "{code} is not mentioned in any response"
        );
    }
}

#[test]
fn error_page_lists_exactly_the_problem_codes_with_their_statuses() {
    let text = fs::read_to_string(workspace_root().join("docs/errors.md")).unwrap();
    // The page has one line for each code, of the form: - **STATUS** `CODE`: TEXT
    let documented: BTreeMap<&str, u16> = text
        .lines()
        .filter_map(|line| line.strip_prefix("- **")?.split_once("`: "))
        .map(|(head, _)| head.split_once("** `").unwrap())
        .map(|(status, code)| (code, status.parse().unwrap()))
        .collect();
    let known: BTreeMap<&str, u16> = Code::ALL
        .iter()
        .map(|code| (code.as_str(), code.status().as_u16()))
        .collect();

    assert_eq!(documented, known);
}

#[test]
fn the_specification_has_the_paths_and_methods_of_the_server() {
    let sidecar = TestSidecar::start();
    for (path, item) in load_spec()["paths"].as_object().unwrap() {
        let methods = item
            .as_object()
            .unwrap()
            .keys()
            .filter(|key| *key != "parameters");
        let specified: BTreeSet<String> = methods.map(|method| method.to_uppercase()).collect();

        let path = path
            .replace("{policy}", "p")
            .replace("{key}", "a/b")
            .replace("{leaseId}", "x");

        // A 405 response lists the supported methods in its `Allow` header.
        let response = sidecar.call("OPTIONS", &path, "");
        assert_eq!(response.status, 405, "{path}");
        let served = response
            .header("allow")
            .unwrap()
            .split(", ")
            .map(str::to_owned)
            .collect();
        assert_eq!(specified, served, "{path}");
    }
}

/// The error for an unknown path refers to this list.
#[test]
fn the_api_page_lists_every_endpoint() {
    let page = fs::read_to_string(workspace_root().join("docs/api.md")).unwrap();
    let (_, rest) = page.split_once("\n## All endpoints\n").unwrap();
    let (list, _) = rest.split_once("\n## ").unwrap();

    for (path, item) in load_spec()["paths"].as_object().unwrap() {
        let fields = item.as_object().unwrap().keys();
        for method in fields.filter(|field| *field != "parameters") {
            let endpoint = format!("`{} {path}`", method.to_uppercase());
            assert!(list.contains(&endpoint), "{endpoint} is missing");
        }
    }
}

#[test]
fn every_operation_documents_its_error_responses() {
    for (path, item) in load_spec()["paths"].as_object().unwrap() {
        for (method, operation) in item.as_object().unwrap() {
            if method == "parameters" {
                continue;
            }
            let responses = operation["responses"].as_object().unwrap();
            let statuses: &[&str] = match path.as_str() {
                "/v1/version" => &["400", "4XX", "5XX"],
                _ => &["400", "401", "404", "4XX", "5XX"],
            };
            for status in statuses {
                assert!(responses.contains_key(*status), "{method} {path}: {status}");
            }
            assert!(operation["operationId"].is_string() && operation["summary"].is_string());
        }
    }
}
