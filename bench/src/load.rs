//! Generates load from many connections that concurrently lock keys from the same set.

use std::{
    cell::Cell,
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use futures::future::try_join_all;
use pawl_e2e::sidecar::Sidecar;
use pawl_kit::clock::Clock;
use rand::{RngExt as _, SeedableRng as _};

use crate::{Error, caller::Caller};

pub(crate) const CONNECTIONS: usize = 64;
const KEYS: usize = 10_000;

/// The length of the key sequence. Each connection starts at a different offset, and wraps around
/// at the end.
const DRAWN: usize = 1 << 16;

/// The order in which keys are locked, which is the same for every client.
pub(crate) struct Keys {
    drawn: Vec<usize>,
    /// A file with one key number per line, for the clients in other languages.
    pub(crate) file: PathBuf,
}

impl Keys {
    /// Draws a uniformly random sequence of keys, and writes it to a file in `dir`.
    pub(crate) fn draw(folder: &Path) -> Result<Self, Error> {
        let mut random = rand::rngs::StdRng::seed_from_u64(18);
        let drawn: Vec<usize> = (0..DRAWN).map(|_| random.random_range(0..KEYS)).collect();

        let file = folder.join("keys");
        let lines: Vec<String> = drawn.iter().map(usize::to_string).collect();
        fs::write(&file, lines.join("\n"))?;
        Ok(Self { drawn, file })
    }
}

/// Connections to one or more sidecars.
pub(crate) struct Fleet {
    connections: Vec<Caller>,
    /// The last fencing token of each key.
    tokens: Vec<Cell<u64>>,
}

impl Fleet {
    /// Opens the connections, distributing them round-robin over `sidecars`.
    pub(crate) async fn open(sidecars: &[Sidecar]) -> Result<Self, Error> {
        let connections = sidecars.iter().cycle().take(CONNECTIONS).map(Caller::of);
        Ok(Self {
            connections: try_join_all(connections).await?,
            tokens: vec![Cell::new(0); KEYS],
        })
    }

    /// Runs one round, and returns the cycles per second. Fails if a key's fencing tokens do not
    /// increase.
    pub(crate) async fn load(&mut self, keys: &Keys, round: Duration) -> Result<f64, Error> {
        let clock = Clock::system();
        let tokens = &self.tokens;
        let end = clock.now().saturating_add(round);
        let prefix = Sidecar::lock("load/");

        let work = self
            .connections
            .iter_mut()
            .enumerate()
            .map(async |(index, caller)| {
                let mut cycles = 0;
                for key in keys
                    .drawn
                    .iter()
                    .cycle()
                    .skip(index * (DRAWN / CONNECTIONS))
                {
                    let lease = caller
                        .acquire(&format!("{prefix}{key}"), r#"{"wait":"30s"}"#)
                        .await?;
                    let before = tokens[*key].replace(lease.token);
                    if lease.token <= before {
                        return Err(
                            format!("the fencing token {} follows {before}", lease.token).into(),
                        );
                    }

                    caller.release(&lease.id).await?;
                    if clock.now() >= end {
                        break;
                    }
                    cycles += 1;
                }
                Ok::<u32, Error>(cycles)
            });

        let cycles: u32 = try_join_all(work).await?.iter().sum();
        Ok(f64::from(cycles) / round.as_secs_f64())
    }
}
