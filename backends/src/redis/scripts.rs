//! The Lua scripts, each concatenated from shared parts. `scripts/prelude.lua` describes what they
//! store.
//!
//! A server that is out of memory refuses the scripts that store something new (`acquire` and
//! `probe`). The scripts that act on an existing hold or attempt, such as `release`, `renew` and
//! `abandon`, have the `allow-oom` flag and still run, so a full server does not cause the loss of
//! a held lock. A release that includes the next attempt needs no more memory than it frees.
//!
//! The scripts with `scripts/pause.lua` have the `allow-cross-slot-keys` flag, to read the recovery
//! record of a Cluster's node. They write only in the hash slot of their lock. The check of that
//! record has the flag to test such a read.

use std::sync::{LazyLock, OnceLock};

/// A Lua script and its SHA-1 hash.
pub struct Script {
    source: &'static str,
    hash: String,
    without_writes: OnceLock<Box<Self>>,
}

impl Script {
    /// Creates a script from its source code, and computes its hash.
    pub fn new(source: &'static str) -> Self {
        Self {
            source,
            hash: redis::Script::new(source).get_hash().to_owned(),
            without_writes: OnceLock::new(),
        }
    }

    /// Returns this script with the `no-writes` flag, under which the server refuses any write.
    pub(super) fn without_writes(&'static self) -> &'static Self {
        self.without_writes.get_or_init(|| {
            let (shebang, body) = self.source.split_once('\n').unwrap_or_default();
            let flags = if shebang.contains("allow-cross-slot-keys") {
                "no-writes,allow-cross-slot-keys"
            } else {
                "no-writes"
            };
            Box::new(Self::new(format!("#!lua flags={flags}\n{body}").leak()))
        })
    }

    /// Returns the source code, for `EVAL`.
    pub const fn source(&self) -> &'static str {
        self.source
    }

    /// Returns the hash, for `EVALSHA`, as 40 hexadecimal digits.
    pub fn hash(&self) -> &str {
        &self.hash
    }
}

macro_rules! script {
    ($($part:expr),+) => {
        LazyLock::new(|| Script::new(concat!($($part),+)))
    };
}

/// Tries to acquire a hold, and queues the attempt if it is refused and wants to wait.
pub static ACQUIRE: LazyLock<Script> = script!(
    "#!lua flags=allow-cross-slot-keys\n",
    include_str!("scripts/prelude.lua"),
    include_str!("scripts/clock.lua"),
    include_str!("scripts/pause.lua"),
    include_str!("scripts/acquire_free.lua"),
    include_str!("scripts/common.lua"),
    include_str!("scripts/hints.lua"),
    include_str!("scripts/queue.lua"),
    include_str!("scripts/acquire.lua")
);

/// Releases a hold, and optionally tries the next attempt in the same step.
pub static RELEASE: LazyLock<Script> = script!(
    "#!lua flags=allow-oom,allow-cross-slot-keys\n",
    include_str!("scripts/prelude.lua"),
    include_str!("scripts/release_free.lua"),
    include_str!("scripts/clock.lua"),
    include_str!("scripts/pause.lua"),
    include_str!("scripts/common.lua"),
    include_str!("scripts/hints.lua"),
    include_str!("scripts/queue.lua"),
    include_str!("scripts/release.lua")
);

/// Extends one or more holds.
pub static RENEW: LazyLock<Script> = script!(
    "#!lua flags=allow-oom\n",
    include_str!("scripts/prelude.lua"),
    include_str!("scripts/clock.lua"),
    include_str!("scripts/common.lua"),
    include_str!("scripts/break_note.lua"),
    include_str!("scripts/renew.lua")
);

/// Removes an attempt's hold or queue entry, and leaves a tombstone.
pub static ABANDON: LazyLock<Script> = script!(
    "#!lua flags=allow-oom,allow-cross-slot-keys\n",
    include_str!("scripts/prelude.lua"),
    include_str!("scripts/clock.lua"),
    include_str!("scripts/pause.lua"),
    include_str!("scripts/common.lua"),
    include_str!("scripts/hints.lua"),
    include_str!("scripts/queue.lua"),
    include_str!("scripts/abandon.lua")
);

/// Undoes a Redlock node's grant that did not reach a majority.
pub static UNDO_GRANT: LazyLock<Script> = script!(
    "#!lua flags=allow-oom\n",
    include_str!("scripts/prelude.lua"),
    include_str!("scripts/clock.lua"),
    include_str!("scripts/common.lua"),
    include_str!("scripts/undo_grant.lua")
);

/// Assigns a larger token to a hold, so that Redlock nodes can agree on one.
pub static RAISE_TOKEN: LazyLock<Script> = script!(
    "#!lua flags=allow-oom\n",
    include_str!("scripts/prelude.lua"),
    include_str!("scripts/clock.lua"),
    include_str!("scripts/common.lua"),
    include_str!("scripts/raise_token.lua")
);

