//! Scenarios in which `pawl break` frees a key that another sidecar holds.

use std::{ffi::OsString, time::Duration};

use futures::future::join_all;
use pawl_e2e::{
    harness::wait_for,
    sidecar::{
        POLICY_NAME, SidecarProcess,
        requests::{acquire, call, send_request},
    },
};
use pawl_fixtures::cli::{
    CliFixture, EXIT_LOST, EXIT_USAGE, MEMORY_BACKEND, TestProcess, now, pawl_binary,
};
use serde_json::json;

use super::{
    private_sidecars::backend_url,
    shared_keys::start_two_sidecars,
    shared_servers::{environment, spec},
};

/// Starts `pawl` with these arguments, which are separated by spaces.
fn start_pawl(fixture: &CliFixture, variables: &[(&str, OsString)], args: &str) -> TestProcess {
    let mut pawl = fixture.command(pawl_binary());
    TestProcess::start(pawl.args(args.split(' ')).envs(variables.to_vec()))
}

/// Starts `pawl break` at a running sidecar.
pub(crate) fn start_break(fixture: &CliFixture, at: &SidecarProcess, key: &str) -> TestProcess {
    let args = format!("break -y --reason INC-7 --sidecar {} {key}", at.url());
    start_pawl(fixture, &[], &args)
}

