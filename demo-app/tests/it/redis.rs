//! Tests against a real Redis, with banks and `pawl-demo hold` processes that each start their own
//! sidecar.

use std::process::{Command, Stdio};
use std::time::Duration;

use pawl_demo::http::Client;
use rustix::process::Signal;
use serde_json::json;

use crate::support::{Bank, Running, books, demo, free_port, until};

/// A Redis server on a free loopback port.
pub(crate) struct Redis {
    process: Running,
    pub(crate) url: String,
}

impl Redis {
    pub(crate) async fn start() -> Self {
        let port = free_port().to_string();
        let mut command = Command::new("redis-server");
        command.args(["--port", &port, "--bind", "127.0.0.1", "--save", ""]);
        let process = command.stdout(Stdio::null()).spawn();
        let process = process.expect("this test needs Redis: apt-get install redis-server");

        let url = format!("redis://127.0.0.1:{port}");
        until("Redis listens", async || {
            std::net::TcpStream::connect(format!("127.0.0.1:{port}")).is_ok()
        })
        .await;

        Self {
            process: Running(process),
            url,
        }
    }
}

/// Starts a bank that runs its own sidecar. Returns the bank, and the sidecar's process id and URL.
async fn bank(
    dir: &std::path::Path,
    redis: &Redis,
    name: &str,
    options: &[&str],
) -> (Bank, i32, String) {
    let log = dir.join(name);
    let own = [
        "--use-redis-lock",
        "--redis-url",
        &redis.url,
        "--name",
        name,
    ];
    let options = [&own[..], options].concat();
    let bank = Bank::start_logged(&books(dir), &options, &log).await;

    let sidecars = crate::race::children_of(bank.process.0.id());
    let [sidecar] = sidecars[..] else {
        panic!("one sidecar: {sidecars:?}");
    };

    // The URL is the first quoted string after this message in the bank's log.
    let said = std::fs::read_to_string(log).unwrap();
    let told = said
        .split("started a pawl-sidecar")
        .nth(1)
        .expect("the bank logs the start of its sidecar");
    let url = told.split('"').nth(1).unwrap().to_owned();
    (bank, sidecar, url)
}

#[tokio::test]
async fn two_banks_with_sidecars_of_their_own_exclude_each_other() {
    let dir = tempfile::tempdir().unwrap();
    let redis = Redis::start().await;
    let think = ["--think", "300ms"];
    let (a, ..) = bank(dir.path(), &redis, "a", &think).await;
    let (b, ..) = bank(dir.path(), &redis, "b", &think).await;

    let pay = json!({"amount": 100});
    let (x, y) = tokio::join!(
        a.post("/api/payment", pay.clone()),
        b.post("/api/payment", pay)
    );
    assert_eq!((x.0, y.0), (200, 200), "{} {}", x.1, y.1);

    let account = a.get("/api/balance").await.1;
    assert_eq!(
        (&account["balance"], &account["lostUpdates"]),
        (&json!(800), &json!(0))
    );

    let waits = [&x.1, &y.1].map(|receipt| receipt["waitedMs"].as_u64().unwrap());
    assert!(
        waits.iter().any(|ms| *ms >= 100),
        "one waited for the other: {waits:?}"
    );
}

#[tokio::test]
async fn a_sidecar_ends_with_its_bank_and_is_restarted_if_it_dies() {
    let dir = tempfile::tempdir().unwrap();
    let redis = Redis::start().await;

    for signal in [Signal::KILL, Signal::TERM] {
        let (mut bank, sidecar, url) = bank(dir.path(), &redis, &format!("{signal:?}"), &[]).await;
        let client = Client::new(&url).unwrap();
        let answers = async || {
            client
                .get("/v1/locks/bank", Duration::from_secs(5))
                .await
                .is_ok()
        };
        assert!(answers().await, "the sidecar listens at the logged URL");

        rustix::process::kill_process(
            rustix::process::Pid::from_raw(sidecar).unwrap(),
            Signal::KILL,
        )
        .unwrap();
        until("a new sidecar responds", async || {
            answers().await && !crate::race::is_running(sidecar)
        })
        .await;
        let [again] = crate::race::children_of(bank.process.0.id())[..] else {
            panic!("one sidecar");
        };

        until("a payment succeeds", async || {
            bank.post("/api/payment", json!({"amount": 1})).await.0 == 200
        })
        .await;

        bank.process.signal(signal);
        bank.process.ended().await;
        until("the bank's sidecar has exited", async || {
            !crate::race::is_running(again)
        })
        .await;
    }
}