/// Copies a confirmed hold to a Redlock node that lacks it.
pub static REPAIR: LazyLock<Script> = script!(
    "#!lua flags=allow-oom\n",
    include_str!("scripts/prelude.lua"),
    include_str!("scripts/clock.lua"),
    include_str!("scripts/common.lua"),
    include_str!("scripts/repair.lua")
);

/// Releases a hold, but keeps its key closed for the remaining `minHold`.
pub static RELEASE_WITH_MIN_HOLD: LazyLock<Script> = script!(
    "#!lua flags=allow-oom\n",
    include_str!("scripts/prelude.lua"),
    include_str!("scripts/clock.lua"),
    include_str!("scripts/common.lua"),
    include_str!("scripts/release_with_min_hold.lua")
);

/// Reads a key's mark.
///
/// It writes nothing, but lacks the `no-writes` flag, which would let it run on a replica. A stale
/// mark could make a run start again, or be skipped.
pub static READ_MARK: LazyLock<Script> = script!(
    "#!lua flags=allow-oom\n",
    include_str!("scripts/prelude.lua"),
    include_str!("scripts/clock.lua"),
    include_str!("scripts/read_mark.lua")
);

/// Adds an occurrence to a key's mark, or forgets one or all of its occurrences.
pub static CHANGE_MARK: LazyLock<Script> = script!(
    "#!lua flags=allow-oom\n",
    include_str!("scripts/prelude.lua"),
    include_str!("scripts/clock.lua"),
    include_str!("scripts/common.lua"),
    include_str!("scripts/mark.lua"),
    include_str!("scripts/change_mark.lua")
);

/// Lists a key's holders and counts its waiters.
pub static INSPECT: LazyLock<Script> = script!(
    "#!lua flags=no-writes,allow-cross-slot-keys\n",
    include_str!("scripts/prelude.lua"),
    include_str!("scripts/clock.lua"),
    include_str!("scripts/pause.lua"),
    include_str!("scripts/common.lua"),
    include_str!("scripts/key_state.lua"),
    include_str!("scripts/inspect.lua")
);

/// Like [`INSPECT`], for the keys of a list.
pub static INSPECT_BATCH: LazyLock<Script> = script!(
    "#!lua flags=no-writes,allow-cross-slot-keys\n",
    include_str!("scripts/prelude.lua"),
    include_str!("scripts/clock.lua"),
    include_str!("scripts/common.lua"),
    include_str!("scripts/key_state.lua"),
    include_str!("scripts/inspect_batch.lua")
);

/// Reads the marks of the keys of a list.
pub static READ_MARK_BATCH: LazyLock<Script> = script!(
    "#!lua flags=no-writes,allow-cross-slot-keys\n",
    include_str!("scripts/prelude.lua"),
    include_str!("scripts/clock.lua"),
    include_str!("scripts/common.lua"),
    include_str!("scripts/mark.lua"),
    include_str!("scripts/mark_state.lua"),
    include_str!("scripts/inspect_batch.lua")
);

/// Takes one step of a scan for keys that may be held, or that have a mark.
pub static SCAN: LazyLock<Script> = script!(
    "#!lua flags=no-writes,allow-cross-slot-keys\n",
    include_str!("scripts/prelude.lua"),
    include_str!("scripts/clock.lua"),
    include_str!("scripts/scan.lua")
);

/// Lists a key's holds with their break notes. Like [`READ_MARK`], it must not run on a replica.
pub static READ_BREAKS: LazyLock<Script> = script!(
    "#!lua flags=allow-oom\n",
    include_str!("scripts/prelude.lua"),
    include_str!("scripts/clock.lua"),
    include_str!("scripts/common.lua"),
    include_str!("scripts/read_breaks.lua")
);

/// Replaces the break note of a hold.
pub static WRITE_BREAK: LazyLock<Script> = script!(
    "#!lua flags=allow-oom\n",
    include_str!("scripts/prelude.lua"),
    include_str!("scripts/clock.lua"),
    include_str!("scripts/common.lua"),
    include_str!("scripts/hints.lua"),
    include_str!("scripts/break_note.lua"),
    include_str!("scripts/write_break.lua")
);

/// Starts, extends or ends the recovery pause.
pub static CHECK_RECOVERY: LazyLock<Script> = script!(
    "#!lua flags=allow-oom,allow-cross-slot-keys\n",
    include_str!("scripts/prelude.lua"),
    include_str!("scripts/clock.lua"),
    include_str!("scripts/check_recovery.lua")
);

/// Runs every command that the other scripts use, to detect missing permissions.
pub static PROBE: LazyLock<Script> = script!(
    "#!lua\n",
    include_str!("scripts/prelude.lua"),
    include_str!("scripts/clock.lua"),
    include_str!("scripts/probe.lua")
);
