//! Translates a position in a document to one in the file that the document was cut from.

use std::borrow::Cow;

use serde_saphyr::{Localizer, Location};

/// What precedes a document in its file.
#[derive(Clone, Copy, Default)]
pub(super) struct DocumentOffset {
    pub(super) lines: u64,
    /// The number of characters before the document in its first line.
    pub(super) columns: u64,
}

impl DocumentOffset {
    /// Formats a position in the document for a message. Lines and columns count from 1.
    pub(super) fn describe(self, line: u64, column: u64) -> String {
        let columns = if line == 1 { self.columns } else { 0 };
        format!("line {}, column {}", self.lines + line, columns + column)
    }

    pub(super) fn describe_location(self, location: Location) -> String {
        self.describe(location.line(), location.column())
    }
}

impl Localizer for DocumentOffset {
    fn attach_location<'a>(&self, base: Cow<'a, str>, location: Location) -> Cow<'a, str> {
        if location == Location::UNKNOWN {
            return base;
        }
        format!("{base} at {}", self.describe_location(location)).into()
    }
}
