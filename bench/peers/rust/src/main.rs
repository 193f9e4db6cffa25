//! Times the operations of Pawl's Rust client. It has the commands `connect` and `time` of the Go
//! program next to it, and is a program of its own so that it can be optimized.

use std::{convert::Infallible, error::Error, io::stdin};

use pawl_client::{Client, OnceOutcome};
use tokio::time::Instant;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let mut client = None;

    for line in stdin().lines() {
        let line = line?;
        match *line.split(' ').collect::<Vec<_>>() {
            ["connect", "pawl", address] => {
                client = Some(Client::builder().url(format!("http://{address}")).build()?);
                println!("done");
            }
            ["time", ref call @ ..] => {
                let locks = client.as_ref().ok_or("`connect` must come first")?;
                let start = Instant::now();
                let has_succeeded = perform(locks, call).await?;

                let micros = start.elapsed().as_secs_f64() * 1e6;
                println!("done {micros} {}", u8::from(has_succeeded));
            }
            _ => return Err(format!("no such command: {line}").into()),
        }
    }
    Ok(())
}

/// Returns false if the call was refused or skipped.
async fn perform(locks: &Client, call: &[&str]) -> Result<bool, Box<dyn Error>> {
    let work = async |_| Ok::<(), Infallible>(());

    let lease = match *call {
        ["lock", ref keys @ ..] => Some(locks.lock_all(keys.iter().copied()).await?),
        ["try", key] => locks.try_lock(key).await?,
        ["shared", key] => Some(locks.lock(key).shared().await?),
        ["permit", key, count] => Some(locks.lock(key).permits(count.parse()?).await?),
        ["once", key, occurrence] => {
            let outcome = locks.once(key).occurrence(occurrence).run(work).await?;
            return Ok(outcome != OnceOutcome::AlreadyDone);
        }
        ["lead", key] => return Ok(locks.lead(key).run(work).await.map(|()| true)?),
        ["inspect", key] => return Ok(locks.holder(key).await?.is_some()),
        _ => return Err(format!("no such call: {call:?}").into()),
    };

    let Some(lease) = lease else {
        return Ok(false);
    };
    lease.release().await?;
    Ok(true)
}
