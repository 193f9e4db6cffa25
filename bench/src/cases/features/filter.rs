//! The four dimensions of the case, and the options that select a part of it.

use std::fmt::{self, Display};

use clap::{Args, ValueEnum};
use serde::{Deserialize, Serialize};

use crate::bench::RunSettings;

/// The server of the locks.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, ValueEnum, Serialize, Deserialize)]
pub enum Server {
    /// Redis.
    Redis,
    /// Postgres, in `Advisory` mode.
    Postgres,
}

/// How many other keys the sidecar holds meanwhile.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, ValueEnum, Serialize, Deserialize)]
pub enum HeldKeys {
    /// 17 keys.
    Few,
    /// 10,000 keys.
    Many,
}

/// What the application calls.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, ValueEnum, Serialize, Deserialize)]
pub enum Interface {
    /// A minimal HTTP client.
    Http,
    /// The `pawl` command, including the start of its processes.
    Pawl,
    /// The Go client.
    Go,
    /// The Java client.
    Java,
    /// The TypeScript client.
    Node,
    /// The blocking Python client.
    Python,
    /// Python's asyncio client.
    Asyncio,
    /// The Rust client.
    Rust,
}

/// One call, with the release of whatever it acquires.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, ValueEnum, Serialize, Deserialize)]
pub enum Feature {
    /// A lock of a fresh key.
    Lock,
    /// A try of a key that another sidecar holds.
    RefusedTry,
    /// A shared lock of a key that has other readers.
    Shared,
    /// A lock of several fresh keys.
    SeveralKeys,
    /// A job that runs, and is marked.
    OnceRun,
    /// A job that is already done.
    OnceSkip,
    /// A permit of a semaphore that is nearly full.
    Permit,
    /// One term of a leader.
    Lead,
    /// The question who holds another sidecar's key.
    Inspect,
    /// The list of the sidecar's leases.
    List,
    /// The list of the keys that any sidecar holds.
    ListAll,
    /// The list of finished jobs, of which there are as many as held keys.
    ListDone,
    /// The question whether locks can be granted.
    Status,
    /// A break of one of the sidecar's leases.
    Break,
}

/// Selects a part of the `features` case. Each option takes a comma-separated list.
#[derive(Clone, Debug, Default, Args)]
#[command(next_help_heading = "A part of the features case")]
pub struct FeatureFilter {
    /// Only on these servers.
    #[arg(long, value_delimiter = ',')]
    server: Vec<Server>,
    /// Only with this many held keys.
    #[arg(long, value_delimiter = ',')]
    held: Vec<HeldKeys>,
    /// Only through these interfaces.
    #[arg(long, value_delimiter = ',')]
    interface: Vec<Interface>,
    /// Only these features.
    #[arg(long, value_delimiter = ',')]
    feature: Vec<Feature>,
}

impl FeatureFilter {
    pub(super) fn servers(&self) -> Vec<Server> {
        select(&self.server)
    }

    pub(super) fn held_keys(&self) -> Vec<HeldKeys> {
        select(&self.held)
    }

    pub(super) fn interfaces(&self) -> Vec<Interface> {
        select(&self.interface)
    }

    /// Returns the selected features that `interface` has.
    pub(super) fn features(&self, interface: Interface) -> Vec<Feature> {
        let mut features = select(&self.feature);
        features.retain(|feature| match feature {
            Feature::SeveralKeys => interface != Interface::Pawl,
            Feature::List => matches!(interface, Interface::Http | Interface::Pawl),
            Feature::ListAll | Feature::ListDone | Feature::Status | Feature::Break => {
                interface == Interface::Pawl
            }
            _ => true,
        });
        features
    }
}

/// Returns the named values in the order of their declaration, or all if none is named.
fn select<T: ValueEnum + PartialEq>(named: &[T]) -> Vec<T> {
    let mut values = T::value_variants().to_vec();
    values.retain(|value| named.is_empty() || named.contains(value));
    values
}

impl HeldKeys {
    pub(super) const fn count(self, settings: RunSettings) -> u32 {
        match self {
            Self::Few => 17,
            Self::Many => settings.held_locks,
        }
    }
}

/// Displays the values of each type as they are written on the command line.
macro_rules! display_as_argument {
    ($($dimension:ty),*) => {$(
        impl Display for $dimension {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(self.to_possible_value().ok_or(fmt::Error)?.get_name())
            }
        }
    )*};
}

display_as_argument!(Server, HeldKeys, Interface, Feature);
