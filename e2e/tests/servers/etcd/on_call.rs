//! What `pawl` shows and changes with `--backend`.

use base64::{Engine as _, prelude::BASE64_STANDARD};
use pawl_e2e::server::etcd::EtcdServer;
use serde_json::{Value, json};

use super::fixture::{call_as_root, enable_auth};
use crate::scenarios::{
    on_call::{Terminal, at},
    recordings::RecordedServer as _,
};

fn terminal_of(login: &str, server: &EtcdServer) -> Terminal {
    Terminal::new(format!("etcd://{login}127.0.0.1:{}", server.port()))
}

/// Returns the cluster's revision, which every write raises.
async fn revision(server: &EtcdServer) -> Value {
    server.call("maintenance/status", &json!({})).await["header"]["revision"].take()
}

mod essential {
    use super::*;

    #[tokio::test]
    async fn a_look_writes_nothing_and_needs_only_a_login_that_reads() {
        let server = EtcdServer::start();
        let terminal = terminal_of("", &server);
        terminal
            .assert_only_a_forget_writes(async || revision(&server).await)
            .await;

        enable_auth(&server).await;
        let [key, range_end] = ["pawl/", "pawl0"].map(|key| BASE64_STANDARD.encode(key));
        let permission = json!({"permType": "READ", "key": key, "range_end": range_end});
        for (method, body) in [
            ("auth/role/add", json!({"name": "reader"})),
            (
                "auth/role/grant",
                json!({"name": "reader", "perm": permission}),
            ),
            (
                "auth/user/grant",
                json!({"user": "other", "role": "reader"}),
            ),
        ] {
            call_as_root(&server, method, &body).await;
        }
        terminal_of("other:o@", &server).assert_sees_mark_and_hold();
        terminal_of("root:r@", &server).assert_forgets();
    }
}

#[tokio::test]
async fn a_restore_into_another_cluster_is_a_pending_pause() {
    let server = EtcdServer::start();
    let terminal = terminal_of("", &server);
    terminal.leave_mark_and_hold("2m");

    let base_key = "pawl/base/default/default|";
    let mut base: Value = server.dump().await[base_key]
        .as_str()
        .unwrap()
        .parse()
        .unwrap();
    base["cluster"] = 1.into();
    let [key, value] = [base_key, &base.to_string()].map(|text| BASE64_STANDARD.encode(text));
    server
        .call("kv/put", &json!({"key": key, "value": value}))
        .await;

    let before = revision(&server).await;
    terminal.assert_reports_pause("", true);
    assert_eq!(revision(&server).await, before);

    let sidecar = terminal.start_sidecar("2m");
    for options in [at(&sidecar).as_str(), ""] {
        let pause = terminal.assert_reports_pause(options, false);
        assert!((61..=122).contains(&pause.as_secs()), "{pause:?}");
    }
}

/// A sidecar writes a placeholder for a heartbeat that is missing.
#[tokio::test]
async fn a_look_at_a_hold_without_its_heartbeat_writes_nothing() {
    let server = EtcdServer::start();
    let terminal = terminal_of("", &server);
    let sidecar = terminal.start_sidecar("6s");
    sidecar.acquire("-/held", r#"{"owner":"ann"}"#);
    pawl_fixtures::wait::wait_for("the hold to refer to a heartbeat")
        .until(async || {
            server.dump().await["pawl/lock/default/default|held"]
                .to_string()
                .contains("heartbeat")
        })
        .await;
    sidecar.kill();

    let [key, range_end] =
        ["pawl/heartbeat/", "pawl/heartbeat0"].map(|key| BASE64_STANDARD.encode(key));
    server
        .call(
            "kv/deleterange",
            &json!({"key": key, "range_end": range_end}),
        )
        .await;

    let before = revision(&server).await;
    terminal.pawl("who held").assert_exit_with(0, "ann");
    assert_eq!(revision(&server).await, before);
}
