//! Permissions of the token file and the Unix socket that the sidecar creates for the application.

/// Which users, besides the sidecar's own, may read the token file and connect to the socket.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum FileAccess {
    /// The members of the files' group, which containers share through `fsGroup`.
    #[default]
    Group,
    /// Every user that can reach the files. Use this on a volume that only the pod mounts, when the
    /// application runs as a user that the sidecar cannot know. The volume is then the security
    /// boundary.
    Everyone,
}

impl FileAccess {
    /// Returns the mode of the token file. Only the sidecar may write to it.
    pub const fn token_mode(self) -> u32 {
        match self {
            Self::Group => 0o640,
            Self::Everyone => 0o644,
        }
    }

    /// Returns the mode of the socket. Connecting requires write permission.
    pub const fn socket_mode(self) -> u32 {
        match self {
            Self::Group => 0o660,
            Self::Everyone => 0o666,
        }
    }
}
