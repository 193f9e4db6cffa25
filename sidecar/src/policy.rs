//! Policies: from a directory of files to the policies that the engine serves.
//!
//! [`Directory`] reads the files, [`settings()`] turns a `LockPolicy` into the engine's settings, [`Backends`] opens
//! backends, and [`Reloader`] applies changes and reports problems. If a file cannot be read, its last good policy stays.

pub use directory::{Directory, FileError, Loaded, PolicyFile};
pub use opener::Backends;
pub use reload::Reloader;
pub use settings::settings;

mod directory;
mod opener;
mod reader;
mod reload;
mod settings;
