//! Runs the examples of the README against a sidecar with the policy `default`.

use std::process::{Command, Stdio};

use pawl_e2e::{chart::repo_root, pages::code_block};
use pawl_fixtures::{
    cli::{TestProcess, pawl_binary},
    sidecar::{TestSidecar, raw::RawConnection},
    wait::wait_until,
};
use serde_json::{Map, Value};

fn start_sidecar() -> TestSidecar {
    TestSidecar::start_without_files(|command| {
        command.arg("--dev");
    })
}

/// Starts a program that finds `sidecar` as if it were on the default port.
fn start(sidecar: &TestSidecar, program: &str, arguments: &[&str]) -> TestProcess {
    TestProcess::start(
        Command::new(program)
            .args(arguments)
            .env("PAWL_URL", format!("http://{}", sidecar.address))
            .env("PYTHONPATH", repo_root().join("clients/python/src"))
            .stdin(Stdio::piped()),
    )
}

/// Returns a Python that has the client's dependency. `scripts/test-clients` uses the same one.
fn install_python() -> String {
    let venv = "target/clients/python";
    let requirements = "clients/python/requirements/quick.txt";
    let output = Command::new(repo_root().join("scripts/need-venv"))
        .args([venv, "--requirement", requirements])
        .current_dir(repo_root())
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");

    format!("{}/{venv}/bin/python", repo_root().display())
}

/// Runs the example with curl. Returns its response, and the one that the README shows.
fn run_curl(sidecar: &TestSidecar) -> [Map<String, Value>; 2] {
    let block = code_block("README.md", "$ curl");
    let block = block.strip_prefix("$ ").unwrap();
    let (request, documented) = block.split_at(block.find("\n{").unwrap());

    let request = request.replace("localhost:4600", &sidecar.address.to_string());
    let response = start(sidecar, "sh", &["-c", &request]).assert_exit(0);
    [response.as_str(), documented].map(|json| serde_json::from_str(json).unwrap())
}

/// Asserts that curl is refused, and that `pawl who` names the same holder. Returns its token.
#[track_caller]
fn assert_key_is_held(sidecar: &TestSidecar) -> Value {
    let [refusal, _] = run_curl(sidecar);
    assert_eq!(refusal["code"], "held");

    let holder = &refusal["holder"];
    let expected = format!("is held by {}", holder["owner"].as_str().unwrap());
    start(sidecar, pawl_binary(), &["who", "account/42"]).assert_exit_with(0, &expected);
    holder["fencingToken"].clone()
}

#[test]
fn the_examples_with_curl_and_python_exclude_each_other() {
    let interpreter = install_python();
    let sidecar = start_sidecar();
    let [grant, _] = run_curl(&sidecar);
    assert_eq!(assert_key_is_held(&sidecar), grant["fencingToken"]);

    // The added line keeps the example inside its block.
    let script = code_block("README.md", "import pawl") + "        input('!')\n";
    let python = start(&sidecar, &interpreter, &["-Buc", &script]);
    wait_until("Python waits", || sidecar.waiter_count("-") == 1);
    assert_eq!(python.output(), "");

    let lease = format!("/v1/leases/{}", grant["leaseId"].as_str().unwrap());
    sidecar.call("DELETE", &lease, "");
    python.wait_for_output("!");

    let token = assert_key_is_held(&sidecar).to_string();
    assert!(python.output().contains(&token), "{}", python.output());
}

#[test]
fn curl_takes_the_lock_even_without_its_body() {
    let sidecar = start_sidecar();
    let block = code_block("README.md", "$ curl");
    let (request, _) = block.trim_start_matches("$ ").split_once(" -d ").unwrap();

    let request = request.replace("localhost:4600", &sidecar.address.to_string());
    start(&sidecar, "sh", &["-c", &request]).assert_exit(0);
    assert_key_is_held(&sidecar);
}

/// The cluster tests run the query in Prometheus. This checks the series that it sums.
#[test]
fn the_query_counts_grants_and_refusals() {
    let sidecar = start_sidecar();
    run_curl(&sidecar);
    assert_key_is_held(&sidecar);

    let query = code_block("README.md", "sum by");
    let parts: Vec<_> = query.split(['(', ')']).collect();
    let label = parts[1];
    let metric = parts[3];

    let response = RawConnection::connect(sidecar.admin).call("GET", "/metrics", "");
    for result in ["granted", "held"] {
        let sample =
            format!(r#"{metric}{{backend="memory",policy="default",{label}="{result}"}} 1"#);
        let is_exported = response.body.lines().any(|line| line == sample);
        assert!(is_exported, "{sample} is missing: {}", response.body);
    }
}

#[test]
fn the_response_is_as_documented_and_the_job_uses_its_policy() {
    let sidecar = start_sidecar();
    let [grant, documented] = run_curl(&sidecar);
    assert!(grant.keys().eq(documented.keys()), "{grant:?}");
    assert_eq!(grant["policy"], documented["policy"]);

    let line = code_block("README.md", "pawl run");
    let arguments: Vec<_> = line.split_whitespace().skip(1).collect();
    start(&sidecar, pawl_binary(), &arguments).assert_exit_with(0, "reporting");

    let path = format!("/v1/locks/{}/report", grant["policy"].as_str().unwrap());
    let key = sidecar.call("GET", &path, "").json();
    assert!(key["lastSuccess"].is_object(), "{key}");
}
