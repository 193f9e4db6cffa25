//! Detects that an object was inherited through a fork.

/// The process that created an object.
///
/// Rust programs rarely fork, but a library that is loaded into another language's server is forked
/// with it. The child must then leave its parent's connections and mutexes alone.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Creator(u32);

impl Creator {
    pub(crate) fn current() -> Self {
        Self(std::process::id())
    }

    /// Returns whether the caller is a forked child of this process.
    pub(crate) fn has_forked(self) -> bool {
        self.0 != std::process::id()
    }

    /// Returns the creator that a forked child sees. A test cannot fork without `unsafe`.
    #[cfg(test)]
    pub(crate) fn parent() -> Self {
        Self(std::os::unix::process::parent_id())
    }
}
