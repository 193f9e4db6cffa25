//! Formats names, ages and tables for a terminal.

use std::{fmt::Display, iter, time::Duration};

use pawl_lock::invisible::is_invisible;

use crate::duration;

/// The text of a cell that has no value.
pub(crate) const EMPTY_CELL: &str = "-";

/// Formats a number of milliseconds as a duration in whole seconds.
pub(crate) fn format_millis(millis: u64) -> String {
    duration::format(Duration::from_secs(millis / 1_000))
}

/// Escapes the invisible characters but the space, because somebody else's key or name could
/// otherwise start a line or reverse its direction. The joiners are part of many scripts.
pub(crate) fn printable(text: &str) -> String {
    let mut printed = String::with_capacity(text.len());
    for character in text.chars() {
        if is_invisible(character) && !matches!(character, ' ' | '\u{200c}' | '\u{200d}') {
            printed.extend(character.escape_unicode());
        } else {
            printed.push(character);
        }
    }
    printed
}

/// Formats rows as left-aligned columns. Returns `None` if there are no rows.
pub(crate) fn format_table<const N: usize>(
    header: [&str; N],
    rows: impl Iterator<Item = [String; N]>,
) -> Option<String> {
    let rows: Vec<_> = rows.collect();
    display_table(header, rows.into_iter()).map(|table| table.to_string())
}

/// Like [`format_table`], for a table that is too long to keep in memory. It iterates over the
/// rows twice.
pub(crate) fn display_table<const N: usize>(
    header: [&str; N],
    rows: impl Iterator<Item = [String; N]> + Clone,
) -> Option<impl Display> {
    rows.clone().next()?;
    let rows = rows.map(|row| row.map(|cell| printable(&cell)));
    let rows = iter::once(header.map(String::from)).chain(rows);

    let widths = rows.clone().fold([0; N], |widths, row| {
        std::array::from_fn(|column| widths[column].max(row[column].chars().count()))
    });

    Some(std::fmt::from_fn(move |f| {
        for (number, row) in rows.clone().enumerate() {
            let cells: [String; N] =
                std::array::from_fn(|column| format!("{:1$}", row[column], widths[column]));
            let separator = if number == 0 { "" } else { "\n" };
            write!(f, "{separator}{}", cells.join("  ").trim_end())?;
        }
        Ok(())
    }))
}
