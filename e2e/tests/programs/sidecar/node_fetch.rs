//! Calls the API with Node.js's `fetch`, which does not repeat a request whose connection is reset.

use pawl_e2e::programs::toolchain_command;
use pawl_fixtures::sidecar::{DEFAULT_POLICY, TestSidecar};

/// The functions that the scripts call.
const FUNCTIONS: &str = r"
    import { equal } from 'node:assert';
    import { execSync } from 'node:child_process';

    async function acquire(key) {
      const response = await fetch(`${process.env.PAWL_URL}/v1/locks/p/${key}`, { method: 'POST' });
      equal(response.status, 200);
      return (await response.json()).leaseId;
    }

    async function release(id) {
      const response = await fetch(`${process.env.PAWL_URL}/v1/leases/${id}`, { method: 'DELETE' });
      equal(response.status, 204);
    }
";

/// Runs a script that must succeed, and leave no key locked.
fn run_script(script: &str) {
    // A debug build on a busy machine cannot renew thousands of leases within the default ttl.
    let policy = DEFAULT_POLICY.replace("ttl: 10s", "ttl: 5m");
    let sidecar = TestSidecar::start_with(&[("p", &policy)], |_| ());
    let output = toolchain_command("node")
        .args(["--input-type=module", "--eval"])
        .arg(format!("{FUNCTIONS}{script}"))
        .env("PAWL_URL", format!("http://{}", sidecar.address))
        .output()
        .unwrap_or_else(|error| panic!("node: {error}; run `make needs`"));

    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{errors}");
    assert_eq!(
        sidecar.call("GET", "/v1/locks/p", "").json()["leaseCount"],
        0
    );
}

#[test]
#[ignore = "needs Node.js"]
fn one_process_locks_and_releases_2000_keys_at_once() {
    run_script(
        "const ids = await Promise.all(Array.from({ length: 2000 }, (_, key) => acquire(key)));
         await Promise.all(ids.map(release));",
    );
}

#[test]
#[ignore = "needs Node.js, and waits for 83 s"]
fn a_script_that_blocks_for_83_seconds_releases_its_key() {
    // The connection returns to the pool only in the next turn of the event loop.
    run_script(
        "const id = await acquire('k');
         await new Promise(setImmediate);
         execSync('sleep 83');
         await release(id);",
    );
}
