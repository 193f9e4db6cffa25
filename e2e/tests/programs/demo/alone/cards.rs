//! Tests what the README and `docs/payments.md` conclude from `pawl-demo cards`.
//!
//! The chart is left in `target/cards`, from where `docs/cards.svg` is copied.

use pawl_e2e::{
    chart::{read_file, repo_root},
    server::postgres::{PostgresOptions, PostgresServer},
};
use pawl_fixtures::demo::{demo_command, run_to_completion};
use serde_json::Value;

#[tokio::test]
#[ignore = "waits for the card network for 20 s"]
async fn only_pawl_orders_the_payments_and_leaves_the_pool_free() {
    let server = PostgresServer::start(PostgresOptions::default());
    let url = server.url().replace("://", "://postgres@");
    let out = repo_root().join("target/cards");

    let command = demo_command(&["cards", "--postgres", &url, "--out", out.to_str().unwrap()]);
    let output = run_to_completion(command).await;
    assert!(output.status.success(), "{output:?}");
    println!("{}", String::from_utf8_lossy(&output.stdout));

    // The rounds are: no lock, a row lock, a pending row, and Pawl.
    let rounds: [Value; 4] = serde_json::from_str(&read_file(&out.join("cards.json"))).unwrap();
    let column = |name: &str| rounds.each_ref().map(|round| round[name].as_u64().unwrap());
    let exceeds = |name, limit| column(name).map(|count| count > limit);

    assert_eq!(exceeds("paidOut", 1000), [true, false, false, false]);
    assert_eq!(column("paidOut")[1..], [1000; 3]);
    assert_eq!(column("booked")[1..], [1000; 3]);
    assert_eq!(exceeds("concurrentCalls", 1), [true, false, true, false]);
    assert_eq!(column("poolConnections"), [0, 10, 0, 0]);
    assert_eq!(column("sidecarConnections"), [0, 0, 0, 2]);

    let seconds = rounds
        .each_ref()
        .map(|round| round["burstSeconds"].as_f64().unwrap());
    let [_, row_lock, pending_row, pawl] = seconds;
    assert!(pending_row < pawl.min(row_lock), "{seconds:?}");

    // A stall of the machine can delay some payments in any round.
    assert_eq!(exceeds("othersDelayed", 5), [false, true, false, false]);
    assert_eq!(column("othersDelayed")[1], 20);
}
