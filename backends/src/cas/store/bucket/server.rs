//! Recognizes servers by their `Server` header, if they have a fault that a probe may not see.

use std::sync::atomic::{AtomicBool, Ordering};

use http::{HeaderMap, header};
use pawl_lock::{
    BackendError,
    backend::{ErrorCategory, Finding, SafetyClass, status_reasons},
};

/// The first version of SeaweedFS that locks an object from the check of a precondition until the
/// write.
const MIN_SEAWEEDFS_VERSION: (u32, u32) = (4, 18);

/// See <https://github.com/minio/minio/issues/21603>. No response tells how many drives it has.
const MINIO_FAULT: &str = "MinIO ignores write preconditions while too few of an object's drives \
                           respond, so a key could have two holders";

/// Decides from its responses whether a bucket's server may be used, and which class it has.
pub(super) struct ServerCheck {
    requires_safe_class: bool,
    /// Whether any response has come from MinIO.
    is_minio: AtomicBool,
    /// Whether the last response has named a version of SeaweedFS that is known to be safe.
    is_safe_seaweedfs: AtomicBool,
}

impl ServerCheck {
    pub(super) const fn new(requires_safe_class: bool) -> Self {
        Self {
            requires_safe_class,
            is_minio: AtomicBool::new(false),
            is_safe_seaweedfs: AtomicBool::new(false),
        }
    }

    /// Fails if a response comes from a server that must not be used.
    pub(super) fn observe(&self, headers: &HeaderMap) -> Result<(), BackendError> {
        let name = headers.get(header::SERVER).and_then(|it| it.to_str().ok());
        let name = name.unwrap_or_default();
        if !name.starts_with("MinIO") {
            let is_safe = check_seaweedfs_version(name)?;
            self.is_safe_seaweedfs.store(is_safe, Ordering::Relaxed);
            return Ok(());
        }

        self.is_minio.store(true, Ordering::Relaxed);
        if !self.requires_safe_class {
            return Ok(());
        }

        let message = format!(
            "{MINIO_FAULT}, and Correctness requires the class Safe: use another server, or set \
             purpose: Efficiency if a second holder only repeats work"
        );
        Err(BackendError::not_applied(ErrorCategory::Unsafe, message)
            .with_reason(status_reasons::PRECONDITIONS_UNSAFE))
    }

    /// Returns whether the server has named itself as one whose concurrent creates are atomic.
    pub(super) fn is_known_to_be_atomic(&self) -> bool {
        self.is_safe_seaweedfs.load(Ordering::Relaxed)
    }

    pub(super) fn safety_class(&self) -> SafetyClass {
        if self.is_minio.load(Ordering::Relaxed) {
            SafetyClass::BestEffort
        } else {
            SafetyClass::Safe
        }
    }

    /// Returns a warning if the server is not of the class Safe.
    pub(super) fn finding(&self) -> Option<Finding> {
        let warning = || Finding::warning(status_reasons::PRECONDITIONS_UNSAFE, MINIO_FAULT);
        self.is_minio.load(Ordering::Relaxed).then(warning)
    }
}

/// Fails if `name` is that of an old SeaweedFS, such as `SeaweedFS 30GB 4.09`. Otherwise returns
/// whether it is that of a newer one.
fn check_seaweedfs_version(name: &str) -> Result<bool, BackendError> {
    let parse_version = |word: &str| {
        let mut numbers = word.split('.').map(|number| number.parse().ok());
        Some((numbers.next()??, numbers.next()??))
    };
    let version = name
        .strip_prefix("SeaweedFS ")
        .and_then(|rest| rest.split(' ').find_map(parse_version));
    let Some((major, minor)) = version.filter(|version| *version < MIN_SEAWEEDFS_VERSION) else {
        return Ok(version.is_some());
    };

    let (min_major, min_minor) = MIN_SEAWEEDFS_VERSION;
    let message = format!(
        "SeaweedFS {major}.{minor:02} accepts concurrent writes with the same precondition, so a \
         key could have two holders: upgrade SeaweedFS to {min_major}.{min_minor} or newer"
    );
    Err(BackendError::not_applied(ErrorCategory::Unsafe, message)
        .with_reason(status_reasons::VERSION_UNSUPPORTED))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_seaweedfs_that_names_an_old_version_is_refused() {
        for (name, is_accepted) in [
            ("SeaweedFS 8000GB 3.99", false),
            ("SeaweedFS 30GB 4.17", false),
            ("SeaweedFS 30GB 4.18", true),
            ("SeaweedFS 30GB 4.100", true),
            ("SeaweedFS 30GB 5.00", true),
            ("SeaweedFS", true),
            ("nginx 1.29", true),
        ] {
            assert_eq!(check_seaweedfs_version(name).is_ok(), is_accepted, "{name}");
        }
    }
}