/// The bank must notice that Redis is down, rather than let the request use up its `--lock-wait`.
#[tokio::test]
async fn a_bank_reports_an_unavailable_redis_quickly() {
    let dir = tempfile::tempdir().unwrap();
    let mut redis = Redis::start().await;
    let (bank, ..) = bank(dir.path(), &redis, "a", &["--lock-wait", "50s"]).await;
    let pay = async || bank.post("/api/payment", json!({"amount": 1})).await;
    assert_eq!(pay().await.0, 200);

    redis.process.signal(Signal::KILL);
    redis.process.ended().await;

    let asked = pawl_demo::clock::now();
    // Retry, because the sidecar may still retain the lock from the previous payment.
    until("the bank reports the outage", async || {
        let (status, problem) = pay().await;
        let detail = problem["detail"].as_str().unwrap_or_default();
        status == 503 && detail.starts_with("unable to acquire lock: ")
    })
    .await;
    assert!(
        asked.elapsed() < Duration::from_secs(25),
        "{:?}",
        asked.elapsed()
    );
}

/// Demo 8 of `docs/demos.md`, with the settings that it uses.
#[tokio::test]
async fn a_redlock_without_a_majority_is_reported_within_a_second() {
    let dir = tempfile::tempdir().unwrap();
    let mut nodes = Vec::new();
    for _ in 0..5 {
        nodes.push(Redis::start().await);
    }
    let urls: Vec<&str> = nodes.iter().map(|node| node.url.as_str()).collect();
    let options = ["--use-redis-lock", "--redis-url", &urls.join(",")];
    let bank = Bank::start(&books(dir.path()), &options).await;

    // Use a new account for each payment, because a sidecar retains a lock that it acquires
    // repeatedly.
    let pay = async |account: u32| bank.post("/api/payment", json!({"userId": account})).await;
    until("the nodes count towards the quorum", async || {
        pay(1).await.0 == 200
    })
    .await;

    for node in &mut nodes[..2] {
        node.process.signal(Signal::KILL);
        node.process.ended().await;
    }
    assert_eq!(pay(2).await.0, 200, "three of five are a majority");

    nodes[2].process.signal(Signal::KILL);
    nodes[2].process.ended().await;

    let mut took = Vec::new();
    for account in 3..6 {
        let asked = pawl_demo::clock::now();
        let (status, problem) = pay(account).await;
        took.push(asked.elapsed());
        assert_eq!(
            (status, &problem["code"]),
            (503, &json!("lock_unavailable"))
        );
        let detail = problem["detail"].as_str().unwrap();
        assert!(detail.starts_with("unable to acquire lock: "), "{detail}");
    }

    // Check only the fastest request, because a busy machine may delay the others.
    let fastest = took.iter().min().unwrap();
    assert!(*fastest < Duration::from_secs(1), "{took:?}");
}

/// A `pawl-demo hold` process for the key `job`, whose output goes to a file.
struct Holder {
    process: Running,
    said: tempfile::NamedTempFile,
}

impl Holder {
    fn start(redis: &Redis, name: &str, options: &[&str]) -> Self {
        let said = tempfile::NamedTempFile::new().unwrap();
        let mut command = demo(&["hold", "job", "--use-redis-lock", "--redis-url", &redis.url]);
        command.args(["--name", name]).args(options);

        // Open stdout and stderr in append mode, so that neither overwrites the other's lines.
        let append = || {
            std::fs::File::options()
                .append(true)
                .open(said.path())
                .unwrap()
        };
        command.stdout(append()).stderr(append());

        let process = Running(command.spawn().unwrap());
        Self { process, said }
    }

    fn said(&self) -> String {
        std::fs::read_to_string(self.said.path()).unwrap()
    }

    async fn until_said(&self, words: &str) {
        until(words, async || self.said().contains(words)).await;
    }
}

/// Covers both ways to wait, in the queue and with retries, which print different messages.
#[tokio::test]
async fn the_next_process_gets_the_key_of_one_that_was_killed() {
    let redis = Redis::start().await;
    for (options, waits) in [
        (["--lock-wait", "50s"], "next: waits for job at place 1"),
        (
            ["--retries", "9"],
            "next: try 1: it is held by holder; again in",
        ),
    ] {
        let holder = Holder::start(&redis, "holder", &["--for", "1h", "--lock-ttl", "2s"]);
        holder.until_said("holder: got job after").await;

        let mut next = Holder::start(&redis, "next", &options);
        next.until_said(waits).await;
        assert!(!next.said().contains("got job"), "{}", next.said());

        holder.process.signal(Signal::KILL);
        assert!(next.process.ended().await.success(), "{}", next.said());

        let order =
            ["next: got job after", "next: releases job"].map(|line| next.said().find(line));
        assert!(order[0].is_some() && order[0] < order[1], "{}", next.said());
    }
}

#[tokio::test]
async fn running_out_of_retries_is_reported() {
    let redis = Redis::start().await;
    let holder = Holder::start(&redis, "holder", &["--for", "1h"]);
    holder.until_said("holder: got job after").await;

    let mut next = Holder::start(&redis, "next", &["--retries", "2", "--backoff", "20ms"]);

    assert_eq!(
        next.process.ended().await.code(),
        Some(1),
        "{}",
        next.said()
    );
    assert_eq!(
        next.said().matches("again in").count(),
        2,
        "{}",
        next.said()
    );
    let error = "unable to acquire lock job with 3 tries: it is held by holder";
    assert!(next.said().contains(error), "{}", next.said());
}
