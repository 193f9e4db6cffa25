//! Prints lines for the user. Unlike `println!`, this does not panic if the reader has closed the
//! pipe, as `head` does. The command then still writes its files and stops its children.

use std::fmt::Display;
use std::io::{self, Write as _};

/// Writes a line to standard output.
pub(crate) fn print_stdout(line: impl Display) {
    let _ = writeln!(io::stdout(), "{line}");
}

/// Writes a line to standard error.
pub(crate) fn print_stderr(line: impl Display) {
    let _ = writeln!(io::stderr(), "{line}");
}
