//! Plays the scene of a recording with the sidecar and the `pawl` of another checkout.
//! `docs/development/changing-a-format.md` has the command.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    process::Command,
    time::Duration,
};

use pawl_e2e::{
    harness::wait_for,
    programs::find_other,
    samples::FLOOR,
    sidecar::{
        SidecarProcess,
        requests::{PendingRequest, call, retry_until_status, send_request},
    },
};
use pawl_kit::clock::Clock;
use pawl_lock::{HoldId, lease::QueueOrder};
use rustix::process::Signal;
use serde_json::{Value, json};
use tempfile::TempDir;

use super::{
    AHEAD_KEY, EXCLUSIVE_KEY, MARKED_KEY, OCCURRENCES, RELEASED_KEY, RUNNER, RecordedLease,
    RecordedServer, Recording, SHARED_KEY, TOKENS_PER_HOLD,
};

/// Runs the other checkout's `pawl`, and returns its output.
pub(crate) fn run_other_pawl(arguments: &[&str]) -> String {
    let pawl = find_other("pawl").expect("PAWL_OTHER_CHECKOUT names the checkout to record");
    let output = Command::new(pawl).args(arguments).output().unwrap();
    assert!(output.status.success(), "{arguments:?}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// Plays the scene on a fresh server, and kills its sidecars while their leases are running.
pub(crate) async fn record<S: RecordedServer>(server: &S) -> Recording {
    let version = other_minor_version();
    let started_ms = Clock::system().wall().unix_millis();
    let mut scene = Scene::new(server);
    scene.use_each_key().await;
    scene.move_token_ahead(AHEAD_KEY).await;
    scene.move_token_ahead(SHARED_KEY).await;

    let first = scene.start_sidecar().await;
    let second = scene.start_sidecar().await;
    scene.run(&first, AHEAD_KEY, &[]);
    for occurrence in OCCURRENCES {
        scene.run(&first, MARKED_KEY, &["--once-for", occurrence]);
    }

    let leases = [
        (&first, SHARED_KEY, "reader-1", "shared"),
        (&second, SHARED_KEY, "reader-2", "shared"),
        (&first, EXCLUSIVE_KEY, "writer", "exclusive"),
    ];
    let mut grants = Vec::new();
    for (sidecar, key, owner, mode) in leases {
        grants.push((sidecar, scene.acquire(sidecar, key, owner, mode).await));
    }
    let (_request, waiter) = scene.start_waiter(&second).await;
    for (sidecar, grant) in grants {
        wait_for_renewal(sidecar, &grant).await;
    }

    second.kill();
    first.kill();
    Recording {
        version,
        started_ms,
        leases: scene.leases,
        waiter,
        last_tokens: scene.last_tokens,
        values: server.dump().await,
    }
}

fn other_minor_version() -> String {
    let output = run_other_pawl(&["--version"]);
    let version = output.split_whitespace().nth(1).unwrap();
    version.split('.').take(2).collect::<Vec<_>>().join(".")
}

/// Waits for a lease's first renewal, which attaches its hold to a heartbeat.
async fn wait_for_renewal(sidecar: &SidecarProcess, grant: &Value) {
    let path = format!("/v1/leases/{}", grant["leaseId"].as_str().unwrap());
    let valid_until = |lease: &Value| -> jiff::Timestamp {
        lease["validUntil"].as_str().unwrap().parse().unwrap()
    };

    // Two reports of the same deadline may differ by a millisecond.
    let later = valid_until(grant) + Duration::from_secs(1);
    wait_for("a renewal")
        .within(Duration::from_mins(1))
        .every(Duration::from_millis(200))
        .until(async || valid_until(&call(sidecar, "GET", &path, "").await.body) > later)
        .await;
}

fn lock_path(key: &str) -> String {
    format!("/v1/locks/-/{key}")
}

/// A scene in progress, with what its sidecars have granted so far.
struct Scene<'a, S> {
    server: &'a S,
    policies: TempDir,
    leases: Vec<RecordedLease>,
    last_tokens: BTreeMap<String, u64>,
}

impl<'a, S: RecordedServer> Scene<'a, S> {
    fn new(server: &'a S) -> Self {
        let (namespace, name) = S::POLICY;
        let policy = json!({
            "apiVersion": "pawl.dev/v1alpha1",
            "kind": "LockPolicy",
            "metadata": {"name": name, "namespace": namespace},
            "spec": {
                "backend": server.backend_spec(),
                "lease": {"ttl": "1m"},
                "acquire": {"maxWait": "10m", "order": format!("{:?}", S::ORDER)},
            },
        });
        let policies = TempDir::new().unwrap();
        fs::write(policies.path().join("policy.json"), policy.to_string()).unwrap();

        Self {
            server,
            policies,
            leases: Vec::new(),
            last_tokens: BTreeMap::new(),
        }
    }

    /// Starts a sidecar, and waits until it reaches the server.
    async fn start_sidecar(&self) -> SidecarProcess {
        let environment = self.server.environment();
        let policies = self.policies.path();
        let sidecar = SidecarProcess::start_other_version(&environment, "pod", policies).await;
        retry_until_status(&sidecar, ("GET", &lock_path(RELEASED_KEY), ""), 200).await;
        sidecar
    }

    /// Locks each key once, and waits until all of them are released at the server.
    async fn use_each_key(&mut self) {
        let sidecar = self.start_sidecar().await;
        for key in [EXCLUSIVE_KEY, SHARED_KEY, RELEASED_KEY, AHEAD_KEY] {
            self.run(&sidecar, key, &[]);
        }

        sidecar.signal(Signal::TERM);
        wait_for("the sidecar to exit")
            .until(async || sidecar.has_exited())
            .await;
    }

    /// Replaces the stored token of a free key with one that is decades ahead of the clock.
    /// The key's next grant rewrites that value.
    async fn move_token_ahead(&self, key: &str) {
        let token = (self.last_tokens[key] / TOKENS_PER_HOLD).to_string();
        let mut values = self.server.dump().await;
        values.retain(|name, value| format!("{name} {value}").contains(key));

        let text = serde_json::to_string(&values).unwrap();
        assert!(text.contains(&token), "{token} is not in {text}");
        let moved = serde_json::from_str(&text.replace(&token, &FLOOR.to_string())).unwrap();
        self.server.load(&moved).await;
    }

    /// Runs a command under `pawl run`.
    fn run(&mut self, sidecar: &SidecarProcess, key: &str, options: &[&str]) {
        let run = ["run", "--sidecar", &sidecar.url(), "--owner", RUNNER];
        let command = [key, "--", "printenv", "PAWL_FENCING_TOKEN"];
        let output = run_other_pawl(&[&run[..], options, &command].concat());
        self.last_tokens
            .insert(key.to_owned(), output.trim().parse().unwrap());
    }

    /// Acquires a lease that keeps running, and returns its grant.
    async fn acquire(
        &mut self,
        sidecar: &SidecarProcess,
        key: &str,
        owner: &str,
        mode: &str,
    ) -> Value {
        let known_ids = self.stored_ids().await;
        let body = json!({"owner": owner, "mode": mode}).to_string();
        let response = call(sidecar, "POST", &lock_path(key), &body).await;
        assert_eq!(response.status, 200, "{response:?}");

        let fencing_token = response.body["fencingToken"].as_u64().unwrap();
        let hold = self.wait_for_new_id(&known_ids).await;
        self.last_tokens.insert(key.to_owned(), fencing_token);
        self.leases.push(RecordedLease {
            key: key.to_owned(),
            owner: owner.to_owned(),
            is_shared: mode == "shared",
            hold,
            fencing_token,
        });
        response.body
    }

    /// Starts waiting for [`EXCLUSIVE_KEY`]. Returns the request, and the id of its queue entry.
    async fn start_waiter(&self, sidecar: &SidecarProcess) -> (PendingRequest, Option<String>) {
        let known_ids = self.stored_ids().await;
        let body = r#"{"owner": "waiter", "wait": "10m"}"#;
        let request = send_request(sidecar.api, "POST", &lock_path(EXCLUSIVE_KEY), body);

        match S::ORDER {
            QueueOrder::Fifo => (request, Some(self.wait_for_new_id(&known_ids).await)),
            QueueOrder::Any => (request, None),
        }
    }

    /// Returns the one id that the server has gained. A sidecar does not report the ids of holds.
    async fn wait_for_new_id(&self, known_ids: &BTreeSet<String>) -> String {
        let new_ids = async || Vec::from_iter(&self.stored_ids().await - known_ids);
        let [id] = wait_for("exactly one new id")
            .until_ok(async || <[String; 1]>::try_from(new_ids().await))
            .await;
        id
    }

    /// Returns the server's words that look like hold ids, which Postgres prints with dashes.
    async fn stored_ids(&self) -> BTreeSet<String> {
        let values = self.server.dump().await;
        let text = serde_json::to_string(&values).unwrap().replace('-', "");
        let words = text.split(|letter: char| !letter.is_alphanumeric() && letter != '_');
        let ids = words.filter(|word| word.parse::<HoldId>().is_ok());
        ids.map(str::to_owned).collect()
    }
}
