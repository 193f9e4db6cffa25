//! Recognizes servers by their `Server` header, if they have a fault that a probe may not see.

use http::{HeaderMap, header};
use pawl_lock::{
    BackendError,
    backend::{ErrorCategory, status_reasons},
};

/// The first version of SeaweedFS that locks an object from the check of a precondition until the
/// write.
const MIN_SEAWEEDFS_VERSION: (u32, u32) = (4, 18);

/// Fails if a response comes from a server that must not be used.
pub(super) fn check(headers: &HeaderMap) -> Result<(), BackendError> {
    let name = headers.get(header::SERVER).and_then(|it| it.to_str().ok());
    check_seaweedfs_version(name.unwrap_or_default())
}

/// Fails if `name` is that of an old SeaweedFS, such as `SeaweedFS 30GB 4.09`.
fn check_seaweedfs_version(name: &str) -> Result<(), BackendError> {
    let parse_version = |word: &str| {
        let mut numbers = word.split('.').map(|number| number.parse().ok());
        Some((numbers.next()??, numbers.next()??))
    };
    let version = name
        .strip_prefix("SeaweedFS ")
        .and_then(|rest| rest.split(' ').find_map(parse_version));
    let Some((major, minor)) = version.filter(|version| *version < MIN_SEAWEEDFS_VERSION) else {
        return Ok(());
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
