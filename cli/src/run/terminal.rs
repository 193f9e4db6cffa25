//! The controlling terminal.
//!
//! The command's group starts in the background, so the rest of a pipeline or a script keeps the terminal, and the wrapper
//! forwards Ctrl-C. A command that uses the terminal is stopped by the system, and the wrapper then lends it.

use std::{fs::File, process::Command};

use rustix::{
    process::{Pid, Signal, getpgrp},
    termios::{tcgetpgrp, tcsetpgrp},
};

use super::helper;
use crate::failure::Failure;

/// The signal that the wrapper stops itself with. It catches TSTP; and the system discards this one, unlike STOP, if no
/// shell could continue the job.
pub(super) const SUSPEND: Signal = Signal::TTIN;

const PATH: &str = "/dev/tty";

pub(super) struct Terminal {
    /// `None` if the wrapper has no terminal.
    file: Option<File>,
    command: Pid,
}

impl Terminal {
    pub(super) fn new(command: Pid) -> Self {
        let file = File::open(PATH).ok();
        Self { file, command }
    }

    /// Gives the terminal to the command. Fails if the job is in the background.
    pub(super) fn lend(&self) -> bool {
        self.file.as_ref().is_some_and(|file| {
            tcgetpgrp(file).is_ok_and(|group| group == getpgrp())
                && tcsetpgrp(file, self.command).is_ok()
        })
    }

    pub(super) fn is_lent(&self) -> bool {
        self.file
            .as_ref()
            .is_some_and(|file| tcgetpgrp(file) == Ok(self.command))
    }

    /// Returns the terminal to the wrapper's group, because a script that called it may need it.
    pub(super) fn take_back(&self) {
        if self.is_lent() {
            // Only a process that ignores TTOU can do this from the background, and ignoring it needs unsafe code or a
            // shell. An error means that there is no shell, and so no script.
            let _ = Command::new("/bin/sh")
                .args(["-c", "trap '' TTOU; exec \"$@\"", "sh"])
                .arg(helper::program())
                .args([helper::FOREGROUND, &getpgrp().as_raw_nonzero().to_string()])
                .status();
        }
    }
}

/// The helper that puts a group into the foreground.
pub(super) fn foreground(group: Pid) -> Result<u8, Failure> {
    tcsetpgrp(File::open(PATH)?, group)?;
    Ok(0)
}
