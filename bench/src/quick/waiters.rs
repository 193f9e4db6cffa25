//! Measures the memory used by 10,000 callers that wait for one key, each on its own connection.

use std::time::Duration;

use hyper::{Method, body::Bytes};
use pawl_e2e::{http::HttpConnection, sidecar::SidecarProcess};
use serde_json::json;
use tokio::{io::AsyncWriteExt, net::TcpStream};

use crate::{Error, bench::to_f64};

const WAITERS: u32 = 10_000;

/// Returns the sidecar's resident memory per waiter, in KB.
pub(super) async fn kilobytes_per_waiter() -> Result<f64, Error> {
    // The sidecar reserves some file descriptors for purposes other than callers.
    raise_file_limit(2 * WAITERS)?;

    let spec = json!({
        "purpose": "Efficiency",
        "backend": { "memory": {} },
        "acquire": { "maxWait": "10m" },
        "keys": { "maxWaiters": WAITERS },
    });
    let sidecar = SidecarProcess::start(&spec).await;

    let path = SidecarProcess::lock_path("parked");
    let mut holder = HttpConnection::open(sidecar.api).await?;
    holder.acquire(&path, Bytes::new()).await?;

    let before = sidecar.resident_bytes();
    let _parked = start_waiters(&sidecar, &mut holder, WAITERS).await?;
    Ok(to_f64(sidecar.resident_bytes() - before) / f64::from(WAITERS) / 1e3)
}

/// Starts `count` callers that wait for the held key.
async fn start_waiters(
    sidecar: &SidecarProcess,
    holder: &mut HttpConnection,
    count: u32,
) -> Result<Vec<TcpStream>, Error> {
    let path = SidecarProcess::lock_path("parked");
    let host = sidecar.api;
    let request = format!(
        "POST {path} HTTP/1.1\r\nhost: {host}\r\ncontent-type: application/json\r\ncontent-length: 14\r\n\r\n{{\"wait\":\"10m\"}}"
    );

    let mut parked = Vec::new();
    for _ in 0..count {
        let mut stream = TcpStream::connect(sidecar.api).await?;
        stream.write_all(request.as_bytes()).await?;
        parked.push(stream);
    }

    wait_for_waiters(holder, count).await?;
    Ok(parked)
}

/// Waits until the key has `count` waiters.
async fn wait_for_waiters(connection: &mut HttpConnection, count: u32) -> Result<(), Error> {
    let path = SidecarProcess::lock_path("parked");
    for _ in 0..600 {
        let (_, body) = connection.send(Method::GET, &path, Bytes::new()).await?;
        let view: serde_json::Value = serde_json::from_slice(&body)?;
        if view["waiters"].as_u64() == Some(count.into()) {
            return Ok(());
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    Err(format!("the key does not have {count} waiters after a minute").into())
}

/// Raises the limit on open files, which the sidecars inherit.
///
/// # Errors
/// Fails if the hard limit is lower than `files`.
fn raise_file_limit(files: u32) -> Result<(), Error> {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

    let limit = getrlimit(Resource::Nofile);
    let wanted = Some(u64::from(files));
    if limit.maximum.is_some() && limit.maximum < wanted {
        return Err(format!("{files} open files are needed: raise `ulimit -Hn`").into());
    }

    Ok(setrlimit(
        Resource::Nofile,
        Rlimit {
            current: wanted,
            maximum: limit.maximum,
        },
    )?)
}
