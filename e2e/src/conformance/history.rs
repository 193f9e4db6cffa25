//! Checks the history of holds that sidecars observed.

use pawl_lock::{BackendToken, lease::LockMode};
use tokio::time::Instant;

/// The interval in which a sidecar considered itself the holder of a key.
#[derive(Clone, Debug)]
pub struct HoldInterval {
    /// Identifies the key among those of the case.
    pub key_index: usize,
    /// Whether the hold was exclusive or shared.
    pub mode: LockMode,
    /// The token that the hold was granted with.
    pub token: BackendToken,
    /// When the acquire was sent.
    pub requested_at: Instant,
    /// When the grant arrived: the start of the interval.
    pub granted_at: Instant,
    /// When the release was sent, the loss was detected, or the deadline passed: the end of the
    /// interval.
    pub ended_at: Instant,
}

/// The invariant that a history violates.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HistoryViolation {
    /// Two holds with incompatible modes overlapped.
    OverlappingHolds(BackendToken, BackendToken),
    /// Two grants had the same token.
    DuplicateToken(BackendToken),
    /// The first token was granted before the second, smaller one was requested.
    DecreasingToken(BackendToken, BackendToken),
}

/// Checks each pair of intervals of the same key.
///
/// # Errors
/// Returns the first violation that it finds.
pub fn check_history(history: &[HoldInterval]) -> Result<(), HistoryViolation> {
    for (index, a) in history.iter().enumerate() {
        for b in &history[..index] {
            if a.key_index == b.key_index {
                check_pair(a, b)?;
            }
        }
    }
    Ok(())
}

fn check_pair(a: &HoldInterval, b: &HoldInterval) -> Result<(), HistoryViolation> {
    if a.token == b.token {
        return Err(HistoryViolation::DuplicateToken(a.token));
    }

    let (lower, higher) = if a.token < b.token { (a, b) } else { (b, a) };
    if lower.requested_at > higher.granted_at {
        return Err(HistoryViolation::DecreasingToken(higher.token, lower.token));
    }

    let overlap = a.granted_at < b.ended_at && b.granted_at < a.ended_at;
    if overlap && !a.mode.is_compatible(b.mode) {
        return Err(HistoryViolation::OverlappingHolds(
            lower.token,
            higher.token,
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// Builds a history from rows of mode, token, and the milliseconds of request, grant and end.
    fn build_history(rows: &[(LockMode, u64, [u64; 3])]) -> Vec<HoldInterval> {
        let zero = Instant::now();
        let at = |millis| zero + Duration::from_millis(millis);
        rows.iter()
            .map(
                |(mode, token, [requested_at, granted_at, ended_at])| HoldInterval {
                    key_index: 0,
                    mode: *mode,
                    token: backend_token(*token),
                    requested_at: at(*requested_at),
                    granted_at: at(*granted_at),
                    ended_at: at(*ended_at),
                },
            )
            .collect()
    }

    fn backend_token(token: u64) -> BackendToken {
        BackendToken::try_new(token).unwrap()
    }

    #[test]
    fn valid_histories_pass() {
        let exclusive = LockMode::Exclusive;
        let shared = LockMode::Shared;
        let one_after_another = build_history(&[
            (exclusive, 1, [0, 1, 5]),
            (exclusive, 2, [2, 5, 9]),
            (exclusive, 7, [9, 9, 9]),
        ]);
        assert_eq!(check_history(&one_after_another), Ok(()));

        let overlapping_shared = build_history(&[
            (shared, 1, [0, 1, 9]),
            (shared, 2, [2, 3, 9]),
            (exclusive, 3, [4, 9, 10]),
        ]);
        assert_eq!(check_history(&overlapping_shared), Ok(()));

        let mut two_keys = build_history(&[(exclusive, 1, [0, 1, 5]), (exclusive, 1, [0, 1, 5])]);
        two_keys[1].key_index = 1;
        assert_eq!(check_history(&two_keys), Ok(()));
    }

    #[test]
    fn invalid_histories_fail() {
        let exclusive = LockMode::Exclusive;
        let shared = LockMode::Shared;
        let one = backend_token(1);
        let two = backend_token(2);
        for (history, violation) in [
            (
                build_history(&[(exclusive, 1, [0, 1, 5]), (exclusive, 2, [2, 4, 9])]),
                HistoryViolation::OverlappingHolds(one, two),
            ),
            (
                build_history(&[(shared, 1, [0, 1, 5]), (exclusive, 2, [2, 4, 9])]),
                HistoryViolation::OverlappingHolds(one, two),
            ),
            (
                build_history(&[(exclusive, 1, [0, 1, 5]), (exclusive, 1, [6, 7, 9])]),
                HistoryViolation::DuplicateToken(one),
            ),
            (
                build_history(&[(exclusive, 2, [0, 1, 5]), (exclusive, 1, [6, 7, 9])]),
                HistoryViolation::DecreasingToken(two, one),
            ),
            (
                build_history(&[(shared, 2, [0, 1, 5]), (shared, 1, [2, 3, 9])]),
                HistoryViolation::DecreasingToken(two, one),
            ),
        ] {
            assert_eq!(check_history(&history), Err(violation));
        }
    }
}
