//! Plays the scene of a recording with the sidecar and the `pawl` of another checkout.
//! `docs/development/changing-a-format.md` has the command.

use std::{
    collections::{BTreeMap, BTreeSet},
    env, fs,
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
use pawl_lock::{HoldId, lease::QueueOrder, mark::MAX_OCCURRENCES};
use rustix::process::Signal;
use serde_json::{Value, json};
use tempfile::TempDir;

use super::{
    AHEAD_KEY, BREAK_REASON, BROKEN_KEY, EXCLUSIVE_KEY, FORGOTTEN, FULL_MARK_KEY, MARKED_KEY,
    OCCURRENCES, RELEASED_KEY, RUNNER, RecordedLease, RecordedNote, RecordedServer, Recording,
    SHARED_KEY, hold_token,
};

/// The hosts of the two sidecars. The first has the separators of the stored formats.
const HOSTS: [&str; 2] = ["web;1=100%", "web-2"];

/// Runs the other checkout's `pawl`, and returns its output.
pub(crate) fn run_other_pawl(arguments: &[&str]) -> String {
    let pawl = find_other("pawl").expect("PAWL_OTHER_CHECKOUT names the checkout to record");
    let output = Command::new(pawl).args(arguments).output().unwrap();
    assert!(output.status.success(), "{arguments:?}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// Plays the scene on a fresh server, and kills its sidecars while their leases are running.
pub(crate) async fn record<S: RecordedServer>(server: &S) -> Recording {
    let version = env::var("PAWL_SAMPLES").expect("PAWL_SAMPLES names the new directory");
    let started_ms = Clock::system().wall().unix_millis();
    let mut scene = Scene::new(server);
    scene.use_each_key().await;
    for key in [AHEAD_KEY, SHARED_KEY, BROKEN_KEY] {
        scene.move_token_ahead(key).await;
    }

    let first = scene.start_sidecar(HOSTS[0]).await;
    let second = scene.start_sidecar(HOSTS[1]).await;
    scene.run(&first, AHEAD_KEY, &[]);
    for occurrence in OCCURRENCES.into_iter().chain([FORGOTTEN]) {
        scene.run(&first, MARKED_KEY, &["--once-for", occurrence]);
    }
    for number in 0..MAX_OCCURRENCES {
        scene.run(&first, FULL_MARK_KEY, &["--once-for", &number.to_string()]);
    }
    let url = first.url();
    run_other_pawl(&[
        "forget",
        "--sidecar",
        &url,
        MARKED_KEY,
        "--occurrence",
        FORGOTTEN,
    ]);

    let leases = [
        (&first, HOSTS[0], SHARED_KEY, "reader-1", "shared"),
        (&second, HOSTS[1], SHARED_KEY, "reader-2", "shared"),
        (&first, HOSTS[0], EXCLUSIVE_KEY, "writer", "exclusive"),
        (&first, HOSTS[0], BROKEN_KEY, "sleeper", "exclusive"),
    ];
    let mut grants = Vec::new();
    for (sidecar, host, key, owner, mode) in leases {
        grants.push((
            sidecar,
            scene.acquire(sidecar, host, key, owner, mode).await,
        ));
    }
    let (_request, waiter) = scene.start_waiter(&second).await;
    for (sidecar, grant) in grants {
        wait_for_renewal(sidecar, &grant).await;
    }

    scene
        .request_break(&second, "reader-1", RecordedNote::Listed)
        .await;
    scene
        .request_break(&second, "sleeper", RecordedNote::Broken)
        .await;
    // The hold of a broken lease becomes vacant with a call of its own.
    tokio::time::sleep(Duration::from_secs(2)).await;
    first.kill();
    scene
        .request_break(&second, "writer", RecordedNote::Unanswered)
        .await;
    second.kill();

    Recording {
        version,
        started_ms,
        leases: scene.leases,
        waiter,
        last_tokens: scene.last_tokens,
        has_forgotten: true,
        full_mark_size: Some(MAX_OCCURRENCES),
        values: server.dump().await,
    }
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
    async fn start_sidecar(&self, host: &str) -> SidecarProcess {
        let environment = self.server.environment();
        let policies = self.policies.path();
        let sidecar = SidecarProcess::start_other_version(&environment, host, policies).await;
        retry_until_status(&sidecar, ("GET", &lock_path(RELEASED_KEY), ""), 200).await;
        sidecar
    }

    /// Locks each key once, and waits until all of them are released at the server.
    async fn use_each_key(&mut self) {
        let sidecar = self.start_sidecar(HOSTS[0]).await;
        for key in [
            EXCLUSIVE_KEY,
            SHARED_KEY,
            RELEASED_KEY,
            AHEAD_KEY,
            BROKEN_KEY,
        ] {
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
        let token = hold_token(self.last_tokens[key]).millis().to_string();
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
        host: &str,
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
            host: Some(host.to_owned()),
            note: None,
        });
        response.body
    }

    /// Requests a break of the lease of `owner`, and waits until the server has that note.
    async fn request_break(&mut self, sidecar: &SidecarProcess, owner: &str, note: RecordedNote) {
        let lease = self.leases.iter_mut().find(|lease| lease.owner == owner);
        let lease = lease.unwrap();
        lease.note = Some(note);

        let (token, stored_word) = match note {
            RecordedNote::Unanswered => (lease.fencing_token, "stuck"),
            RecordedNote::Listed => (1, "notFound"),
            RecordedNote::Broken => (lease.fencing_token, "freeInMs"),
        };
        let path = format!("/v1/breaks/-/{}", lease.key);
        let body = json!({"fencingToken": token, "reason": BREAK_REASON}).to_string();
        let _request = send_request(sidecar.api, "POST", &path, &body);

        wait_for(stored_word)
            .within(Duration::from_mins(1))
            .every(Duration::from_millis(200))
            .until(async || {
                json!(self.server.dump().await)
                    .to_string()
                    .contains(stored_word)
            })
            .await;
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
