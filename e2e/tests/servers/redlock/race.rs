//! Runs the race of the demo on this backend.

use pawl_e2e::server::redis::{RedisOptions, RedisServer};

use crate::scenarios::race::{assert_a_pause_loses_nothing, assert_race_passes};

#[test]
fn it_passes_on_five_nodes() {
    let nodes: Vec<_> = (0..5).map(|_| RedisServer::start_new()).collect();
    let urls: Vec<String> = nodes.iter().map(RedisServer::url).collect();
    assert_race_passes(&format!("redlock:{}", urls.join(",")), "redlock");
}

#[test]
fn a_paused_backend_loses_nothing() {
    let nodes = [(); 3].map(|()| RedisServer::start(RedisOptions::default()));
    let urls = nodes.each_ref().map(RedisServer::url);
    assert_a_pause_loses_nothing(
        &format!("redlock:{}", urls.join(",")),
        || nodes.iter().for_each(RedisServer::pause),
        || nodes.iter().for_each(RedisServer::resume),
    );
}
