//! What `pawl` shows and changes with `--backend`.

use pawl_e2e::server::zookeeper::ZookeeperServer;
use pawl_fixtures::cli::EXIT_UNAVAILABLE;

use super::fixture::TICK;
use crate::scenarios::{
    on_call::{IDLE_REPAIRS, LOOKS, Terminal},
    recordings::RecordedServer as _,
};

#[tokio::test]
async fn a_look_writes_nothing_and_needs_only_the_permission_to_read() {
    let server = ZookeeperServer::start(TICK);
    let terminal = Terminal::new(format!("zookeeper://127.0.0.1:{}", server.port()));
    let empty_count = server.znode_count();
    for command in LOOKS.into_iter().chain(IDLE_REPAIRS) {
        terminal
            .pawl(command)
            .assert_exit_with(EXIT_UNAVAILABLE, "no sidecar has used this policy");
    }
    assert_eq!(server.znode_count(), empty_count);

    terminal.leave_mark_and_hold("5m");
    terminal
        .assert_changes_nothing(async || server.dump().await)
        .await;

    // A sidecar measures the leader's clock with an empty write to this node.
    let clock_version = || {
        let stat = server.run_cli(&["stat", "/pawl/default%2Fdefault/0"]);
        stat.lines()
            .find(|line| line.starts_with("dataVersion"))
            .unwrap()
            .to_owned()
    };
    let before = clock_version();
    terminal.assert_sees_mark_and_hold();
    assert_eq!(clock_version(), before);

    server.run_cli(&["setAcl", "-R", "/pawl", "world:anyone:ra"]);
    terminal.assert_sees_mark_and_hold();
    server.run_cli(&["setAcl", "-R", "/pawl", "world:anyone:cdrwa"]);
    terminal.assert_forgets();
}
