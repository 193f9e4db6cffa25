//! Prints lines for the user. Unlike `println!`, this does not panic if the reader has closed the
//! pipe, as `head` does. The command then still writes its files and stops its children.

use std::fmt::Display;
use std::io::{self, Write as _};

use comfy_table::{CellAlignment, LineStyle, Table, presets::UTF8_HORIZONTAL_ONLY};

/// A table column: its header, and a function that formats its cell for a row.
pub(crate) type TableColumn<T> = (&'static str, fn(&T) -> String);

/// Writes a line to standard output.
pub(crate) fn print_stdout(line: impl Display) {
    let _ = writeln!(io::stdout(), "{line}");
}

/// Writes a line to standard error.
pub(crate) fn print_stderr(line: impl Display) {
    let _ = writeln!(io::stderr(), "{line}");
}

/// Formats results as a table for the terminal.
pub(crate) fn format_table<T, const N: usize>(columns: &[TableColumn<T>; N], rows: &[T]) -> Table {
    let cells = |row| columns.map(|(_, cell)| cell(row));
    let mut table = Table::new();
    table
        .load_style(UTF8_HORIZONTAL_ONLY.row_separator(LineStyle::none()))
        .set_header(columns.map(|(header, _)| header))
        .add_rows(rows.iter().map(cells));

    // Every column but the first holds numbers.
    for column in table.column_iter_mut().skip(1) {
        column.set_cell_alignment(CellAlignment::Right);
        column.set_padding((0, 1));
    }

    table
}
