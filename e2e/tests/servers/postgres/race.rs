//! Runs the race of the demo on this backend.

use pawl_e2e::server::postgres::{PostgresOptions, PostgresServer};

use crate::scenarios::race::{assert_a_pause_loses_nothing, assert_race_passes};

#[test]
fn it_passes_in_advisory_mode() {
    let server = PostgresServer::start(PostgresOptions::default());
    let url = server.url().replace("//", "//postgres@");
    assert_race_passes(&url, "postgres");
}

#[test]
fn it_passes_in_row_mode() {
    let server = PostgresServer::start(PostgresOptions::default());
    let url = server.url().replace("//", "//postgres@") + "?mode=Row";
    assert_race_passes(&url, "postgres");
}

#[test]
fn a_paused_backend_loses_nothing() {
    let server = PostgresServer::start(PostgresOptions::default());
    let url = server.url().replace("//", "//postgres@");
    assert_a_pause_loses_nothing(&url, || server.pause(), || server.resume());
}
