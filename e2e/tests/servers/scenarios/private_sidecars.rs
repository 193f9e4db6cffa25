//! A scenario for `pawl run --backend`.

use std::{fs, process::Stdio};

use futures::future::join_all;
use pawl_e2e::cluster::images::workspace_binary;
use serde_json::Value;
use tokio::process::Command;

use super::{
    shared_keys::start_two_sidecars,
    shared_servers::{environment, spec},
};

const RUNS: usize = 20;

/// Returns the URL of one of the shared servers, as a user would write it.
pub(super) fn backend_url(backend: &str) -> String {
    let spec = spec(backend);
    let (_, server) = spec["backend"].as_object().unwrap().iter().next().unwrap();
    let text = |value: &Value| value.as_str().unwrap().to_owned();

    match backend {
        "redis" => text(&server["url"]),
        "redlock" => {
            let nodes = server["nodes"].as_array().unwrap().iter();
            let urls: Vec<_> = nodes.map(|node| text(&node["url"])).collect();
            format!("redlock:{}", urls.join(","))
        }
        "etcd" => text(&server["endpoints"][0]).replace("http:", "etcd:"),
        "zookeeper" => format!("zookeeper://{}", text(&server["servers"][0])),
        "kubernetes" => "kubernetes".to_owned(),
        "bucket" => {
            let [url, region, endpoint] = ["url", "region", "endpoint"].map(|it| text(&server[it]));
            format!("{url}?region={region}&endpoint={endpoint}")
        }
        _ => format!("{}?mode={}", text(&server["url"]), text(&server["mode"])),
    }
}

/// Returns how many processes have `text` in their environment.
fn count_processes_with(text: &str) -> usize {
    let processes = fs::read_dir("/proc").unwrap().flatten();
    processes
        .filter_map(|process| fs::read(process.path().join("environ")).ok())
        .filter(|environment| String::from_utf8_lossy(environment).contains(text))
        .count()
}

/// This belongs in an `alone` module, because its sidecars start at once and starve other tests.
pub(crate) async fn twenty_concurrent_runs_exclude_each_other_and_leave_nothing(backend: &str) {
    // This waits until the server grants locks.
    drop(start_two_sidecars(backend).await);

    let (work_dir, socket_dir) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let counter = work_dir.path().join("counter");
    fs::write(&counter, "0").unwrap();
    let environment = environment(backend).await;

    let runs = (0..RUNS).map(|_| {
        Command::new(workspace_binary("pawl").unwrap())
            .args([
                "run",
                "--wait=2m",
                "--connect=1m",
                "--backend",
                &backend_url(backend),
            ])
            .args(["--set=metadata.namespace=e2e", "--set=lease.maxTtl=10s"])
            .arg(format!("private/{backend}"))
            .args([
                "-c",
                "n=$(cat counter); sleep 0.05; echo $((n + 1)) > counter",
            ])
            .current_dir(&work_dir)
            .envs(environment.clone())
            .env("TMPDIR", socket_dir.path())
            .stdin(Stdio::null())
            .output()
    });
    for output in join_all(runs).await {
        let output = output.unwrap();
        let messages = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{}: {messages}", output.status);
    }

    assert_eq!(fs::read_to_string(&counter).unwrap(), format!("{RUNS}\n"));
    assert_eq!(fs::read_dir(&socket_dir).unwrap().count(), 0);
    assert_eq!(count_processes_with(socket_dir.path().to_str().unwrap()), 0);
}
