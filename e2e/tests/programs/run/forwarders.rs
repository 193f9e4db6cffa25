//! Tests of a `pawl run` that reaches its sidecar through a forwarder, here `socat`.

use std::net::TcpStream;

use pawl_fixtures::{
    cli::{CliFixture, EXIT_LOST, IGNORE_TERM_SCRIPT, TestProcess},
    ports::free_port,
    sidecar::TestSidecar,
    wait::wait_until,
};
use rustix::process::{Signal, kill_process_group};

#[derive(Clone, Copy)]
enum Transport {
    Tcp,
    Unix,
}

/// A `socat` and its children, one for each connection. They are killed when this is dropped.
struct Forwarder {
    process: TestProcess,
    url: String,
}

impl Forwarder {
    fn start(fixture: &CliFixture, sidecar: &TestSidecar, from: Transport, to: Transport) -> Self {
        let port = free_port();
        let (listen, url) = match from {
            Transport::Tcp => (
                format!("TCP-LISTEN:{port},bind=127.0.0.1,reuseaddr,fork"),
                format!("http://127.0.0.1:{port}"),
            ),
            Transport::Unix => ("UNIX-LISTEN:relay,fork".into(), "unix:relay".into()),
        };
        let connect = match to {
            Transport::Tcp => format!("TCP:{}", sidecar.address),
            Transport::Unix => "UNIX-CONNECT:api".into(),
        };

        let process = TestProcess::start(fixture.command("socat").args([listen, connect]));
        wait_until("the forwarder listens", || match from {
            Transport::Tcp => TcpStream::connect(("127.0.0.1", port)).is_ok(),
            Transport::Unix => fixture.path("relay").exists(),
        });
        Self { process, url }
    }
}

impl Drop for Forwarder {
    fn drop(&mut self) {
        let _ = kill_process_group(self.process.id(), Signal::KILL);
    }
}

fn assert_command_ends_before_successor(from: Transport, to: Transport) {
    let (fixture, sidecar) = CliFixture::with_sidecar();
    let forwarder = Forwarder::start(&fixture, &sidecar, from, to);
    let args = format!("--sidecar {} --ttl 4s k", forwarder.url);
    let (mut wrapper, _) = fixture.start_holder(&args, IGNORE_TERM_SCRIPT);
    let mut successor = fixture.run("k", "flock -n running true");
    successor.wait_for_output("waiting");

    drop(forwarder);

    successor.assert_exit(0);
    wrapper.assert_exit_with(EXIT_LOST, "closed the connection");
}

#[test]
fn the_key_outlasts_the_command_if_a_forwarder_of_a_port_dies() {
    assert_command_ends_before_successor(Transport::Tcp, Transport::Tcp);
}

#[test]
fn the_key_outlasts_the_command_if_a_forwarder_of_a_unix_socket_dies() {
    assert_command_ends_before_successor(Transport::Unix, Transport::Unix);
}

#[test]
fn the_key_outlasts_the_command_if_a_forwarder_from_a_port_to_a_unix_socket_dies() {
    assert_command_ends_before_successor(Transport::Tcp, Transport::Unix);
}

/// The ttl is beyond the test's timeout. `cli/tests/it/loss.rs` covers the Unix socket.
#[test]
fn a_killed_run_frees_its_key_at_once_without_a_forwarder() {
    let (fixture, sidecar) = CliFixture::with_sidecar();
    let (wrapper, _) = fixture.start_holder(&format!("--sidecar {} --ttl 1m k", sidecar.url()), "");

    wrapper.signal(Signal::KILL);

    fixture.run("k", "true").assert_exit(0);
}
