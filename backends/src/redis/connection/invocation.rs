//! Builds the `EVALSHA` and `EVAL` commands for a script.

use std::fmt::Display;

use redis::{Cmd, RedisWrite as _};

use crate::redis::scripts::Script;

/// A script with its keys and arguments. All keys must be added before the first argument.
pub struct Invocation {
    script: &'static Script,
    keys: usize,
    by_hash: Cmd,
}

impl Invocation {
    /// Starts an invocation whose first `key_count` arguments are keys.
    pub fn new(script: &'static Script, keys: usize) -> Self {
        // Typical keys and arguments fit this capacity, so the command is allocated only once.
        let mut by_hash = Cmd::with_capacity(8 + 2 * keys, 128 + 128 * keys);
        by_hash.arg("EVALSHA").arg(script.hash()).arg(keys);

        Self {
            script,
            keys,
            by_hash,
        }
    }

    /// Adds a key or an argument, formatting it directly into the command.
    pub fn arg(&mut self, arg: impl Display) -> &mut Self {
        self.by_hash.write_arg_fmt(arg);
        self
    }

    /// Returns the `EVALSHA` command, for a server that has cached the script.
    pub(super) fn by_hash(&self) -> &Cmd {
        &self.by_hash
    }

    /// Builds the `EVAL` command, for a server that has not cached the script.
    pub(super) fn by_text(&self) -> Cmd {
        let mut by_text = Cmd::new();
        by_text.arg("EVAL").arg(self.script.text()).arg(self.keys);

        // Copy everything after `EVALSHA`, the hash and the key count.
        for argument in self.by_hash.args_iter().skip(3) {
            if let redis::Arg::Simple(argument) = argument {
                by_text.arg(argument);
            }
        }

        by_text
    }
}

#[cfg(test)]
mod tests {
    use std::sync::LazyLock;

    use super::*;

    static SCRIPT: LazyLock<Script> = LazyLock::new(|| Script::new("return 1"));

    #[test]
    fn both_commands_have_the_same_keys_and_arguments() {
        let mut invocation = Invocation::new(&SCRIPT, 2);
        invocation.arg("one").arg("two").arg(3);

        let words = |cmd: &Cmd| String::from_utf8(cmd.get_packed_command()).unwrap();
        let by_hash = words(invocation.by_hash());
        let by_text = words(&invocation.by_text());

        let tail = "\r\n$1\r\n2\r\n$3\r\none\r\n$3\r\ntwo\r\n$1\r\n3\r\n";
        assert!(
            by_hash.starts_with("*6\r\n$7\r\nEVALSHA\r\n$40\r\n"),
            "{by_hash}"
        );
        assert!(
            by_text.starts_with("*6\r\n$4\r\nEVAL\r\n$8\r\nreturn 1"),
            "{by_text}"
        );
        assert!(
            by_hash.ends_with(tail) && by_text.ends_with(tail),
            "{by_text}"
        );
    }
}
