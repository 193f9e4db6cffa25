//! Shares the controlling terminal with the command.
//!
//! The command's group starts in the background. That way the rest of a pipeline or script keeps
//! the terminal, and the wrapper forwards Ctrl-C. If the command tries to use the terminal, the
//! kernel stops it, and the wrapper then lends it the terminal.

use std::{fs::File, process::Command};

use rustix::{
    process::{Pid, Signal, getpgrp},
    termios::{tcgetpgrp, tcsetpgrp},
};

use super::helper;
use crate::error::CliError;

/// The signal with which the wrapper stops itself. TSTP would not work, because the wrapper catches
/// it. Unlike STOP, this signal is discarded if there is no shell to continue the job.
pub(super) const SUSPEND_SIGNAL: Signal = Signal::TTIN;

const TTY_PATH: &str = "/dev/tty";

pub(super) struct ControllingTerminal {
    /// `None` if the wrapper has no terminal.
    file: Option<File>,
    command_group: Pid,
}

impl ControllingTerminal {
    pub(super) fn new(command_group: Pid) -> Self {
        let file = File::open(TTY_PATH).ok();
        Self {
            file,
            command_group,
        }
    }

    /// Moves the command's group to the foreground. Returns `false` if that fails, for example
    /// because the whole job is in the background.
    pub(super) fn lend(&self) -> bool {
        self.file.as_ref().is_some_and(|file| {
            tcgetpgrp(file).is_ok_and(|group| group == getpgrp())
                && tcsetpgrp(file, self.command_group).is_ok()
        })
    }

    pub(super) fn is_lent(&self) -> bool {
        self.file
            .as_ref()
            .is_some_and(|file| tcgetpgrp(file) == Ok(self.command_group))
    }

    /// Moves the wrapper's group back to the foreground, because the calling script may need the
    /// terminal.
    pub(super) fn take_back(&self) {
        if self.is_lent() {
            // A background process can only do this if it ignores TTOU, which takes either unsafe
            // code or a shell. An error means that there is no shell, and then there is no calling
            // script either.
            let _ = Command::new("/bin/sh")
                .args(["-c", "trap '' TTOU; exec \"$@\"", "sh"])
                .arg(helper::current_binary())
                .args([
                    helper::FOREGROUND_ROLE,
                    &getpgrp().as_raw_nonzero().to_string(),
                ])
                .status();
        }
    }
}

/// The entry point of the helper that moves a process group to the foreground.
pub(super) fn move_to_foreground(group: Pid) -> Result<u8, CliError> {
    tcsetpgrp(File::open(TTY_PATH)?, group)?;
    Ok(0)
}
