//! Small libraries that a server preloads, to override functions of the C library.

use std::{fs, process::Command};

use tempfile::TempDir;

/// Compiles a library with `cc`, which Rust already needs for linking, and returns its content.
///
/// # Panics
/// If the library cannot be compiled.
pub(super) fn compile(source: &str) -> Vec<u8> {
    let dir = TempDir::with_prefix("pawl-preload-").expect("the directory can be created");
    let [library, source_path] = ["library.so", "library.c"].map(|name| dir.path().join(name));
    fs::write(&source_path, source).expect("the directory is writable");

    let output = Command::new("cc")
        .args(["-shared", "-fPIC", "-O1", "-o"])
        .args([&library, &source_path])
        .output()
        .unwrap_or_else(|error| panic!("failed to run cc ({error}): apt-get install gcc"));
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );

    fs::read(library).expect("the compiler has written the library")
}
