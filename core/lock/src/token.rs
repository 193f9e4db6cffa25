//! Fencing tokens, which let a resource reject writes from a holder that has lost its lock.
//!
//! See [How to do distributed
//! locking](https://martin.kleppmann.com/2016/02/08/how-to-do-distributed-locking.html).
//!
//! Tokens follow a clock, so that they keep increasing after a server has lost its data. Each
//! millisecond `T` has the 1,024 tokens from `T * 1024` on. A hold normally gets all tokens of the
//! current millisecond. If the clock has not passed the key's last token, the key is busy, and
//! whole milliseconds would run ahead of the clock. The hold then gets only the next *block* of 32.
//!
//! A millisecond has the blocks 1 to 31, so a key's tokens keep to the clock at up to 31,000 grants
//! a second. There is no block 0, which lets a hold's first token tell how many it has.
//!
//! A backend stores `T`, and the block in an addition that names that `T`. If the addition is
//! missing or names another one, the whole millisecond counts as used (invariant: Neighbouring
//! versions work together).

use std::{fmt, str::FromStr};

/// How many fencing tokens a millisecond has. No hold serves more leases with one [`BackendToken`].
pub const TOKENS_PER_MILLISECOND: u16 = 1024;

/// How many fencing tokens a block has.
pub const TOKENS_PER_BLOCK: u16 = 32;

const LAST_BLOCK: u8 = 31;
const MAX_MILLIS: u64 = (1 << 43) - 1;

/// The fencing tokens that a backend assigns to a hold: all of one millisecond, or one block of it.
/// They are above those of every earlier hold of the same key.
///
/// Its text form is the millisecond, followed by a dot and two digits if it is a block, as in
/// `1767225600000.07`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BackendToken {
    millis: u64,
    /// 0 stands for the whole millisecond.
    block: u8,
}

/// The token of a lease. It is larger for every later grant of the same key within a policy.
///
/// The leases of a hold get the tokens of its [`BackendToken`] in turn. The value is in the range
/// `1..2^53`, so it stays exact when a JSON parser reads it as a double.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FencingToken(u64);

/// The error for a value that is not a token.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum InvalidTokenError {
    /// The number is outside the range of its type.
    #[error("a token must be from 1 to {max}, not {token}")]
    OutOfRange {
        /// The rejected number.
        token: u64,
        /// The largest valid number.
        max: u64,
    },
    /// The value names neither a millisecond nor one of its blocks.
    #[error("expected a millisecond, optionally with a block from 01 to {LAST_BLOCK}")]
    Malformed,
}

impl BackendToken {
    /// The first millisecond.
    pub const MIN: Self = Self {
        millis: 1,
        block: 0,
    };
    /// The last millisecond, 2^43 - 1.
    pub const MAX: Self = Self {
        millis: MAX_MILLIS,
        block: 0,
    };

    /// Creates the token of a whole millisecond.
    ///
    /// # Errors
    /// Fails if `millis` is not from [`BackendToken::MIN`] to [`BackendToken::MAX`].
    pub const fn try_new(millis: u64) -> Result<Self, InvalidTokenError> {
        Self::with_block(millis, 0)
    }

    /// Creates the token of a block, or of the whole millisecond if `block` is 0.
    ///
    /// # Errors
    /// Fails if either number is out of range.
    pub const fn with_block(millis: u64, block: u8) -> Result<Self, InvalidTokenError> {
        if millis < Self::MIN.millis || millis > MAX_MILLIS {
            Err(InvalidTokenError::OutOfRange {
                token: millis,
                max: MAX_MILLIS,
            })
        } else if block > LAST_BLOCK {
            Err(InvalidTokenError::Malformed)
        } else {
            Ok(Self { millis, block })
        }
    }

    /// Creates the token whose first fencing token is `first`.
    ///
    /// # Errors
    /// Fails if neither a millisecond nor a block starts there.
    pub fn starting_at(first: u64) -> Result<Self, InvalidTokenError> {
        let offset = first % u64::from(TOKENS_PER_MILLISECOND);
        let block = u8::try_from(offset / u64::from(TOKENS_PER_BLOCK))
            .ok()
            .filter(|_| offset.is_multiple_of(TOKENS_PER_BLOCK.into()))
            .ok_or(InvalidTokenError::Malformed)?;
        Self::with_block(first / u64::from(TOKENS_PER_MILLISECOND), block)
    }

    /// Returns the millisecond `T`. Several holds of a key can have the same one.
    pub const fn millis(self) -> u64 {
        self.millis
    }

    /// Returns the number of the block, or 0 for a whole millisecond.
    pub const fn block(self) -> u8 {
        self.block
    }

    /// Returns the token for the key's next hold, when the clock shows `clock_ms`.
    ///
    /// # Errors
    /// Fails if the key's tokens are exhausted.
    pub const fn next(self, clock_ms: u64) -> Result<Self, InvalidTokenError> {
        if self.millis < clock_ms {
            Self::try_new(clock_ms)
        } else if self.block == 0 || self.block == LAST_BLOCK {
            Self::with_block(self.millis + 1, 1)
        } else {
            Self::with_block(self.millis, self.block + 1)
        }
    }

