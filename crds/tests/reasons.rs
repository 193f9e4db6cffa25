//! Tests that each reason of a condition or finding is declared, emitted and documented.

#![allow(clippy::unwrap_used, clippy::panic, reason = "helpers of tests")]

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use pawl_crds::conditions::reasons;
use regex_lite::Regex;

/// The source files that emit reasons.
const SOURCES: [&str; 4] = [
    "backends/src",
    "sidecar/src/engine",
    "sidecar/src/policy",
    "operator/src/policy",
];

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

/// The text of all files below a folder, without tests.
fn sources(folder: &Path, text: &mut String) {
    for entry in fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        let name = path.file_stem().unwrap().to_string_lossy().into_owned();
        if name == "tests" {
            continue;
        }
        if path.is_dir() {
            sources(&path, text);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let file = fs::read_to_string(&path).unwrap();
            let (code, _) = file
                .split_once("#[cfg(test)]\nmod tests {")
                .unwrap_or((&file, ""));
            text.push_str(code);
        }
    }
}

/// Every reason that the code emits, as a constant or as a text. Comparisons do not count: constants after `==` or
/// `!=`, and those in a list.
fn emitted() -> BTreeSet<String> {
    let mut text = String::new();
    for folder in SOURCES {
        sources(&root().join(folder), &mut text);
    }
    let compared = Regex::new(r"[!=]=\s*reasons::[A-Z_]+|\[\s*reasons::[^\]]*\]").unwrap();
    let text = compared.replace_all(&text, "");
    let constant = Regex::new(r"reasons::([A-Z][A-Z_]+)").unwrap();
    let by_constant = constant.captures_iter(&text).map(|found| {
        let declared = reasons::ALL.iter().find(|(name, _)| *name == &found[1]);
        declared.unwrap().1.to_owned()
    });
    let literal =
        Regex::new(r#"(?:reason: |with_reason\(|finding\(\s*|=> )"([A-Z][a-z]+(?:[A-Z][a-z]+)+)""#)
            .unwrap();
    let as_text = literal
        .captures_iter(&text)
        .map(|found| found[1].to_owned());
    by_constant.chain(as_text).collect()
}

#[test]
fn each_reason_is_declared_emitted_and_documented() {
    let declared: BTreeSet<_> = reasons::ALL
        .iter()
        .map(|(_, text)| (*text).to_owned())
        .collect();
    assert_eq!(
        declared.len(),
        reasons::ALL.len(),
        "a reason is declared twice"
    );
    // Words that describe a policy's state and class, which appear in the same documents.
    let emitted: BTreeSet<_> = emitted()
        .into_iter()
        .filter(|reason| reason != "BestEffort")
        .collect();
    assert_eq!(
        emitted, declared,
        "the emitted reasons and those declared in crds/src/conditions.rs"
    );
    let page = fs::read_to_string(root().join("docs/troubleshooting.md")).unwrap();
    let (_, section) = page.split_once("\n## Reasons\n").unwrap();
    let (section, _) = section.split_once("\n## ").unwrap();
    let names = section
        .lines()
        .filter_map(|line| line.strip_prefix("- ")?.split_once(": "))
        .flat_map(|(names, _)| names.split(", "));
    let documented: BTreeSet<_> = names.map(|name| name.replace('`', "")).collect();
    assert_eq!(
        documented, declared,
        "the reasons in docs/troubleshooting.md and the declared ones"
    );
}
