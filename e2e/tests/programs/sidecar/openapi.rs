//! Tests `docs/openapi.yaml` with Schemathesis, and with clients that are generated from it.

use std::{
    collections::HashSet,
    fs,
    path::{Path, PathBuf},
    process::Command,
    sync::Mutex,
};

use pawl_e2e::{
    chart::repo_root,
    programs::{toolchain_command, toolchain_path},
};
use pawl_fixtures::sidecar::TestSidecar;

/// The pinned version of Schemathesis, which generates requests from an OpenAPI document.
const SCHEMATHESIS_VERSION: &str = "4.32.5";
/// The pinned version of openapi-generator.
const GENERATOR_VERSION: &str = "7.29.0";
/// What each program in `generated_clients` prints: the granted key, the status of a second
/// acquire, the state of the lease, and the largest token from a response with an unknown field.
const GENERATED_CLIENT_OUTPUT: &str = "account/42 423 held 9007199254740991\n";
/// The time limit of a Schemathesis run, in seconds.
const MAX_RUN_SECONDS: &str = "90";

/// Schemathesis sends generated requests, both valid and invalid, as well as sequences of them.
/// Every response must match the specification.
#[test]
#[ignore = "downloads Schemathesis, and runs for over a minute"]
fn schemathesis_finds_nothing() {
    let policy = "backend: {memory: {}}\nacquire: {maxWait: 50ms}\nlease: {ttl: 1s, maxTtl: 2s, maxHold: 2s}\n";
    let sidecar = TestSidecar::start_with(&[("p", policy)], |_| ());
    let root = repo_root();

    // Clients must accept unknown fields, but this version must not send any.
    let closed_spec = sidecar.temp_dir.path().join("openapi.yaml");
    let text = fs::read_to_string(root.join("docs/openapi.yaml")).unwrap();
    let text = text.replace("additionalProperties: true", "additionalProperties: false");
    fs::write(&closed_spec, &text).unwrap();
    // A link repeats the id of its target.
    let operations: HashSet<_> = text
        .lines()
        .filter_map(|line| line.trim().strip_prefix("operationId: "))
        .collect();

    let output = Command::new(install_from_pypi("schemathesis", SCHEMATHESIS_VERSION))
        .arg("--config-file")
        .arg(root.join("e2e/tests/programs/sidecar/openapi/schemathesis.toml"))
        .arg("run")
        .arg(closed_spec)
        .args(["--url", &format!("http://{}", sidecar.address)])
        .args([
            "--seed",
            "1",
            "--max-examples",
            "15",
            "--max-time",
            MAX_RUN_SECONDS,
        ])
        .args([
            "--request-timeout",
            "10",
            "--no-color",
            "--generation-database",
            "none",
        ])
        .env(
            "PYTHONPATH",
            root.join("e2e/tests/programs/sidecar/openapi"),
        )
        .env("PYTHONDONTWRITEBYTECODE", "1")
        .env("SCHEMATHESIS_HOOKS", "schemathesis_hooks")
        .current_dir(sidecar.temp_dir.path())
        .output()
        .unwrap();

    let stdout = String::from_utf8_lossy(&output.stdout);
    assert!(
        output.status.success(),
        "{stdout}\n{}",
        String::from_utf8_lossy(&output.stderr)
    );
    assert!(
        stdout.contains(&format!("Tested: {}\n", operations.len())),
        "every operation must be tested: {stdout}"
    );
    assert_eq!(
        sidecar.call("GET", "/v1/locks/p", "").status,
        200,
        "the sidecar must still be running"
    );
}

#[test]
#[ignore = "downloads the generator, and needs Go"]
fn generated_go_client_takes_a_lock() {
    let sidecar = TestSidecar::start();
    let project = sidecar.temp_dir.path();
    let options = "packageName=pawl,withGoMod=false";
    generate_client("go", options, &project.join("pawl"));
    fs::write(
        project.join("go.mod"),
        "module example.com/generated\ngo 1.27\n",
    )
    .unwrap();
    fs::write(
        project.join("main.go"),
        include_str!("openapi/generated_clients/main.go"),
    )
    .unwrap();

    let output = run(toolchain_command("go")
        .args(["run", "."])
        .env("PAWL_URL", format!("http://{}", sidecar.address))
        .current_dir(project));

    assert_eq!(output, GENERATED_CLIENT_OUTPUT);
}

#[test]
#[ignore = "downloads the generator, and needs Maven"]
fn generated_java_client_takes_a_lock() {
    let sidecar = TestSidecar::start();
    let project = sidecar.temp_dir.path();
    generate_client("java", "library=native", project);
    fs::write(
        project.join("Main.java"),
        include_str!("openapi/generated_clients/Main.java"),
    )
    .unwrap();

    run(toolchain_command("mvn")
        .args(["--batch-mode", "--quiet"])
        .arg("org.apache.maven.plugins:maven-compiler-plugin:3.16.0:compile")
        .arg("org.apache.maven.plugins:maven-dependency-plugin:3.11.0:copy-dependencies")
        .current_dir(project));
    let output = run(toolchain_command("java")
        .args(["-cp", "target/classes:target/dependency/*", "Main.java"])
        .env("PAWL_URL", format!("http://{}", sidecar.address))
        .current_dir(project));

    assert_eq!(output, GENERATED_CLIENT_OUTPUT);
}

fn generate_client(language: &str, options: &str, directory: &Path) {
    run(Command::new(install_from_pypi(
        "openapi-generator-cli",
        GENERATOR_VERSION,
    ))
    .env("PATH", toolchain_path())
    .args(["generate", "--generator-name", language])
    .args(["--additional-properties", options])
    .args(["--global-property", "apiTests=false,modelTests=false"])
    .arg("--input-spec")
    .arg(repo_root().join("docs/openapi.yaml"))
    .arg("--output")
    .arg(directory));
}

/// Installs a package into a virtual environment under `target/` if necessary, and returns the path
/// of the program that has its name.
pub(super) fn install_from_pypi(package: &str, version: &str) -> PathBuf {
    static INSTALLATION: Mutex<()> = Mutex::new(());
    let _one_at_a_time = INSTALLATION.lock();

    let venv = repo_root().join(format!("target/{package}-{version}"));
    run(Command::new(repo_root().join("scripts/need-venv"))
        .arg(&venv)
        .arg(format!("{package}=={version}")));

    venv.join("bin").join(package)
}

/// Runs a command that must succeed, and returns its standard output.
fn run(command: &mut Command) -> String {
    let output = command
        .output()
        .unwrap_or_else(|error| panic!("{command:?}: {error}; run `make needs-all`"));
    assert!(output.status.success(), "{command:?}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}
