//! Stores the results in a file, and publishes them to the pages in `docs`.

use std::{collections::BTreeMap, fs, io::ErrorKind, path::Path};

use pawl_kit::clock::Clock;
use serde::{Deserialize, Serialize};

use crate::{Error, table};

/// The name of the file with the results.
pub const FILE: &str = "bench.json";

type Table = fn(&Results) -> String;

/// The pages in `docs`, each with the function that renders its table.
const PAGES: [(&str, Table); 2] = [
    ("performance.md", table::ten),
    ("development/measurements.md", table::whole),
];

/// The markers that enclose the generated part of a page.
const START: &str = "<!-- bench -->\n";
const END: &str = "<!-- end -->";

/// The latest result for each row of the table.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Results {
    /// The processor and its number of cores.
    pub machine: String,
    /// The results, keyed by row id.
    pub figures: BTreeMap<String, Figure>,
}

/// The result for one row.
#[derive(Debug, Serialize, Deserialize)]
pub struct Figure {
    /// The value, in the unit of its row.
    pub value: f64,
    /// What the value was computed from, such as the two sides of a ratio.
    pub details: String,
    /// The date of the measurement, as `YYYY-MM-DD`.
    pub date: String,
}

impl Figure {
    /// Creates a result dated today.
    pub fn new(value: f64, details: impl Into<String>) -> Self {
        let mut date = Clock::system().wall().to_string();
        date.truncate("2026-01-01".len());
        let details = details.into();

        Self {
            value,
            details,
            date,
        }
    }
}

impl Results {
    /// Reads the results in `dir`. Returns empty results if the file is missing.
    pub fn read(folder: &Path) -> Result<Self, Error> {
        let file = folder.join(FILE);
        match fs::read(&file) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(Self::default()),
            read => serde_json::from_slice(&read?)
                .map_err(|error| format!("{}: {error}; remove the file", file.display()).into()),
        }
    }

    /// Writes the results to `dir`, replacing the file.
    pub fn write(&self, folder: &Path) -> Result<(), Error> {
        Ok(fs::write(
            folder.join(FILE),
            serde_json::to_string_pretty(self)? + "\n",
        )?)
    }
}

/// Merges the results in `from` into the tables of the pages in `docs`. Rows that were not measured
/// keep their published values.
pub fn publish(from: &Path, docs: &Path) -> Result<(), Error> {
    let new = Results::read(from)?;
    if new.figures.is_empty() {
        return Err(format!("no results in {}: run `make bench` first", from.display()).into());
    }

    let folder = docs.join("performance");
    let mut published = Results::read(&folder)?;
    published.machine = new.machine;
    published.figures.extend(new.figures);

    for (page, table) in PAGES {
        let page = docs.join(page);
        let made = render(&fs::read_to_string(&page)?, &table(&published))?;
        fs::write(&page, made)?;
    }
    published.write(&folder)
}

/// Returns `page` with the part between the markers replaced by `table`.
fn render(page: &str, table: &str) -> Result<String, Error> {
    let missing = || format!("the page needs the lines {START} and {END}");
    let (before, rest) = page.split_once(START).ok_or_else(missing)?;
    let (_, after) = rest.split_once(END).ok_or_else(missing)?;
    Ok([before, START, table, END, after].concat())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_the_pages_have_the_published_results() {
        let docs = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs");
        let results = Results::read(&docs.join("performance")).unwrap();
        for (name, table) in PAGES {
            let page = fs::read_to_string(docs.join(name)).unwrap();
            let made = render(&page, &table(&results)).unwrap();
            expect_test::expect_file![docs.join(name)].assert_eq(&made);
        }
    }

    #[test]
    fn publishing_some_rows_keeps_the_others() {
        let run = tempfile::tempdir().unwrap();
        let docs = tempfile::tempdir().unwrap();
        for folder in ["performance", "development"] {
            fs::create_dir(docs.path().join(folder)).unwrap();
        }
        let [short, page] = PAGES.map(|(name, _)| docs.path().join(name));
        for page in [&short, &page] {
            fs::write(page, format!("a\n{START}old\n{END}\nb")).unwrap();
        }

        assert!(publish(run.path(), docs.path()).is_err());

        for (id, value) in [("ready", 7.0), ("program", 8.0), ("ready", 9.0)] {
            let figures = [(id.to_owned(), Figure::new(value, ""))].into();
            let machine = String::new();
            Results { machine, figures }.write(run.path()).unwrap();
            publish(run.path(), docs.path()).unwrap();
        }

        assert!(fs::read_to_string(short).unwrap().contains("| 9 ms |"));
        let text = fs::read_to_string(page).unwrap();
        assert!(
            text.contains("| 9 ms |") && text.contains("| 8 MB |"),
            "{text}"
        );
        assert!(text.starts_with("a\n") && text.ends_with("\nb") && !text.contains("old\n"));
    }
}
