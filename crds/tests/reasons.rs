//! Tests that each reason of a condition or finding is declared, emitted and documented.

#![allow(clippy::unwrap_used, clippy::panic, reason = "test helpers")]

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use regex_lite::Regex;

/// The directories whose code emits reasons.
const SOURCE_DIRS: [&str; 4] = [
    "backends/src",
    "sidecar/src/engine",
    "sidecar/src/policy",
    "operator/src/policy",
];

/// The files that declare reasons.
const DECLARING_FILES: [&str; 2] = [
    "core/lock/src/backend/status_reasons.rs",
    "crds/src/conditions.rs",
];

/// Returns the name and the value of each declared reason.
fn declared_reasons() -> Vec<(String, String)> {
    let [backend, conditions] =
        DECLARING_FILES.map(|file| fs::read_to_string(repo_root().join(file)).unwrap());
    let (_, conditions) = conditions.split_once("pub mod reasons").unwrap();

    let constant = Regex::new(r#"pub const (\w+): &str = "(\w+)""#).unwrap();
    constant
        .captures_iter(&(backend + conditions))
        .map(|captures| (captures[1].to_owned(), captures[2].to_owned()))
        .collect()
}

fn repo_root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

/// Appends the Rust code under `dir` to `text`, excluding tests.
fn append_sources(dir: &Path, text: &mut String) {
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        let name = path.file_stem().unwrap().to_string_lossy().into_owned();
        if name == "tests" {
            continue;
        }

        if path.is_dir() {
            append_sources(&path, text);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let file = fs::read_to_string(&path).unwrap();
            let (code, _) = file
                .split_once("#[cfg(test)]\nmod tests {")
                .unwrap_or((&file, ""));
            text.push_str(code);
        }
    }
}

/// Returns every reason that the code emits, either as a constant or as a string literal.
fn emitted_reasons() -> BTreeSet<String> {
    let mut text = String::new();
    for dir in SOURCE_DIRS {
        append_sources(&repo_root().join(dir), &mut text);
    }

    // A constant after `==` or `!=`, or in a list, is part of a comparison and is not emitted.
    let comparison = Regex::new(r"[!=]=\s*\w*reasons::[A-Z_]+|\[\s*\w*reasons::[^\]]*\]").unwrap();
    let text = comparison.replace_all(&text, "");

    let all = declared_reasons();
    let constant = Regex::new(r"reasons::([A-Z][A-Z_]+)").unwrap();
    let from_constants = constant.captures_iter(&text).map(|captures| {
        let declared = all.iter().find(|(name, _)| *name == captures[1]);
        let (_, reason) = declared.unwrap();
        reason.clone()
    });

    let literal =
        Regex::new(r#"(?:reason: |with_reason\(|finding\(\s*|=> )"([A-Z][a-z]+(?:[A-Z][a-z]+)+)""#)
            .unwrap();
    let from_literals = literal
        .captures_iter(&text)
        .map(|captures| captures[1].to_owned());

    from_constants.chain(from_literals).collect()
}

#[test]
fn each_reason_is_declared_emitted_and_documented() {
    let all = declared_reasons();
    let declared: BTreeSet<_> = all.iter().map(|(_, text)| text.clone()).collect();
    assert_eq!(declared.len(), all.len(), "a reason is declared twice");

    // `BestEffort` is a backend's safety class and not a reason, but it matches the pattern for
    // string literals.
    let emitted: BTreeSet<_> = emitted_reasons()
        .into_iter()
        .filter(|reason| reason != "BestEffort")
        .collect();
    assert_eq!(
        emitted, declared,
        "the emitted reasons differ from those declared in {DECLARING_FILES:?}"
    );

    let page = fs::read_to_string(repo_root().join("docs/troubleshooting.md")).unwrap();
    let (_, section) = page.split_once("\n## Reasons\n").unwrap();
    let (section, _) = section.split_once("\n## ").unwrap();
    let names = section
        .lines()
        .filter_map(|line| line.strip_prefix("- ")?.split_once(": "))
        .flat_map(|(names, _)| names.split(", "));
    let documented: BTreeSet<_> = names.map(|name| name.replace('`', "")).collect();
    assert_eq!(
        documented, declared,
        "the reasons in docs/troubleshooting.md differ from the declared ones"
    );
}
