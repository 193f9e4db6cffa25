//! Loads policies from a directory of files into the engine.
//!
//! [`PolicyDirectory`] reads the files, and [`settings()`] converts each `LockPolicy` to the
//! engine's settings. [`BuiltinBackends`] opens their backends. [`PolicyReloader`] applies changes
//! and reports errors. If a file becomes unreadable or invalid, its last valid policy stays in use.
//! An [`InlinePolicy`] comes from flags instead of a file.

pub(crate) use directory::find_policy_files;
pub use directory::{LoadError, LoadedPolicy, PolicyDirectory, PolicyFile};
pub use inline::InlinePolicy;
pub use opener::{BuiltinBackends, OptionalLogin, PolicyTrust};
pub use reload::PolicyReloader;
pub use settings::{SettingsError, settings};

mod directory;
mod inline;
mod location;
mod opener;
mod reader;
mod reload;
mod settings;