    /// Returns the fencing token for this hold's lease number `n`, counted from 0. Returns `None`
    /// once the hold has run out of tokens, at which point the key must be acquired again.
    pub const fn fencing_token(self, n: u16) -> Option<FencingToken> {
        if n < self.count() {
            Some(FencingToken(self.first().0 + n as u64))
        } else {
            None
        }
    }

    /// Returns the fencing token of this hold's first lease.
    pub const fn first(self) -> FencingToken {
        let offset = self.block as u64 * TOKENS_PER_BLOCK as u64;
        FencingToken(self.millis * TOKENS_PER_MILLISECOND as u64 + offset)
    }

    /// Returns whether `token` is one of this hold's fencing tokens.
    pub fn contains(self, token: FencingToken) -> bool {
        let first = self.first().0;
        (first..first + u64::from(self.count())).contains(&token.0)
    }

    const fn count(self) -> u16 {
        if self.block == 0 {
            TOKENS_PER_MILLISECOND
        } else {
            TOKENS_PER_BLOCK
        }
    }
}

impl FromStr for BackendToken {
    type Err = InvalidTokenError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (millis, block) = match text.split_once('.') {
            None => (text, "0"),
            Some((millis, block)) if block.len() == 2 && block != "00" => (millis, block),
            Some(_) => return Err(InvalidTokenError::Malformed),
        };

        match (millis.parse(), block.parse()) {
            (Ok(millis), Ok(block)) => Self::with_block(millis, block),
            _ => Err(InvalidTokenError::Malformed),
        }
    }
}

impl fmt::Display for BackendToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.block {
            0 => write!(f, "{}", self.millis),
            block => write!(f, "{}.{block:02}", self.millis),
        }
    }
}

impl fmt::Debug for BackendToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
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
            Err(InvalidTokenError::OutOfRange {
                token,
                max: Self::MAX.0,
            })
        }
    }

    /// Returns the token as an integer.
    pub const fn get(self) -> u64 {
        self.0
    }

    /// Returns the millisecond `T` that this token belongs to.
    pub const fn millis(self) -> u64 {
        self.0 / TOKENS_PER_MILLISECOND as u64
    }
}

impl fmt::Display for FencingToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, f)
    }
}

impl fmt::Debug for FencingToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fencing_tokens(hold: BackendToken) -> Vec<FencingToken> {
        (0..).map_while(|n| hold.fencing_token(n)).collect()
    }

    #[test]
    fn tokens_of_a_hold_increase_and_stay_below_those_of_the_next_hold() {
        let mut hold = BackendToken::try_new(7).unwrap();
        let mut counts = Vec::new();

        for clock_ms in [7; 64].into_iter().chain([11, 0]) {
            let next = hold.next(clock_ms).unwrap();
            let tokens = fencing_tokens(hold);
            assert!(tokens.is_sorted_by(|a, b| a < b));
            assert!(tokens.last() < Some(&next.first()) && hold < next);
            assert!(tokens.iter().all(|token| hold.contains(*token)));
            assert!(!hold.contains(next.first()) && !next.contains(tokens[tokens.len() - 1]));

            counts.push(tokens.len());
            hold = next;
        }

        assert_eq!(counts, [&[1024][..], &[32; 64], &[1024]].concat());
    }

    #[test]
    fn tokens_keep_to_the_clock_at_30_000_grants_a_second() {
        for grants_per_ms in 1..=30 {
            let mut hold = BackendToken::MIN;
            for clock_ms in 2..10_000 {
                for _ in 0..grants_per_ms {
                    hold = hold.next(clock_ms).unwrap();
                }
                assert!(hold.millis() <= clock_ms + 1, "{hold} at {clock_ms}");
            }
        }
    }

    #[test]
    fn a_token_is_read_back_from_its_text_and_from_its_first_fencing_token() {
        for text in ["7", "7.01", "7.31", "8796093022207.31"] {
            let hold: BackendToken = text.parse().unwrap();
            assert_eq!(hold.to_string(), text);
            assert_eq!(BackendToken::starting_at(hold.first().get()), Ok(hold));
        }

        for text in [
            "", "0", "7.", "7.1", "7.00", "7.32", "7.001", ".01", "7.01.01",
        ] {
            assert!(text.parse::<BackendToken>().is_err(), "{text}");
        }
        assert!(BackendToken::starting_at(7 * 1024 + 1).is_err());
    }

    #[test]
    fn the_largest_token_is_exact_in_a_double() {
        let last_block = BackendToken::with_block(MAX_MILLIS, LAST_BLOCK).unwrap();
        for hold in [BackendToken::MAX, last_block] {
            assert_eq!(fencing_tokens(hold).last(), Some(&FencingToken::MAX));
            assert!(hold.next(0).is_err());
        }
        assert_eq!(FencingToken::MAX.get(), (1 << 53) - 1);
    }

    #[test]
    fn zero_and_too_large_tokens_are_rejected() {
        assert!(BackendToken::try_new(0).is_err() && BackendToken::try_new(1 << 43).is_err());
        assert!(FencingToken::try_new(0).is_err() && FencingToken::try_new(1 << 53).is_err());
        assert!(FencingToken::try_new(1).is_ok() && FencingToken::try_new((1 << 53) - 1).is_ok());
    }
}
