//! A wall clock that a test can shift for a single server.

use std::{ffi::OsString, path::PathBuf};

use tempfile::TempDir;

use super::preload;

/// A wall clock that a test can shift.
///
/// The server preloads a small library that overrides the C library's time functions.
pub struct ShiftedClock {
    dir: TempDir,
}

impl ShiftedClock {
    /// Compiles the library. The clock starts without an offset.
    ///
    /// # Panics
    /// If the library cannot be compiled.
    pub fn new() -> Self {
        let dir = TempDir::with_prefix("pawl-clock-").expect("the directory can be created");
        let clock = Self { dir };

        let library = preload::compile(include_str!("clock_shift.c"));
        std::fs::write(clock.path("clock_shift.so"), library).expect("the directory is writable");

        clock.set_offset(0);
        clock
    }

    /// The environment variables that make a server use this clock.
    pub fn environment(&self) -> Vec<(&'static str, OsString)> {
        vec![
            ("LD_PRELOAD", self.path("clock_shift.so").into_os_string()),
            ("CLOCK_SHIFT", self.path("seconds").into_os_string()),
        ]
    }

    /// Sets the clock's offset from the machine's wall clock, in seconds.
    ///
    /// # Panics
    /// If the file cannot be written.
    pub fn set_offset(&self, seconds: i64) {
        // The file is overwritten in place. Pad the number to a fixed length, so that a reader
        // never sees old digits after the new ones.
        std::fs::write(self.path("seconds"), format!("{seconds:<20}"))
            .expect("the directory is writable");
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }
}

impl Default for ShiftedClock {
    fn default() -> Self {
        Self::new()
    }
}
