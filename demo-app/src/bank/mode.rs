//! The ways in which the bank isolates concurrent deductions.

use serde::{Deserialize, Serialize};

/// How the bank protects a read and the write that depends on it.
#[derive(
    Debug,
    Clone,
    Copy,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    clap::ValueEnum,
    Serialize,
    Deserialize,
)]
#[serde(rename_all = "lowercase")]
pub enum LockMode {
    /// No lock: read, wait, write. Loses money as soon as two deductions overlap.
    None,
    /// Holds a Pawl lock on the account during the read, the wait and the write.
    Sidecar,
    /// Uses the database's own lock: SELECT … FOR UPDATE in Postgres, BEGIN IMMEDIATE in SQLite.
    Row,
    /// No lock: the write checks the version that was read, and the operation is retried if it has
    /// changed.
    Optimistic,
}

impl LockMode {
    /// All modes, in display order.
    pub const ALL: [Self; 4] = [Self::None, Self::Sidecar, Self::Row, Self::Optimistic];

    /// Returns the name that options, metrics and reports use.
    pub const fn name(self) -> &'static str {
        match self {
            Self::None => "none",
            Self::Sidecar => "sidecar",
            Self::Row => "row",
            Self::Optimistic => "optimistic",
        }
    }

    /// Returns the name that the race's output and the live page show.
    pub const fn label(self) -> &'static str {
        match self {
            Self::None => "No lock",
            Self::Sidecar => "Pawl",
            Self::Row => "Row lock",
            Self::Optimistic => "Optimistic",
        }
    }

    /// Returns a label such as "Pawl on Redis", given the backends that the sidecars report.
    pub(super) fn label_on<'a>(self, backends: impl IntoIterator<Item = &'a str>) -> String {
        let usual_spelling = |backend| match backend {
            "redis" => "Redis",
            "redlock" => "Redlock",
            "postgres" => "Postgres",
            "zookeeper" => "ZooKeeper",
            "kubernetes" => "Kubernetes",
            other => other,
        };
        let names: Vec<&str> = backends.into_iter().map(usual_spelling).collect();

        if self == Self::Sidecar && !names.is_empty() {
            format!("{} on {}", self.label(), names.join(" and "))
        } else {
            self.label().to_owned()
        }
    }
}
