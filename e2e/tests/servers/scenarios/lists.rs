//! Scenarios for `pawl list --all` and `pawl who`.

use pawl_e2e::{
    cluster::images::workspace_binary,
    sidecar::{
        SidecarProcess,
        requests::{acquire, call},
    },
};
use pawl_fixtures::cli::{CliFixture, EXIT_USAGE};
use tokio::process::Command;

use super::{
    breaks::start_break, private_sidecars::backend_url, shared_keys::start_two_sidecars,
    shared_servers::environment,
};

/// Both another sidecar and a private one print each key once, with its owner, host and token.
pub(crate) async fn any_host_lists_the_keys_of_another(backend: &str) {
    let [one, other] = start_two_sidecars(backend).await;
    let prefix = format!("{backend}/listed/");
    let mut expected = Vec::new();
    for number in 0..3 {
        let key = format!("{prefix}{number}");
        let (_, token) = acquire(&one, &key, r#"{"owner":"pipeline-7"}"#).await;
        expected.push(format!("{key} pipeline-7 one exclusive held {token}"));
    }

    let running = vec![format!("--sidecar={}", other.url())];
    let private = vec![
        format!("--backend={}", backend_url(backend)),
        "--set=metadata.namespace=e2e".into(),
        format!("--set=metadata.name={}", pawl_e2e::sidecar::POLICY_NAME),
        "--set=lease.maxTtl=10s".into(),
    ];
    for options in [running, private] {
        let mut list = Command::new(workspace_binary("pawl").unwrap());
        list.args(["list", "--all", &prefix]).args(&options);
        let output = list
            .envs(environment(backend).await)
            .output()
            .await
            .unwrap();
        assert!(output.status.success(), "{output:?}");

        let text = String::from_utf8(output.stdout).unwrap();
        let first_columns = |row: &str| Vec::from_iter(row.split_whitespace().take(6)).join(" ");
        let rows: Vec<_> = text.lines().skip(2).map(first_columns).collect();
        assert_eq!(rows, expected, "{options:?}: {text}");
    }
}

/// A sidecar shows its own shared leases, and then the oldest one of each other sidecar.
/// `pawl break` offers them all.
pub(crate) async fn a_sharer_sees_the_sharers_of_another_sidecar(backend: &str) {
    let [one, other] = start_two_sidecars(backend).await;
    let key = format!("{backend}/sharers");
    for (sidecar, owner) in [(&other, "r1"), (&one, "r2"), (&other, "r3"), (&one, "r4")] {
        let body = format!(r#"{{"mode":"shared","owner":"{owner}"}}"#);
        acquire(sidecar, &key, &body).await;
    }

    let path = SidecarProcess::lock_path(&key);
    let state = call(&one, "GET", &path, "").await.body;

    let holders = state["holders"].as_array().unwrap();
    let owners: Vec<_> = holders.iter().map(|holder| &holder["owner"]).collect();
    assert_eq!(owners, ["r2", "r4", "r1"], "{state}");

    let refusal = start_break(&CliFixture::new(""), &one, &key).assert_exit(EXIT_USAGE);
    for owner in ["r1", "r2", "r3", "r4"] {
        assert!(refusal.contains(&format!("\n  {owner} ")), "{refusal}");
    }
}
