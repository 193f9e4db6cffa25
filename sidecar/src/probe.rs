//! `pawl-sidecar --probe`: reports whether the sidecar in this container is ready.
//!
//! The kubelet runs this as an exec probe. Its request stays on the loopback interface, so unlike
//! the kubelet's own HTTP probes it cannot be blocked by a service mesh, a network policy or a
//! mismatch of address families.
//!
//! Each run has to start a process, so the probe waits for the sidecar instead of failing
//! immediately. A pod then needs only one or two runs, and proceeds as soon as the sidecar is
//! ready.

use std::{
    io::{self, Read as _, Write as _},
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream},
    process::ExitCode,
    thread::sleep,
    time::Duration,
};

use pawl_crds::names::env;
use pawl_kit::{
    clock::Clock,
    config::{EX_USAGE, parse_address},
};

use crate::cli::{PROGRAM, default_admin_address};

/// The flag that selects the probe. It must be the first argument.
pub const FLAG: &str = "--probe";
/// How long to wait for the sidecar. It is less than the probe's `timeoutSeconds`, so that the
/// kubelet can show the reason for a failure.
const READY_TIMEOUT: Duration = Duration::from_secs(8);
/// The delay between two requests.
const RETRY_DELAY: Duration = Duration::from_millis(20);
/// The timeout for connecting, and for each read and write.
const IO_TIMEOUT: Duration = Duration::from_secs(1);
/// The maximum number of response bytes to read. The status line is at the start, so this is
/// enough.
const MAX_RESPONSE_BYTES: u64 = 4 * 1024;

/// Probes the sidecar that listens at `PAWL_ADMIN`. The exit code is 0 if it is ready, 1 if it does
/// not become ready within 8 s, and 64 if the address is invalid.
pub fn main() -> ExitCode {
    let admin = match std::env::var(env::ADMIN) {
        Ok(text) if !text.is_empty() => parse_address(&text),
        _ => Ok(default_admin_address()),
    };
    let admin = match admin {
        Ok(admin) => admin,
        Err(error) => {
            eprintln!("{PROGRAM}: --admin ({}): {error}", env::ADMIN);
            return ExitCode::from(EX_USAGE);
        }
    };

    match wait_until_ready(admin, READY_TIMEOUT) {
        Ok(()) => ExitCode::SUCCESS,
        Err(reason) => {
            eprintln!("{PROGRAM}: not ready: {reason}");
            ExitCode::FAILURE
        }
    }
}

/// Polls until the sidecar is ready. On timeout, returns the reason for the last failure.
fn wait_until_ready(admin: SocketAddr, timeout: Duration) -> Result<(), String> {
    let clock = Clock::system();
    let start = clock.now();

    loop {
        let Err(reason) = check_ready(admin) else {
            return Ok(());
        };
        if clock.now().saturating_since(start) >= timeout {
            return Err(reason);
        }
        sleep(RETRY_DELAY);
    }
}

/// Requests `/readyz` from the first local address that responds. The error is the response on a
/// single line, or the last I/O error.
fn check_ready(admin: SocketAddr) -> Result<(), String> {
    let mut reason = String::new();
    for ip in local_addresses(admin.ip()) {
        match fetch_readyz(SocketAddr::new(ip, admin.port())) {
            Ok(response) if response.starts_with("HTTP/1.1 200 ") => return Ok(()),
            Ok(response) => return Err(response.split_whitespace().collect::<Vec<_>>().join(" ")),
            Err(error) => reason = format!("{ip}: {error}"),
        }
    }
    Err(reason)
}

/// Returns the addresses at which this container can reach a listener that is bound to `ip`.
fn local_addresses(ip: IpAddr) -> Vec<IpAddr> {
    let v4 = Ipv4Addr::LOCALHOST.into();
    let v6 = Ipv6Addr::LOCALHOST.into();
    match ip {
        IpAddr::V4(ip) if ip.is_unspecified() => vec![v4],
        // If the machine has no IPv6, the sidecar falls back to listening on IPv4 only.
        IpAddr::V6(ip) if ip.is_unspecified() => vec![v4, v6],
        ip => vec![ip],
    }
}

fn fetch_readyz(address: SocketAddr) -> io::Result<String> {
    let mut stream = TcpStream::connect_timeout(&address, IO_TIMEOUT)?;
    stream.set_read_timeout(Some(IO_TIMEOUT))?;
    stream.set_write_timeout(Some(IO_TIMEOUT))?;

    let request = format!("GET /readyz HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes())?;

    let mut response = Vec::new();
    stream.take(MAX_RESPONSE_BYTES).read_to_end(&mut response)?;
    Ok(String::from_utf8_lossy(&response).into_owned())
}
