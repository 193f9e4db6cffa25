//! Floods a sidecar with new work, which must cost none of its leases.

use std::{env::current_exe, fs::File, io, net::SocketAddr, time::Duration};

use futures::future::join_all;
use hyper::{Method, StatusCode};
use tokio::time::{sleep, timeout};

use super::operation::PLAIN_POLICY;
use crate::http::{GrantedLease, HttpConnection, HttpError};

/// The number of callers. It exceeds every backend's limit of calls in flight.
const CALLERS: u32 = 200;
/// The pause of a caller between two requests, which leaves the machine some time for the rest.
const PAUSE: Duration = Duration::from_millis(500);

/// Sends inspections, lists and runs of fresh keys to a sidecar for `duration`.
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
        _ => (Method::GET, format!("/v1/locks/{key}"), ""),
    };

    let mut connection = HttpConnection::open(address).await?;
    let (status, response) = connection.send(method, &path, body).await?;
    if let Some(lease) = GrantedLease::parse(&response).filter(|_| status == StatusCode::OK) {
        let path = format!("/v1/leases/{}?done=true", lease.id);
        connection.send(Method::DELETE, &path, "").await?;
    }
    Ok(())
}
