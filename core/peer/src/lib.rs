//! Identifies the process at the other end of a Unix socket. This crate exists only to isolate the
//! system calls for that, of which the one on Linux needs `unsafe`.

#[cfg(target_os = "linux")]
pub use linux::watch_peer_exit;
#[cfg(target_os = "macos")]
pub use macos::watch_peer_exit;

#[cfg(target_os = "linux")]
mod linux;
#[cfg(target_os = "macos")]
mod macos;
