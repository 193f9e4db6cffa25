//! Patterns that select keys: `account/*`, `orders/**`.

use std::fmt;

use crate::pattern::is_match;

/// The maximum length of a pattern, in characters.
const MAX_LENGTH: usize = 253;

/// Matches a well-formed key pattern. A segment is either `*`, or key characters mixed with single
/// stars. Slashes may be repeated, as in URLs. `**` is allowed only as the last segment.
pub(crate) const GRAMMAR: &str = "^([*][*]|([*]|[*]?[^*/[:cntrl:]]([*]?[^*/[:cntrl:]])*[*]?)(/+([*]|[*]?[^*/[:cntrl:]]([*]?[^*/[:cntrl:]])*[*]?))*(/+[*][*])?)$";
/// Matches a `.` or `..` segment, which a key cannot contain.
pub(crate) const DOT_SEGMENT: &str = "(^|/)[.][.]?(/|$)";

/// A pattern that selects keys.
///
/// Slashes separate segments. `*` matches zero or more characters within one segment, so a segment
/// that is only `*` matches any single segment. `**` matches one or more whole segments, and is
/// allowed only as the last segment. All other characters match themselves, byte by byte.
///
/// Matching does not allocate. In the worst case, it takes time proportional to the key's length
/// times the pattern's length.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct KeyPattern {
    text: Box<str>,
}

/// Why a string is not a valid key pattern.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum KeyPatternError {
    /// The pattern is empty or longer than 253 characters.
    #[error("a key pattern must be 1 to 253 characters long")]
    Length,
    /// The pattern contains a control character, starts or ends with a slash, or uses `**` other
    /// than as the whole last segment.
    #[error(
        "a key pattern must not contain control characters or start or end with /, and may use ** \
         only as the last segment"
    )]
    Grammar,
    /// A segment is `.` or `..`.
    #[error("a key pattern must not contain a . or .. segment, because keys cannot contain one")]
    DotSegment,
}

impl KeyPattern {
    /// Validates `text` and creates a pattern from it.
    ///
    /// # Errors
    /// Returns a [`KeyPatternError`] for the same strings that the API server rejects in
    /// `spec.keys.allow`.
    pub fn try_new(text: &str) -> Result<Self, KeyPatternError> {
        if text.is_empty() || text.chars().count() > MAX_LENGTH {
            Err(KeyPatternError::Length)
        } else if !is_match(GRAMMAR, text) {
            Err(KeyPatternError::Grammar)
        } else if is_match(DOT_SEGMENT, text) {
            Err(KeyPatternError::DotSegment)
        } else {
            Ok(Self { text: text.into() })
        }
    }

    /// Returns the pattern as it was written.
    pub fn as_str(&self) -> &str {
        &self.text
    }

    /// Returns whether the pattern matches the whole of `key`.
    pub fn matches(&self, key: &str) -> bool {
        let mut segments = key.split('/');
        for pattern in self.text.split('/') {
            let Some(segment) = segments.next() else {
                return false;
            };
            if pattern == "**" {
                return true;
            }
            if !segment_matches(pattern.as_bytes(), segment.as_bytes()) {
                return false;
            }
        }

        segments.next().is_none()
    }
}

/// Matches one segment of a key against one segment of a pattern.
///
/// A star first matches nothing. On a mismatch, the most recent star consumes one more byte, and
/// matching resumes after it. Earlier stars never need to be revisited.
fn segment_matches(pattern: &[u8], segment: &[u8]) -> bool {
    let mut pattern_pos = 0;
    let mut segment_pos = 0;
    // The position of the most recent star, and the position in `segment` at which its match ends.
    let mut backtrack: Option<(usize, usize)> = None;

    while segment_pos < segment.len() {
        if pattern_pos < pattern.len() && pattern[pattern_pos] == b'*' {
            backtrack = Some((pattern_pos, segment_pos));
            pattern_pos += 1;
        } else if pattern_pos < pattern.len() && pattern[pattern_pos] == segment[segment_pos] {
            pattern_pos += 1;
            segment_pos += 1;
        } else if let Some((star_pos, match_end)) = backtrack {
            backtrack = Some((star_pos, match_end + 1));
            pattern_pos = star_pos + 1;
            segment_pos = match_end + 1;
        } else {
            return false;
        }
    }

    pattern[pattern_pos..].iter().all(|byte| *byte == b'*')
}

