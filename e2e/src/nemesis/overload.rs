//! Floods a sidecar with new work while its servers are slow, which must cost none of its leases.

use std::{env::current_exe, fs::File, io, net::SocketAddr, time::Duration};

use futures::future::join_all;
use hyper::{Method, StatusCode};
use tokio::time::{sleep, timeout};

use super::operation::PLAIN_POLICY;
use crate::http::{GrantedLease, HttpConnection, HttpError};

/// The rate at which each server takes the flooded sidecar's requests. That is about a hundred
/// requests a second: enough for the renewals, and a fraction of the flood.
pub(super) const SLOW_SERVER_BYTES_PER_SECOND: u32 = 40_000;
/// The number of callers. A slow server needs longer for their requests than a call may take.
const CALLERS: u32 = 200;
/// The pause of a caller between two requests, which leaves the machine some time for the rest.
const PAUSE: Duration = Duration::from_millis(500);

/// Sends inspections, lists, acquires and runs of fresh keys to a sidecar for `duration`.
pub(super) async fn flood(address: SocketAddr, duration: Duration) {
    let callers = (0..CALLERS).map(async |caller| {
        loop {
            // Refusals are expected.
            drop(send_request(address, caller).await);
            sleep(PAUSE).await;
        }
    });
    drop(timeout(duration, join_all(callers)).await);
}

/// Keeps the other rounds of this test program from flooding until the file is dropped.
///
/// A flood costs a debug sidecar on etcd half a core, and with a fifth of one it loses leases of
/// 2 s. Rounds that start together would flood together, and leave each other less than that.
pub(super) fn wait_for_turn() -> io::Result<File> {
    let program = File::open(current_exe()?)?;
    program.lock()?;
    Ok(program)
}

async fn send_request(address: SocketAddr, caller: u32) -> Result<(), HttpError> {
    let key = format!("{PLAIN_POLICY}/flood/{}", rand::random::<u64>());
    let (method, path, body) = match caller % 20 {
        0 => (Method::GET, "/v1/locks".to_owned(), ""),
        1..5 => (Method::POST, format!("/v1/once/{key}"), r#"{"keep":"1s"}"#),
        5..10 => (Method::POST, format!("/v1/locks/{key}"), ""),
        _ => (Method::GET, format!("/v1/locks/{key}"), ""),
    };

    let mut connection = HttpConnection::open(address).await?;
    let (status, response) = connection.send(method, &path, body).await?;
    if let Some(lease) = GrantedLease::parse(&response).filter(|_| status == StatusCode::OK) {
        let query = if body.is_empty() { "" } else { "?done=true" };
        let path = format!("/v1/leases/{}{query}", lease.id);
        connection.send(Method::DELETE, &path, "").await?;
    }
    Ok(())
}
