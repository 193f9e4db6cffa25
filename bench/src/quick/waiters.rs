//! Measures the memory used by 10,000 callers that wait for one key, each on its own connection.

use std::time::Duration;

use hyper::{Method, body::Bytes};
use pawl_e2e::{http::Connection, sidecar::Sidecar};
use serde_json::json;
use tokio::{io::AsyncWriteExt, net::TcpStream};

use crate::{Error, bench::float};

const WAITERS: u32 = 10_000;

/// Returns the sidecar's resident memory per waiter, in KB.
pub(super) async fn kilobytes() -> Result<f64, Error> {
    // The sidecar reserves some file descriptors for purposes other than callers.
    raise_file_limit(2 * WAITERS)?;

    let spec = json!({
        "purpose": "Efficiency",
        "backend": { "memory": {} },
        "acquire": { "maxWait": "10m" },
        "keys": { "maxWaiters": WAITERS },
    });
    let sidecar = Sidecar::start(&spec).await;

    let path = Sidecar::lock("parked");
    let mut holder = Connection::open(sidecar.api).await?;
    holder.acquire(&path, Bytes::new()).await?;

    let before = sidecar.resident();
    let _parked = park(&sidecar, &mut holder, WAITERS).await?;
    Ok(float(sidecar.resident() - before) / f64::from(WAITERS) / 1e3)
}

/// Starts `count` callers that wait for the held key.
async fn park(
    sidecar: &Sidecar,
    holder: &mut Connection,
    count: u32,
) -> Result<Vec<TcpStream>, Error> {
    let path = Sidecar::lock("parked");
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

    until_waiting(holder, count).await?;
    Ok(parked)
}

/// Waits until the key has `count` waiters.
async fn until_waiting(connection: &mut Connection, count: u32) -> Result<(), Error> {
    let path = Sidecar::lock("parked");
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
