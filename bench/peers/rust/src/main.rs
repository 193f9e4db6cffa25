//! Times the operations of Pawl's Rust client. It has the commands `open`, `cycles`, `connect` and
//! `time` of the Go program next to it, and is a program of its own so that it can be optimized.
//! Cycles always have fresh keys.

use std::{collections::HashMap, convert::Infallible, error::Error, io::stdin, time::Duration};

use pawl_client::{Client, OnceOutcome};
use tokio::time::Instant;

use crate::cycles::Locker;

mod bare;
mod cycles;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let mut client = None;
    let mut lockers = HashMap::new();

    for line in stdin().lines() {
        let line = line?;
        match *line.split_whitespace().collect::<Vec<_>>() {
            ["open", name, kind, address] => {
                lockers.insert(name.to_owned(), Locker::open(kind, address).await?);
                println!("done");
            }
            ["cycles", name, count, think_us, hold_us] => {
                let locker = lockers.get_mut(name).ok_or("`open` must come first")?;
                let think = Duration::from_micros(think_us.parse()?);
                let hold = Duration::from_micros(hold_us.parse()?);

                let [acquire, release, total] = locker.cycles(count.parse()?, think, hold).await?;
                println!("done {acquire} {release} {total}");
            }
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
