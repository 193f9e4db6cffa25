//! Checks when sidecars believed that they held a key.

use pawl_lock::{BackendToken, lease::LockMode};
use tokio::time::Instant;

/// The interval in which a sidecar believed in its hold.
#[derive(Clone, Debug)]
pub struct Belief {
    /// The index of the key.
    pub key: usize,
    /// The mode.
    pub mode: LockMode,
    /// Its token.
    pub token: BackendToken,
    /// When the request was sent.
    pub asked: Instant,
    /// When the grant arrived: the start of the interval.
    pub granted: Instant,
    /// When the release was sent, the loss was detected, or the deadline passed: the end of the interval.
    pub ended: Instant,
}

/// The reason why a history is invalid.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Fault {
    /// Two holds that exclude each other overlapped.
    TwoBelievers(BackendToken, BackendToken),
    /// Two grants had the same token.
    SameToken(BackendToken),
    /// A grant has a smaller token than one that was answered before its request.
    TokenFell(BackendToken, BackendToken),
}

/// Checks each pair of intervals of the same key.
///
/// # Errors
/// The first fault.
pub fn check(beliefs: &[Belief]) -> Result<(), Fault> {
    for (index, a) in beliefs.iter().enumerate() {
        for b in &beliefs[..index] {
            if a.key == b.key {
                check_pair(a, b)?;
            }
        }
    }
    Ok(())
}

fn check_pair(a: &Belief, b: &Belief) -> Result<(), Fault> {
    if a.token == b.token {
        return Err(Fault::SameToken(a.token));
    }
    let (first, later) = if a.token < b.token { (a, b) } else { (b, a) };
    if first.asked > later.granted {
        return Err(Fault::TokenFell(later.token, first.token));
    }
    let overlap = a.granted < b.ended && b.granted < a.ended;
    if overlap && !a.mode.is_compatible(b.mode) {
        return Err(Fault::TwoBelievers(first.token, later.token));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn beliefs(rows: &[(LockMode, u64, [u64; 3])]) -> Vec<Belief> {
        let zero = Instant::now();
        let at = |millis| zero + Duration::from_millis(millis);
        rows.iter()
            .map(|(mode, token, [asked, granted, ended])| Belief {
                key: 0,
                mode: *mode,
                token: token_of(*token),
                asked: at(*asked),
                granted: at(*granted),
                ended: at(*ended),
            })
            .collect()
    }

    fn token_of(token: u64) -> BackendToken {
        BackendToken::try_new(token).unwrap()
    }

    #[test]
    fn valid_histories_pass() {
        let (x, s) = (LockMode::Exclusive, LockMode::Shared);
        let one_after_another = beliefs(&[(x, 1, [0, 1, 5]), (x, 2, [2, 5, 9]), (x, 7, [9, 9, 9])]);
        assert_eq!(check(&one_after_another), Ok(()));
        let shared = beliefs(&[(s, 1, [0, 1, 9]), (s, 2, [2, 3, 9]), (x, 3, [4, 9, 10])]);
        assert_eq!(check(&shared), Ok(()));
        let mut two_keys = beliefs(&[(x, 1, [0, 1, 5]), (x, 1, [0, 1, 5])]);
        two_keys[1].key = 1;
        assert_eq!(check(&two_keys), Ok(()));
    }

    #[test]
    fn invalid_histories_fail() {
        let (x, s) = (LockMode::Exclusive, LockMode::Shared);
        let (one, two) = (token_of(1), token_of(2));
        for (history, fault) in [
            (
                beliefs(&[(x, 1, [0, 1, 5]), (x, 2, [2, 4, 9])]),
                Fault::TwoBelievers(one, two),
            ),
            (
                beliefs(&[(s, 1, [0, 1, 5]), (x, 2, [2, 4, 9])]),
                Fault::TwoBelievers(one, two),
            ),
            (
                beliefs(&[(x, 1, [0, 1, 5]), (x, 1, [6, 7, 9])]),
                Fault::SameToken(one),
            ),
            (
                beliefs(&[(x, 2, [0, 1, 5]), (x, 1, [6, 7, 9])]),
                Fault::TokenFell(two, one),
            ),
            (
                beliefs(&[(s, 2, [0, 1, 5]), (s, 1, [2, 3, 9])]),
                Fault::TokenFell(two, one),
            ),
        ] {
            assert_eq!(check(&history), Err(fault));
        }
    }
}
