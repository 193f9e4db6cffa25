//! The Lua scripts. Each is sent by its hash, or as text to a server that does not know the hash. `scripts/prelude.lua` describes
//! what they store.
//!
//! A server that is out of memory refuses scripts that store something new (`acquire`, `fence`, `probe`). Scripts that release or
//! extend (`release`, `renew`, `abandon`) run all the same because of `allow-oom`, so a full server costs no lock that is held. A
//! release with a next attempt needs no more memory than it frees.

use std::sync::LazyLock;

/// A Lua script and its SHA-1.
pub struct Script {
    text: &'static str,
    hash: String,
}

impl Script {
    /// Computes the script's hash.
    pub fn new(text: &'static str) -> Self {
        Self {
            text,
            hash: redis::Script::new(text).get_hash().to_owned(),
        }
    }

    /// The text, for `EVAL`.
    pub const fn text(&self) -> &'static str {
        self.text
    }

    /// The hash, for `EVALSHA`: 40 hexadecimal digits.
    pub fn hash(&self) -> &str {
        &self.hash
    }
}

macro_rules! script {
    ($($part:expr),+) => {
        LazyLock::new(|| Script::new(concat!($($part),+)))
    };
}

/// Makes an attempt.
pub static ACQUIRE: LazyLock<Script> = script!(
    "#!lua\n",
    include_str!("scripts/prelude.lua"),
    include_str!("scripts/acquire_free.lua"),
    include_str!("scripts/common.lua"),
    include_str!("scripts/queue.lua"),
    include_str!("scripts/acquire.lua")
);
/// Ends a hold, and makes the next attempt.
pub static RELEASE: LazyLock<Script> = script!(
    "#!lua flags=allow-oom\n",
    include_str!("scripts/release_free.lua"),
    include_str!("scripts/prelude.lua"),
    include_str!("scripts/common.lua"),
    include_str!("scripts/queue.lua"),
    include_str!("scripts/release.lua")
);
/// Extends holds.
pub static RENEW: LazyLock<Script> = script!(
    "#!lua flags=allow-oom\n",
    include_str!("scripts/prelude.lua"),
    include_str!("scripts/renew_free.lua"),
    include_str!("scripts/common.lua"),
    include_str!("scripts/renew.lua")
);
/// Removes what an attempt left.
pub static ABANDON: LazyLock<Script> = script!(
    "#!lua flags=allow-oom\n",
    include_str!("scripts/prelude.lua"),
    include_str!("scripts/common.lua"),
    include_str!("scripts/queue.lua"),
    include_str!("scripts/abandon.lua")
);
/// Undoes a grant that has no majority.
pub static TAKE_BACK: LazyLock<Script> = script!(
    "#!lua flags=allow-oom\n",
    include_str!("scripts/prelude.lua"),
    include_str!("scripts/common.lua"),
    include_str!("scripts/take_back.lua")
);
/// Assigns a larger token to a hold.
pub static RAISE: LazyLock<Script> = script!(
    "#!lua flags=allow-oom\n",
    include_str!("scripts/prelude.lua"),
    include_str!("scripts/common.lua"),
    include_str!("scripts/raise.lua")
);
/// Ends a hold, and keeps its key closed.
pub static REST: LazyLock<Script> = script!(
    "#!lua flags=allow-oom\n",
    include_str!("scripts/prelude.lua"),
    include_str!("scripts/common.lua"),
    include_str!("scripts/rest.lua")
);
/// Reads the mark of a finished run, or writes it.
pub static MARK: LazyLock<Script> = script!(
    "#!lua flags=allow-oom\n",
    include_str!("scripts/prelude.lua"),
    include_str!("scripts/common.lua"),
    include_str!("scripts/mark.lua")
);
/// Reads holders and waiters.
pub static INSPECT: LazyLock<Script> = script!(
    "#!lua flags=no-writes\n",
    include_str!("scripts/prelude.lua"),
    include_str!("scripts/common.lua"),
    include_str!("scripts/inspect.lua")
);
/// Compares a token with the highest that was presented.
pub static FENCE: LazyLock<Script> = script!(include_str!("scripts/fence.lua"));
/// Runs every command that the other scripts use.
pub static PROBE: LazyLock<Script> = script!(
    "#!lua\n",
    include_str!("scripts/prelude.lua"),
    include_str!("scripts/probe.lua")
);
