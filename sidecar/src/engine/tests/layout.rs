//! Checks that the imports between the engine's subjects point one way.

use std::{fs, path::Path};

use walkdir::WalkDir;

/// The order of the engine's module documentation.
const SUBJECTS: [&str; 12] = [
    "calls", "backend", "slots", "leases", "waiters", "checks", "inspect", "runs", "permits",
    "breaks", "policies", "driver",
];

/// Returns the words of a file's imports from this crate.
fn imported_names(source: &str) -> Vec<&str> {
    let imports = source.split("\nuse ").skip(1);
    imports
        .filter(|import| import.starts_with("crate::") || import.starts_with("super::"))
        .filter_map(|import| import.split(';').next())
        .flat_map(|import| import.split(|it: char| !it.is_alphanumeric() && it != '_'))
        .collect()
}

#[test]
fn a_subject_imports_only_earlier_ones() {
    let engine = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/engine");

    for (position, subject) in SUBJECTS.into_iter().enumerate() {
        let folder = WalkDir::new(engine.join(subject)).min_depth(1).into_iter();
        let paths = folder.flatten().map(walkdir::DirEntry::into_path);
        let root = engine.join(format!("{subject}.rs"));
        assert!(root.is_file(), "{subject}");
        let paths = paths.chain([root]);

        for path in paths.filter(|path| path.is_file()) {
            let source = fs::read_to_string(&path).unwrap();
            let later = &SUBJECTS[position + 1..];
            let upward = imported_names(&source)
                .into_iter()
                .find(|name| later.contains(name));
            assert_eq!(upward, None, "{}", path.display());
        }
    }
}
