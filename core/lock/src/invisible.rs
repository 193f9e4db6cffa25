//! Characters that nobody sees. Editors, shells and web pages add them to files and settings.

use std::{ffi::OsString, fmt};

/// An invisible character at the start or the end of a text.
///
/// Its `Display` output continues a sentence whose subject is that text. It quotes nothing else of
/// it, so it may describe a secret.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct StrayCharacter {
    character: char,
    is_first: bool,
}

impl StrayCharacter {
    /// Finds one at either end of `text`.
    pub fn find(text: &str) -> Option<Self> {
        let ends = [
            (text.chars().next()?, true),
            (text.chars().next_back()?, false),
        ];
        let (character, is_first) = ends.into_iter().find(|&(it, _)| is_invisible(it))?;
        Some(Self {
            character,
            is_first,
        })
    }
}

impl fmt::Display for StrayCharacter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.is_first { "starts" } else { "ends" })?;
        match self.character {
            ' ' => f.write_str(" with a space"),
            '\t' => f.write_str(" with a tab"),
            '\n' => f.write_str(" with a line break"),
            '\r' => f.write_str(" with a carriage return"),
            '\u{feff}' => f.write_str(" with a byte order mark"),
            other => write!(
                f,
                " with the invisible character U+{:04X}",
                u32::from(other)
            ),
        }
    }
}

/// Returns whether a character is whitespace, a control character, a soft hyphen, a mark of text
/// direction, or has no width.
pub fn is_invisible(character: char) -> bool {
    character.is_whitespace()
        || character.is_control()
        || matches!(
            character,
            '\u{ad}' | '\u{200b}'..='\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2060}'..='\u{2069}' | '\u{feff}'
        )
}

/// Removes the invisible characters from both ends of `text`.
pub fn trim(text: &str) -> &str {
    text.trim_matches(is_invisible)
}

/// Names the arguments and Pawl's variables that have a [`StrayCharacter`], each in a line of its
/// own. A program adds this to a usage error, which such a character may have caused.
pub fn stray_setting_notes(
    arguments: impl Iterator<Item = OsString>,
    variables: impl Iterator<Item = (OsString, OsString)>,
) -> String {
    let arguments = arguments
        .enumerate()
        .map(|(index, value)| (format!("argument {index}"), value));
    let variables = variables.filter_map(|(name, value)| {
        let name = name.into_string().ok()?;
        name.starts_with("PAWL_").then_some((name, value))
    });

    let note = |(name, value): (String, OsString)| {
        let stray = StrayCharacter::find(&value.to_string_lossy())?;
        Some(format!("note: {} {stray}\n", name.escape_debug()))
    };
    arguments.chain(variables).filter_map(note).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_ends_of_a_text_count() {
        let describe = |text| StrayCharacter::find(text).map(|stray| stray.to_string());

        for clean in ["", "a", "a b", "é\u{200c}é"] {
            assert_eq!(describe(clean), None);
        }
        for (text, expected) in [
            ("a ", "ends with a space"),
            ("a\r", "ends with a carriage return"),
            ("\u{feff}a\n", "starts with a byte order mark"),
            ("\u{a0}a", "starts with the invisible character U+00A0"),
            ("a\u{200b}", "ends with the invisible character U+200B"),
        ] {
            assert_eq!(describe(text).as_deref(), Some(expected));
            assert_eq!(trim(text), "a");
        }
    }
}
