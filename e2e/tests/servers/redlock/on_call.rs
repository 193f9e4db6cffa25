//! What `pawl` shows and changes with `--backend`.

use pawl_e2e::server::redis::{RedisOptions, RedisServer};

use crate::{
    redis::on_call::{count_writes, create_reader},
    scenarios::on_call::Terminal,
};

#[tokio::test]
async fn a_look_writes_nothing_and_needs_only_a_login_that_reads() {
    let nodes = [(); 3].map(|()| RedisServer::start(RedisOptions::default()));
    let terminal_with = |login: &str| {
        let urls = nodes
            .each_ref()
            .map(|node| format!("redis://{login}{}", node.address()));
        Terminal::new(format!("redlock:{}", urls.join(",")))
            .with("PAWL_SET", "backend.redlock.nodeTimeout=2s")
    };

    let terminal = terminal_with("");
    terminal
        .assert_only_a_forget_writes(async || nodes.each_ref().map(count_writes))
        .await;

    nodes.iter().for_each(create_reader);
    terminal_with("oncall:secret@").assert_sees_mark_and_hold();
    terminal.assert_forgets();
}
