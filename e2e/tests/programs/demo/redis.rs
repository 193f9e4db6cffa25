//! Tests against a real Redis, with banks and `pawl-demo hold` processes that each start their own
//! sidecar.

use std::time::Duration;

use pawl_demo::http::HttpClient;
use pawl_e2e::server::redis::{RedisOptions, RedisServer};
use pawl_fixtures::{
    demo::{BankProcess, ChildGuard, TIMEOUT, child_pids, demo_command, is_running, sqlite_store},
    wait::wait_for,
};
use rustix::process::Signal;
use serde_json::json;

/// Starts a bank that runs its own sidecar. Returns the bank, and the sidecar's process id and URL.
async fn start_bank(
    dir: &std::path::Path,
    redis: &RedisServer,
    name: &str,
    options: &[&str],
) -> (BankProcess, i32, String) {
    let log = dir.join(name);
    let redis_options = [
        "--use-redis-lock",
        "--redis-url",
        &redis.url(),
        "--name",
        name,
    ];
    let options = [&redis_options[..], options].concat();
    let bank = BankProcess::start_with_log(&sqlite_store(dir), &options, &log).await;

    let sidecars = child_pids(bank.process.0.id());
    let [sidecar] = sidecars[..] else {
        panic!("one sidecar: {sidecars:?}");
    };

    // The URL is the first quoted string after this message in the bank's log.
    let logged = std::fs::read_to_string(log).unwrap();
    let after_message = logged
        .split("started a pawl-sidecar")
        .nth(1)
        .expect("the bank logs the start of its sidecar");
    let url = after_message.split('"').nth(1).unwrap().to_owned();
    (bank, sidecar, url)
}

#[tokio::test]
async fn two_banks_with_separate_sidecars_exclude_each_other() {
    let dir = tempfile::tempdir().unwrap();
    let redis = RedisServer::start(RedisOptions::default());
    // The payments must overlap even on a busy machine.
    let think = ["--think", "2s"];
    let (a, ..) = start_bank(dir.path(), &redis, "a", &think).await;
    let (b, ..) = start_bank(dir.path(), &redis, "b", &think).await;

    let pay = json!({"amount": 100});
    let (first, second) = tokio::join!(
        a.post("/api/payment", pay.clone()),
        b.post("/api/payment", pay)
    );
    assert_eq!((first.0, second.0), (200, 200), "{} {}", first.1, second.1);

    let account = a.get("/api/balance").await.1;
    assert_eq!(
        (&account["balance"], &account["lostUpdates"]),
        (&json!(800), &json!(0))
    );

    let waits = [&first.1, &second.1].map(|receipt| receipt["waitedMs"].as_u64().unwrap());
    assert!(
        waits.iter().any(|ms| *ms >= 100),
        "one waited for the other: {waits:?}"
    );
}

#[tokio::test]
async fn a_sidecar_exits_with_its_bank_and_is_restarted_if_it_dies() {
    let dir = tempfile::tempdir().unwrap();
    let redis = RedisServer::start(RedisOptions::default());

    for signal in [Signal::KILL, Signal::TERM] {
        let (mut bank, sidecar, url) =
            start_bank(dir.path(), &redis, &format!("{signal:?}"), &[]).await;
        let client = HttpClient::new(&url).unwrap();
        let responds = async || {
            client
                .get("/v1/locks/bank", Duration::from_secs(5))
                .await
                .is_ok()
        };
        assert!(responds().await, "the sidecar listens at the logged URL");

        rustix::process::kill_process(
            rustix::process::Pid::from_raw(sidecar).unwrap(),
            Signal::KILL,
        )
        .unwrap();
        wait_for("a new sidecar responds")
            .within(TIMEOUT)
            .until(async || responds().await && !is_running(sidecar))
            .await;
        let [restarted] = child_pids(bank.process.0.id())[..] else {
            panic!("one sidecar");
        };

        wait_for("a payment succeeds")
            .within(TIMEOUT)
            .until(async || bank.post("/api/payment", json!({"amount": 1})).await.0 == 200)
            .await;

        bank.process.signal(signal);
        bank.process.wait().await;
        wait_for("the bank's sidecar has exited")
            .within(TIMEOUT)
            .until(async || !is_running(restarted))
            .await;
    }
}

/// The bank must notice that Redis is down, rather than let the request use up its `--lock-wait`.
#[tokio::test]
async fn a_bank_reports_an_unavailable_redis_quickly() {
    let dir = tempfile::tempdir().unwrap();
    let redis = RedisServer::start(RedisOptions::default());
    let (bank, ..) = start_bank(dir.path(), &redis, "a", &["--lock-wait", "50s"]).await;
    let pay = async || bank.post("/api/payment", json!({"amount": 1})).await;
    assert_eq!(pay().await.0, 200);

    redis.kill();

    let start = pawl_demo::clock::now();
    // Retry, because the sidecar may still retain the lock from the previous payment.
    wait_for("the bank reports the outage")
        .within(TIMEOUT)
        .until(async || {
            let (status, problem) = pay().await;
            let detail = problem["detail"].as_str().unwrap_or_default();
            status == 503 && detail.starts_with("unable to acquire lock: ")
        })
        .await;
    assert!(
        start.elapsed() < Duration::from_secs(25),
        "{:?}",
        start.elapsed()
    );
}

