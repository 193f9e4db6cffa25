//! Finds a pipeline in the line of `-c`. `/bin/sh` reports only the exit code of a pipeline's last
//! command, so a run that has failed would be marked as done.

/// Returns whether a shell's command line has a `|` that is neither quoted nor a part of `||`.
///
/// When in doubt, it does: for a pattern of `case`, and for any `|` after the start of a comment, a
/// here-document or a command substitution in double quotes, where quotes follow other rules.
pub(super) fn has_pipeline(line: &str) -> bool {
    let mut quote = None;
    let mut rest = line.chars();

    while let Some(character) = rest.next() {
        let next = rest.clone().next();
        match (quote, character, next) {
            (Some(open), _, _) if open == character => quote = None,
            (Some('\''), _, _) => {}
            (_, '\\', _) | (None, '|' | '>', Some('|')) => _ = rest.next(),
            (Some(_), '`', _)
            | (Some(_), '$', Some('('))
            | (None, '#', _)
            | (None, '<', Some('<')) => return has_bar(rest.as_str()),
            (None, '\'' | '"', _) => quote = Some(character),
            (None, '|', _) => return true,
            _ => {}
        }
    }

    false
}

fn has_bar(text: &str) -> bool {
    text.split("||").any(|part| part.contains('|'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_unquoted_bar_is_a_pipe() {
        for line in [
            "a | b",
            "a|b",
            "a || b | c",
            "a '|' \"it's\" | b",
            "a $(b | c)",
            "a \"$(b \"c\" | d)\"",
            "a \"`b | c`\"",
            "a '\\' | b",
            "# it's late\na | b # isn't it",
        ] {
            assert!(has_pipeline(line), "{line}");
        }

        for line in [
            "a",
            "a || b",
            "a >| b",
            "grep 'a|b' c",
            "psql -c \"SELECT a | b\"",
            "a \\| b",
            "a \"\\\"|\"",
            "a \"$(date)\" || b",
        ] {
            assert!(!has_pipeline(line), "{line}");
        }
    }
}
