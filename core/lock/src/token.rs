//! Fencing tokens, which let a resource reject writes from a holder that has lost its lock.
//!
//! See [How to do distributed
//! locking](https://martin.kleppmann.com/2016/02/08/how-to-do-distributed-locking.html).

use std::fmt;

/// How many leases one hold can serve before it must be acquired again.
pub const LEASES_PER_HOLD: u16 = 1024;

/// The token `T` that a backend assigns to a hold. It is in the range `1..2^43`, and is larger for
/// every later hold of the same key.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BackendToken(u64);

/// The token of a lease. It is larger for every later grant of the same key within a policy.
///
/// The value is `T * 1024 + n`, where `T` is the hold's [`BackendToken`] and `n` numbers the hold's
/// leases from 0. The value is in the range `1..2^53`, so it stays exact when a JSON parser reads
/// it as a double.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FencingToken(u64);

/// The error for a number that is outside the range of a token type.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("a token must be from 1 to {max}, not {token}")]
pub struct InvalidTokenError {
    token: u64,
    max: u64,
}

impl BackendToken {
    /// The smallest token.
    pub const MIN: Self = Self(1);
    /// The largest token, 2^43 - 1.
    pub const MAX: Self = Self((1 << 43) - 1);

    /// Creates a token from a number that a backend assigned.
    ///
    /// # Errors
    /// Fails if `token` is not from [`BackendToken::MIN`] to [`BackendToken::MAX`].
    pub const fn try_new(token: u64) -> Result<Self, InvalidTokenError> {
        if token >= Self::MIN.0 && token <= Self::MAX.0 {
            Ok(Self(token))
        } else {
            Err(InvalidTokenError {
                token,
                max: Self::MAX.0,
            })
        }
    }

    /// Returns the token as an integer.
    pub const fn get(self) -> u64 {
        self.0
    }

    /// Returns the fencing token for this hold's lease number `n`, counted from 0. Returns `None`
    /// once `n` reaches [`LEASES_PER_HOLD`], at which point the key must be acquired again.
    pub const fn fencing_token(self, n: u16) -> Option<FencingToken> {
        if n < LEASES_PER_HOLD {
            Some(FencingToken(self.0 * LEASES_PER_HOLD as u64 + n as u64))
        } else {
            None
        }
    }
}

impl FencingToken {
    /// The smallest token.
    pub const MIN: Self = Self(1);
    /// The largest token, 2^53 - 1.
    pub const MAX: Self = Self((1 << 53) - 1);

    /// Creates a token from a number, such as one that a caller presents.
    ///
    /// # Errors
    /// Fails if `token` is not from [`FencingToken::MIN`] to [`FencingToken::MAX`].
    pub const fn try_new(token: u64) -> Result<Self, InvalidTokenError> {
        if token >= Self::MIN.0 && token <= Self::MAX.0 {
            Ok(Self(token))
        } else {
            Err(InvalidTokenError {
                token,
                max: Self::MAX.0,
            })
        }
    }

    /// Returns the token as an integer.
    pub const fn get(self) -> u64 {
        self.0
    }

    /// Returns `T`, the number of the [`BackendToken`] that this token was derived from.
    pub const fn hold_token(self) -> u64 {
        self.0 / LEASES_PER_HOLD as u64
    }
}

/// Implements `Display` and `Debug` to print the bare number.
macro_rules! impl_fmt_as_number {
    ($($name:ident),*) => {$(
        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(&self.0, f)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(&self.0, f)
            }
        }
    )*};
}
impl_fmt_as_number!(BackendToken, FencingToken);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tokens_of_a_hold_increase_and_stay_below_those_of_the_next_hold() {
        let hold = BackendToken::try_new(7).unwrap();
        let next = BackendToken::try_new(8).unwrap();
        let tokens: Vec<_> = (0..LEASES_PER_HOLD)
            .map(|n| hold.fencing_token(n).unwrap())
            .collect();

        assert!(tokens.is_sorted_by(|a, b| a < b));
        assert!(tokens.last() < next.fencing_token(0).as_ref());
        assert_eq!(
            hold.fencing_token(LEASES_PER_HOLD),
            None,
            "a hold has no tokens beyond its last lease"
        );
    }

    #[test]
    fn the_largest_token_is_exact_in_a_double() {
        let largest = BackendToken::MAX.fencing_token(LEASES_PER_HOLD - 1);
        assert_eq!(largest, Some(FencingToken::MAX));
        assert_eq!(FencingToken::MAX.get(), (1 << 53) - 1);
    }

    #[test]
    fn zero_and_too_large_tokens_are_rejected() {
        assert!(BackendToken::try_new(0).is_err() && BackendToken::try_new(1 << 43).is_err());
        assert!(FencingToken::try_new(0).is_err() && FencingToken::try_new(1 << 53).is_err());
        assert!(FencingToken::try_new(1).is_ok() && FencingToken::try_new((1 << 53) - 1).is_ok());
    }
}
