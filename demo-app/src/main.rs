//! The entry point of `pawl-demo`. The implementation is in the library crate.

use std::process::ExitCode;

fn main() -> ExitCode {
    pawl_demo::cli::main()
}
