//! Tests what a round leaves behind.

use std::{fs, panic::AssertUnwindSafe, path::PathBuf};

use futures::FutureExt as _;
use pawl_e2e::{
    nemesis::steady::{LEADER_KEY, SteadyWorkload},
    sidecar::{
        SidecarProcess,
        requests::{redis_spec, start_redis},
    },
};
use pawl_fixtures::evidence::{self, Evidence};

use crate::scenarios::maintenance::wait_for_grants;

/// Runs a short round that may panic while its server is down. Returns its evidence's directory.
async fn run_round(fails: bool) -> PathBuf {
    let mut dir = None;
    let round = async {
        let _evidence = Evidence::collect("self-test");
        dir = evidence::directory();

        let server = start_redis(&[]);
        let sidecars = [SidecarProcess::start(&redis_spec(&server.url())).await];
        let workload = SteadyWorkload::start(&sidecars);
        wait_for_grants(&workload, &[LEADER_KEY], 0).await;

        server.kill();
        server.restart();
        server.kill();
        assert!(!fails, "this round fails on purpose");
    };

    let result = AssertUnwindSafe(round).catch_unwind().await;
    assert_eq!(result.is_err(), fails);
    dir.unwrap()
}

#[tokio::test]
async fn only_a_failed_round_keeps_its_history_and_logs() {
    let fails = false;
    assert!(!run_round(fails).await.exists());

    let fails = true;
    let dir = run_round(fails).await;
    let read = |name| fs::read_to_string(dir.join(name)).unwrap();
    assert!(read("steady.jsonl").contains(r#""f":"granted""#));
    assert_ne!(read("pawl-sidecar-0.log"), "");

    // `PAWL_REDIS_SERVER` may name another program.
    let files = fs::read_dir(&dir).unwrap().map(|file| file.unwrap().path());
    let contents: String = files.map(|it| fs::read_to_string(it).unwrap()).collect();
    assert_eq!(contents.matches("Ready to accept connections").count(), 2);

    fs::remove_dir_all(dir).unwrap();
}
