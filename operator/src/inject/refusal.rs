//! Reasons to refuse a pod.

use std::fmt::Display;

/// The maximum number of characters of user input that a refusal quotes.
const MAX_QUOTED_CHARS: usize = 64;
/// The maximum number of reasons in one response.
const MAX_REASONS: usize = 20;

/// One reason to refuse a pod.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{location}: {problem}; {remedy}")]
pub struct PodRefusal {
    location: String,
    problem: String,
    remedy: String,
}

impl PodRefusal {
    /// Creates a refusal. `location` is the offending annotation or field, `problem` says what is
    /// wrong with it, and `remedy` how to fix it.
    pub(super) fn new(location: impl Display, problem: impl Display, remedy: impl Display) -> Self {
        Self {
            location: location.to_string(),
            problem: problem.to_string(),
            remedy: remedy.to_string(),
        }
    }
}

/// Joins the refusals into one message for the user, listing at most [`MAX_REASONS`] of them.
pub(super) fn format_refusals(refusals: &[PodRefusal]) -> String {
    let mut reasons: Vec<String> = refusals
        .iter()
        .take(MAX_REASONS)
        .map(ToString::to_string)
        .collect();
    if refusals.len() > MAX_REASONS {
        reasons.push(format!("and {} more", refusals.len() - MAX_REASONS));
    }

    reasons.join(" | ")
}

/// Quotes user input for a message, truncating it and replacing control characters with spaces.
pub(super) fn quote(text: &str) -> String {
    let mut truncated: String = text
        .chars()
        .map(|c| if c.is_control() { ' ' } else { c })
        .take(MAX_QUOTED_CHARS)
        .collect();
    if text.chars().count() > MAX_QUOTED_CHARS {
        truncated.push('…');
    }

    format!("`{truncated}`")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_has_a_bounded_length() {
        assert_eq!(quote("a\nb"), "`a b`");
        // The two backticks and the ellipsis add three characters.
        assert_eq!(quote(&"x".repeat(99)).chars().count(), MAX_QUOTED_CHARS + 3);

        let many = vec![PodRefusal::new("a", "b", "c"); MAX_REASONS + 3];
        assert!(format_refusals(&many).ends_with("| and 3 more"));
    }
}
