//! Reasons to refuse a pod.

use std::fmt::Display;

/// The maximum number of characters of user input that a refusal quotes.
const MAX_SHOWN: usize = 64;
/// The maximum number of reasons in one response.
const MAX_REASONS: usize = 20;

/// One reason to refuse a pod.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{at}: {problem}; {remedy}")]
pub struct Refusal {
    at: String,
    problem: String,
    remedy: String,
}

impl Refusal {
    /// Creates a refusal. `location` is the offending annotation or field, `problem` says what is
    /// wrong with it, and `remedy` how to fix it.
    pub(super) fn new(at: impl Display, problem: impl Display, remedy: impl Display) -> Self {
        Self {
            at: at.to_string(),
            problem: problem.to_string(),
            remedy: remedy.to_string(),
        }
    }
}

/// Joins the refusals into one message for the user, listing at most [`MAX_REASONS`] of them.
pub(super) fn joined(refusals: &[Refusal]) -> String {
    let mut told: Vec<String> = refusals
        .iter()
        .take(MAX_REASONS)
        .map(ToString::to_string)
        .collect();
    if refusals.len() > MAX_REASONS {
        told.push(format!("and {} more", refusals.len() - MAX_REASONS));
    }

    told.join(" | ")
}

/// Quotes user input for a message, truncating it and replacing control characters with spaces.
pub(super) fn shown(text: &str) -> String {
    let mut short: String = text
        .chars()
        .map(|c| if c.is_control() { ' ' } else { c })
        .take(MAX_SHOWN)
        .collect();
    if text.chars().count() > MAX_SHOWN {
        short.push('…');
    }

    format!("`{short}`")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_has_a_bounded_length() {
        assert_eq!(shown("a\nb"), "`a b`");
        assert_eq!(shown(&"x".repeat(99)).chars().count(), MAX_SHOWN + 3);

        let many = vec![Refusal::new("a", "b", "c"); 23];
        assert!(joined(&many).ends_with("| and 3 more"));
    }
}
