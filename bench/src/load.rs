//! Generates load from many connections that concurrently lock keys from the same set.

use std::{
    cell::Cell,
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use futures::future::try_join_all;
use pawl_e2e::sidecar::SidecarProcess;
use pawl_kit::clock::Clock;
use rand::{RngExt as _, SeedableRng as _};

use crate::{Error, api_client::ApiClient};

pub(crate) const CONNECTIONS: usize = 64;
const KEY_COUNT: usize = 10_000;

/// The length of the key sequence. Each connection starts at a different offset, and wraps around
/// at the end.
const SEQUENCE_LENGTH: usize = 1 << 16;

/// The order in which keys are locked, which is the same for every client.
pub(crate) struct KeySequence {
    sequence: Vec<usize>,
    /// A file with one key number per line, for the clients in other languages.
    pub(crate) file: PathBuf,
}

impl KeySequence {
    /// Draws a uniformly random sequence of keys, and writes it to a file in `dir`.
    pub(crate) fn generate(dir: &Path) -> Result<Self, Error> {
        let mut random = rand::rngs::StdRng::seed_from_u64(18);
        let sequence: Vec<usize> = (0..SEQUENCE_LENGTH)
            .map(|_| random.random_range(0..KEY_COUNT))
            .collect();

        let file = dir.join("keys");
        let lines: Vec<String> = sequence.iter().map(usize::to_string).collect();
        fs::write(&file, lines.join("\n"))?;
        Ok(Self { sequence, file })
    }
}

/// Connections to one or more sidecars.
pub(crate) struct ClientFleet {
    connections: Vec<ApiClient>,
    /// The last fencing token of each key.
    tokens: Vec<Cell<u64>>,
}

impl ClientFleet {
    /// Opens the connections, distributing them round-robin over `sidecars`.
    pub(crate) async fn open(sidecars: &[SidecarProcess]) -> Result<Self, Error> {
        let connections = sidecars
            .iter()
            .cycle()
            .take(CONNECTIONS)
            .map(ApiClient::connect_to);
        Ok(Self {
            connections: try_join_all(connections).await?,
            tokens: vec![Cell::new(0); KEY_COUNT],
        })
    }

    /// Runs one round, and returns the cycles per second. Fails if a key's fencing tokens do not
    /// increase.
    pub(crate) async fn run_load(
        &mut self,
        keys: &KeySequence,
        round: Duration,
    ) -> Result<f64, Error> {
        let clock = Clock::system();
        let tokens = &self.tokens;
        let end = clock.now().saturating_add(round);
        let prefix = SidecarProcess::lock_path("load/");

        let work = self
            .connections
            .iter_mut()
            .enumerate()
            .map(async |(index, client)| {
                let mut cycles = 0;
                for key in keys
                    .sequence
                    .iter()
                    .cycle()
                    .skip(index * (SEQUENCE_LENGTH / CONNECTIONS))
                {
                    let lease = client
                        .acquire(&format!("{prefix}{key}"), r#"{"wait":"30s"}"#)
                        .await?;
                    let previous = tokens[*key].replace(lease.token);
                    if lease.token <= previous {
                        return Err(format!(
                            "the fencing token {} follows {previous}",
                            lease.token
                        )
                        .into());
                    }

                    client.release(&lease.id).await?;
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
