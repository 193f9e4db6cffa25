//! Builds the `EVALSHA` and `EVAL` commands for a script.

use std::fmt::Display;

use redis::{Cmd, RedisWrite as _};

use crate::redis::scripts::Script;

/// The two commands that run a script.
#[derive(Clone, Copy)]
pub(super) struct EvalCommands {
    by_hash: &'static str,
    by_source: &'static str,
}

impl EvalCommands {
    pub(super) const PLAIN: Self = Self {
        by_hash: "EVALSHA",
        by_source: "EVAL",
    };
    /// These need only the permission to read their keys.
    pub(super) const READ_ONLY: Self = Self {
        by_hash: "EVALSHA_RO",
        by_source: "EVAL_RO",
    };
}

/// A script with its keys and arguments. All keys must be added before the first argument.
pub struct ScriptInvocation {
    script: &'static Script,
    commands: EvalCommands,
    key_count: usize,
    evalsha: Cmd,
}

impl ScriptInvocation {
    /// Starts an invocation whose first `key_count` arguments are keys.
    pub fn new(script: &'static Script, key_count: usize) -> Self {
        // Typical keys and arguments fit this capacity, so the command is allocated only once.
        let mut evalsha = Cmd::with_capacity(8 + 2 * key_count, 128 + 128 * key_count);
        let commands = EvalCommands::PLAIN;
        evalsha
            .arg(commands.by_hash)
            .arg(script.hash())
            .arg(key_count);

        Self {
            script,
            commands,
            key_count,
            evalsha,
        }
    }

    /// Adds a key or an argument, formatting it directly into the command.
    pub fn arg(&mut self, arg: impl Display) -> &mut Self {
        self.evalsha.write_arg_fmt(arg);
        self
    }

    pub(super) const fn script(&self) -> &'static Script {
        self.script
    }

    /// Returns an invocation of `script` with the same keys and arguments.
    pub(super) fn for_script(&self, script: &'static Script, commands: EvalCommands) -> Self {
        Self {
            script,
            commands,
            key_count: self.key_count,
            evalsha: self.to_command(commands.by_hash, script.hash()),
        }
    }

    /// Returns the hash of the script.
    pub(super) fn hash(&self) -> &'static str {
        self.script.hash()
    }

    /// Returns the `EVALSHA` command, for a server that has cached the script.
    pub(super) fn evalsha(&self) -> &Cmd {
        &self.evalsha
    }

    /// Builds the `EVAL` command, for a server that has not cached the script.
    pub(super) fn to_eval(&self) -> Cmd {
        self.to_command(self.commands.by_source, self.script.source())
    }

    fn to_command(&self, name: &str, script: &str) -> Cmd {
        let mut eval = Cmd::new();
        eval.arg(name).arg(script).arg(self.key_count);

        // Copy everything after `EVALSHA`, the hash and the key count.
        for argument in self.evalsha.args_iter().skip(3) {
            if let redis::Arg::Simple(argument) = argument {
                eval.arg(argument);
            }
        }

        eval
    }
}

#[cfg(test)]
mod tests {
    use std::sync::LazyLock;

    use super::*;

    static SCRIPT: LazyLock<Script> = LazyLock::new(|| Script::new("return 1"));

    #[test]
    fn both_commands_have_the_same_keys_and_arguments() {
        let mut invocation = ScriptInvocation::new(&SCRIPT, 2);
        invocation.arg("one").arg("two").arg(3);

        let encode = |cmd: &Cmd| String::from_utf8(cmd.get_packed_command()).unwrap();
        let evalsha = encode(invocation.evalsha());
        let eval = encode(&invocation.to_eval());

        let tail = "\r\n$1\r\n2\r\n$3\r\none\r\n$3\r\ntwo\r\n$1\r\n3\r\n";
        assert!(
            evalsha.starts_with("*6\r\n$7\r\nEVALSHA\r\n$40\r\n"),
            "{evalsha}"
        );
        assert!(
            eval.starts_with("*6\r\n$4\r\nEVAL\r\n$8\r\nreturn 1"),
            "{eval}"
        );
        assert!(evalsha.ends_with(tail) && eval.ends_with(tail), "{eval}");
    }
}