/// Demo 8 of `docs/demos.md`, with the settings that it uses.
#[tokio::test]
async fn a_redlock_without_a_majority_is_reported_within_a_second() {
    let dir = tempfile::tempdir().unwrap();
    let mut nodes = Vec::new();
    for _ in 0..5 {
        nodes.push(RedisServer::start_new());
    }
    let urls: Vec<String> = nodes.iter().map(RedisServer::url).collect();
    let options = ["--use-redis-lock", "--redis-url", &urls.join(",")];
    let bank = BankProcess::start(&sqlite_store(dir.path()), &options).await;

    // Use a new account for each payment, because a sidecar retains a lock that it acquires
    // repeatedly.
    let pay = async |account: u32| bank.post("/api/payment", json!({"userId": account})).await;
    wait_for("the nodes count towards the quorum")
        .within(TIMEOUT)
        .until(async || pay(1).await.0 == 200)
        .await;

    for node in &mut nodes[..2] {
        node.kill();
    }
    assert_eq!(pay(2).await.0, 200, "three of five are a majority");

    nodes[2].kill();

    let mut durations = Vec::new();
    for account in 3..6 {
        let start = pawl_demo::clock::now();
        let (status, problem) = pay(account).await;
        durations.push(start.elapsed());
        assert_eq!(
            (status, &problem["code"]),
            (503, &json!("lock_unavailable"))
        );
        let detail = problem["detail"].as_str().unwrap();
        assert!(detail.starts_with("unable to acquire lock: "), "{detail}");
    }

    // Check only the fastest request, because a busy machine may delay the others.
    let fastest = durations.iter().min().unwrap();
    assert!(*fastest < Duration::from_secs(1), "{durations:?}");
}

/// A `pawl-demo hold` process for the key `job`, whose output goes to a file.
struct HoldProcess {
    process: ChildGuard,
    output: tempfile::NamedTempFile,
}

impl HoldProcess {
    fn start(redis: &RedisServer, name: &str, options: &[&str]) -> Self {
        let output = tempfile::NamedTempFile::new().unwrap();
        let mut command = demo_command(&[
            "hold",
            "job",
            "--use-redis-lock",
            "--redis-url",
            &redis.url(),
        ]);
        command.args(["--name", name]).args(options);

        // Open stdout and stderr in append mode, so that neither overwrites the other's lines.
        let append = || {
            std::fs::File::options()
                .append(true)
                .open(output.path())
                .unwrap()
        };
        command.stdout(append()).stderr(append());

        let process = ChildGuard(command.spawn().unwrap());
        Self { process, output }
    }

    fn output(&self) -> String {
        std::fs::read_to_string(self.output.path()).unwrap()
    }

    async fn wait_for_output(&self, text: &str) {
        wait_for(text)
            .within(TIMEOUT)
            .until(async || self.output().contains(text))
            .await;
    }
}

/// Covers both ways to wait, in the queue and with retries, which print different messages.
#[tokio::test]
async fn a_waiter_gets_the_key_after_the_holder_is_killed() {
    let redis = RedisServer::start(RedisOptions::default());
    for (options, waiting_message) in [
        (
            ["--lock-wait", "50s"],
            "next: waiting for job at position 1",
        ),
        (
            ["--retries", "9"],
            "next: try 1: it is held by holder; retrying in",
        ),
    ] {
        let holder = HoldProcess::start(&redis, "holder", &["--for", "1h", "--lock-ttl", "2s"]);
        holder.wait_for_output("holder: got job after").await;

        let mut next = HoldProcess::start(&redis, "next", &options);
        next.wait_for_output(waiting_message).await;
        assert!(!next.output().contains("got job"), "{}", next.output());

        holder.process.signal(Signal::KILL);
        assert!(next.process.wait().await.success(), "{}", next.output());

        let positions =
            ["next: got job after", "next: releasing job"].map(|line| next.output().find(line));
        assert!(
            positions[0].is_some() && positions[0] < positions[1],
            "{}",
            next.output()
        );
    }
}

#[tokio::test]
async fn running_out_of_retries_is_reported() {
    let redis = RedisServer::start(RedisOptions::default());
    let holder = HoldProcess::start(&redis, "holder", &["--for", "1h"]);
    holder.wait_for_output("holder: got job after").await;

    let mut next = HoldProcess::start(&redis, "next", &["--retries", "2", "--backoff", "20ms"]);

    assert_eq!(
        next.process.wait().await.code(),
        Some(1),
        "{}",
        next.output()
    );
    assert_eq!(
        next.output().matches("retrying in").count(),
        2,
        "{}",
        next.output()
    );
    let error = "unable to acquire lock job after 3 tries: it is held by holder";
    assert!(next.output().contains(error), "{}", next.output());
}
