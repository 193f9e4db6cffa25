//! Reads examples from the documentation, so that tests run what a reader would copy.

use crate::chart::{read_file, repo_root};

/// Returns the first code block of a page that contains `text`.
pub fn code_block(page: &str, text: &str) -> String {
    let markdown = read_file(&repo_root().join(page));
    let mut blocks = markdown.split("```").skip(1).step_by(2);
    let block = blocks.find(|block| block.contains(text));
    let block = block.unwrap_or_else(|| panic!("{page} has no code block with {text}"));

    let (_language, code) = block.split_once('\n').expect("a code block has lines");
    code.to_owned()
}
