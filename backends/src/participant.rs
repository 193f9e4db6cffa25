//! On whose behalf a backend talks to its server.

use pawl_lock::Owner;

/// The sidecar that a backend is opened for.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Participant {
    /// The name of its pod or host, which its holds show as
    /// [`Holder::host`](pawl_lock::backend::Holder::host).
    pub host: Option<Owner>,
}

impl Participant {
    /// Creates a sidecar that runs on this pod or host.
    pub const fn on(host: Owner) -> Self {
        Self { host: Some(host) }
    }
}