impl fmt::Display for KeyPattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn pattern(text: &str) -> KeyPattern {
        KeyPattern::try_new(text).unwrap()
    }

    #[test]
    fn single_star_does_not_match_across_segments() {
        for (text, matching_keys, other_keys) in [
            (
                "account/*",
                vec!["account/42", "account/x.y"],
                vec!["account", "account/42/card", "accounts/42", "Account/42"],
            ),
            (
                "account/**",
                vec!["account/42", "account/42/card"],
                vec!["account", "accounts/42"],
            ),
            ("**", vec!["a", "a/b/c"], vec![]),
            ("*", vec!["a"], vec!["a/b"]),
            ("*/b", vec!["a/b"], vec!["b", "a/a/b"]),
            ("a*c", vec!["ac", "abc", "abcc"], vec!["a/c", "acd", "bac"]),
            ("*a*b*", vec!["ab", "xaxbx", "aab"], vec!["ba", "a"]),
            (
                "job-*-daily",
                vec!["job-1-daily", "job--daily"],
                vec!["job-daily", "job-1-daily2"],
            ),
            (
                "mail/*@example.com",
                vec!["mail/ann+x@example.com"],
                vec!["mail/ann@example.org"],
            ),
            (
                "https://*/**",
                vec!["https://a.b/c", "https://a.b//"],
                vec!["https:/a.b/c", "https://a.b"],
            ),
            ("a b=\u{fc}?", vec!["a b=\u{fc}?"], vec!["a b=u\u{308}?"]),
            ("plain", vec!["plain"], vec!["plain/x", "plai", "plainer"]),
        ] {
            let pattern = pattern(text);
            for key in matching_keys {
                assert!(pattern.matches(key), "{text} should match {key}");
            }
            for key in other_keys {
                assert!(!pattern.matches(key), "{text} should not match {key}");
            }
        }
    }

    #[test]
    fn invalid_patterns_are_rejected() {
        use KeyPatternError::*;

        let long = "a".repeat(254);
        for (text, error) in [
            ("", Length),
            (long.as_str(), Length),
            ("/", Grammar),
            ("a/", Grammar),
            ("/a", Grammar),
            ("a//", Grammar),
            ("//a", Grammar),
            ("**/a", Grammar),
            ("a/**/b", Grammar),
            ("a**", Grammar),
            ("***", Grammar),
            ("a\tb", Grammar),
            ("a\n", Grammar),
            ("..", DotSegment),
            ("a/./b", DotSegment),
            ("a/..", DotSegment),
        ] {
            assert_eq!(KeyPattern::try_new(text), Err(error), "{text:?}");
        }
    }

    /// Translates a pattern to an equivalent regular expression, as a reference implementation.
    fn reference_regex(text: &str) -> regex_lite::Regex {
        let (head, tail) = match text.strip_suffix("**") {
            Some(head) => (head, ".*"),
            None => (text, ""),
        };
        let head = head.replace('.', "[.]").replace('*', "[^/]*");
        regex_lite::Regex::new(&format!("^{head}{tail}$")).unwrap()
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(2_000))]

        #[test]
        fn matching_agrees_with_the_reference_regex(
            text in "[ab*]{1,4}(/[ab.*]{1,4}){0,2}(/[*][*])?",
            key in "[ab.]{1,5}(/[ab]{1,4}){0,3}",
        ) {
            if let Ok(pattern) = KeyPattern::try_new(&text) {
                prop_assert_eq!(pattern.matches(&key), reference_regex(&text).is_match(&key));
            }
        }

        #[test]
        fn every_key_matches_itself(key in "[A-Za-z0-9_:@-]{1,20}(/[A-Za-z0-9_:@-]{1,20}){0,4}") {
            prop_assert!(pattern(&key).matches(&key));
        }

        #[test]
        fn never_panics(text in ".{0,30}", key in ".{0,30}") {
            if let Ok(pattern) = KeyPattern::try_new(&text) {
                pattern.matches(&key);
            }
        }
    }
}