/// Queues a caller behind the sidecar's lease on `key`. Returns a future that releases that lease
/// and returns the path of the next one.
pub(crate) async fn queue_successor(
    sidecar: &SidecarProcess,
    key: &str,
    lease: String,
) -> impl Future<Output = String> {
    let path = SidecarProcess::lock_path(key);
    let waiter = send_request(sidecar.api, "POST", &path, r#"{"wait":"20s"}"#);
    wait_for("a waiting caller")
        .until(async || call(sidecar, "GET", &path, "").await.body["waitingCallers"] == 1)
        .await;

    async move {
        assert_eq!(call(sidecar, "DELETE", &lease, "").await.status, 204);
        let grant = waiter.response().await.body;
        format!("/v1/leases/{}", grant["leaseId"].as_str().unwrap())
    }
}

/// The lease is the latest of several that its hold has served, so the server lacks its token.
pub(crate) async fn a_hung_lease_is_broken_from_another_sidecar(backend: &str) {
    let [holder, on_call] = start_two_sidecars(backend).await;
    let fixture = CliFixture::new(MEMORY_BACKEND);
    let key = format!("{backend}/hung");
    let (mut lease, _) = acquire(&holder, &key, "").await;
    for _ in 0..2 {
        lease = queue_successor(&holder, &key, lease).await.await;
    }
    let asked_at = now();
    let state = call(&holder, "GET", &lease, "").await.body;
    let expires_at = asked_at + Duration::from_millis(state["expiresInMs"].as_u64().unwrap());

    start_break(&fixture, &on_call, &key).assert_exit_with(0, "broke the lease");

    let loss = call(&holder, "GET", &lease, "").await.body;
    assert_eq!(loss["reason"], "broken", "{loss}");
    acquire(&on_call, &key, r#"{"wait":"20s"}"#).await;
    assert!(now() >= expires_at, "{key} was granted before the expiry");
}

/// The release of such a lease is due as soon as it is broken.
pub(crate) async fn a_lease_past_its_reported_expiry_is_reported_as_broken(backend: &str) {
    let [holder, on_call] = start_two_sidecars(backend).await;
    let fixture = CliFixture::new(MEMORY_BACKEND);

    for mode in ["exclusive", "shared"] {
        let key = format!("{backend}/overdue/{mode}");
        let (lease, _) = acquire(&holder, &key, &format!(r#"{{"mode":"{mode}"}}"#)).await;
        // Polling the lease would report a later expiry each time.
        let state = call(&holder, "GET", &lease, "").await.body;
        let expires_in = Duration::from_millis(state["expiresInMs"].as_u64().unwrap());
        tokio::time::sleep(expires_in).await;

        start_break(&fixture, &on_call, &key).assert_exit_with(0, "broke the lease");
    }
}

pub(crate) async fn one_of_several_shared_leases_must_be_selected(backend: &str) {
    let [holder, on_call] = start_two_sidecars(backend).await;
    let fixture = CliFixture::new(MEMORY_BACKEND);
    let key = format!("{backend}/readers");
    let mut leases = Vec::new();
    for _ in 0..10 {
        leases.push(acquire(&holder, &key, r#"{"mode":"shared","wait":"20s"}"#).await);
    }

    let refusal = start_break(&fixture, &on_call, &key).assert_exit(EXIT_USAGE);
    let (hung, token) = leases.remove(0);
    for text in ["with --token", &format!("token {token}"), "and 2 more"] {
        assert!(refusal.contains(text), "{refusal}");
    }

    let selection = format!("--token {token} {key}");
    start_break(&fixture, &on_call, &selection).assert_exit_with(0, "broke the lease");
    assert_eq!(
        call(&holder, "GET", &hung, "").await.body["reason"],
        "broken"
    );
    for (lease, _) in &leases {
        assert_eq!(call(&holder, "GET", lease, "").await.status, 200);
    }
}

pub(crate) async fn a_run_is_broken_without_a_running_sidecar(backend: &str) {
    // This waits until the server grants locks.
    drop(start_two_sidecars(backend).await);
    let fixture = CliFixture::new(MEMORY_BACKEND);
    let variables = environment(backend).await;
    let target = format!(
        "--backend {} --set metadata.namespace=e2e --set lease.ttl=5s --set lease.maxTtl=5s \
         {backend}/run",
        backend_url(backend)
    );
    fixture.write("job", "echo > started; exec sleep 60");
    let run = format!("run -w 1m {target} sh job");
    let mut run = start_pawl(&fixture, &variables, &run);
    fixture.wait_for_line("started");

    let other_key = format!("break -y --reason INC-7 {target}/free");
    start_pawl(&fixture, &variables, &other_key).assert_exit_with(1, "with --set keys.prefix=");

    let args = format!("break -y --reason INC-7 {target}");
    start_pawl(&fixture, &variables, &args).assert_exit_with(0, "broke the lease");

    run.assert_exit_with(EXIT_LOST, "the lease was broken on request: INC-7");
}

pub(crate) async fn a_break_waits_until_a_dead_holder_has_expired(backend: &str) {
    let [holder, on_call] = start_two_sidecars(backend).await;
    let fixture = CliFixture::new(MEMORY_BACKEND);
    let key = format!("{backend}/dead");
    acquire(&holder, &key, "").await;
    holder.kill();

    let mut command = start_break(&fixture, &on_call, &key);

    command.assert_exit_with(0, "did not react, and its lease has expired");
}

/// On a compare-and-swap store, a new process has to watch a stored hold for a whole ttl.
pub(crate) async fn a_break_frees_the_key_of_a_dead_holder_for_new_processes(backend: &str) {
    const LOCK_DELAY: Duration = Duration::from_secs(1);

    drop(start_two_sidecars(backend).await);
    let fixture = CliFixture::new(MEMORY_BACKEND);
    let variables = environment(backend).await;
    // The lock delay is raised only after the grant.
    let spec = spec(backend);
    let holder = SidecarProcess::start_with_env(&variables, "holder", &spec).await;
    let key = format!("{backend}/dead-for-all");
    let (lease, _) = acquire(&holder, &key, r#"{"wait":"20s"}"#).await;
    let asked_at = now();
    let state = call(&holder, "GET", &lease, "").await.body;
    let expires_at = asked_at + Duration::from_millis(state["expiresInMs"].as_u64().unwrap());
    holder.kill();

    let ttl = spec["lease"]["ttl"].as_str().unwrap();
    let target = format!(
        "--backend {} --set metadata.namespace=e2e --set metadata.name={POLICY_NAME} \
         --set lease.ttl={ttl} --set lease.maxTtl={ttl} --set lease.lockDelay=1s {key}",
        backend_url(backend)
    );
    // On a busy machine, a server that expires holds itself may have done so already.
    start_pawl(
        &fixture,
        &variables,
        &format!("break -y --reason r {target}"),
    )
    .wait_for_exit();

    let run = format!("run -w 2 {target} true");
    start_pawl(&fixture, &variables, &run).assert_exit(0);
    assert!(now() >= expires_at + LOCK_DELAY, "the lock delay was cut");
}

pub(crate) async fn breaks_of_many_keys_at_once_all_succeed(backend: &str) {
    drop(start_two_sidecars(backend).await);
    let mut spec = spec(backend);
    spec["lease"] = json!({ "ttl": "10s", "maxTtl": "10s" });
    let variables = environment(backend).await;
    let holder = SidecarProcess::start_with_env(&variables, "holder", &spec).await;
    let on_call = SidecarProcess::start_with_env(&variables, "on-call", &spec).await;

    let mut requests = Vec::new();
    for number in 0..500 {
        let key = format!("{backend}/many/{number}");
        let (_, token) = acquire(&holder, &key, r#"{"wait":"20s"}"#).await;
        let body = json!({ "fencingToken": token, "reason": "r" }).to_string();
        requests.push((format!("/v1/breaks/{POLICY_NAME}/{key}"), body));
    }

    let breaks = requests
        .iter()
        .map(|(path, body)| call(&on_call, "POST", path, body));
    let mut failures = join_all(breaks).await;
    failures.retain(|response| response.status != 202);
    assert!(
        failures.is_empty(),
        "{}: {}",
        failures.len(),
        failures[0].body
    );
}
