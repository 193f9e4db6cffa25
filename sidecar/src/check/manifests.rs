//! Reads the files, the directories and the standard input that `--check` is given.

use std::{
    collections::BTreeMap,
    fs::File,
    io::{self, Read},
    path::{Path, PathBuf},
};

use pawl_kit::text;

use super::{Report, documents};
use crate::policy::{LoadError, LoadedPolicy, PolicyFile, find_policy_files};

/// The path that stands for standard input, and its name in the report.
const STDIN_PATH: &str = "-";
const STDIN_NAME: &str = "<stdin>";
/// The maximum size of one input. A chart with many CRDs renders a few megabytes.
const MAX_INPUT_MIB: u64 = 64;

/// Policies in which a name must be unique, because they have the same directory and namespace.
/// Overlays for two clusters may well repeat a name.
type GroupKey = (PathBuf, String);

/// What the inputs contain.
#[derive(Default)]
pub(super) struct Manifests {
    /// The valid policies, by their names in the report.
    pub(super) groups: BTreeMap<GroupKey, BTreeMap<String, PolicyFile>>,
    /// The lines for everything else.
    pub(super) report: Report,
}

impl Manifests {
    /// Reads all inputs. Blocks until standard input ends, if that is one of them.
    pub(super) fn read(paths: &[PathBuf]) -> Self {
        let mut manifests = Self::default();
        for path in paths {
            if path == Path::new(STDIN_PATH) {
                manifests.add_input(STDIN_NAME, path, Ok(io::stdin()));
            } else if path.is_dir() {
                // The files of a single directory need no prefix.
                let prefix = if paths.len() == 1 {
                    path
                } else {
                    Path::new("")
                };
                manifests.add_directory(path, prefix);
            } else {
                manifests.add_file(&path.to_string_lossy(), path);
            }
        }
        manifests
    }

    fn add_directory(&mut self, directory: &Path, prefix: &Path) {
        let name = |path: &Path| {
            let short = path.strip_prefix(prefix).ok().filter(|_| path != directory);
            short.unwrap_or(path).to_string_lossy().into_owned()
        };

        for found in find_policy_files(directory, usize::MAX) {
            match found {
                // Nobody has asked for this pipe or device, which might never end.
                Ok(path) if path.exists() && !path.is_file() => {
                    self.report.reject(&name(&path), LoadError::NotRegular);
                }
                Ok(path) => self.add_file(&name(&path), &path),
                Err((path, error)) => {
                    let problem = format_args!("cannot read the directory: {error}");
                    self.report.reject(&name(&path), problem);
                }
            }
        }
    }

    fn add_file(&mut self, name: &str, path: &Path) {
        self.add_input(name, path.parent().unwrap_or(path), File::open(path));
    }

    fn add_input(&mut self, name: &str, directory: &Path, input: io::Result<impl Read>) {
        let result = read_text(input).and_then(|text| self.add_documents(name, directory, &text));
        if let Err(error) = result {
            self.report.reject(name, error);
        }
    }

    fn add_documents(&mut self, name: &str, directory: &Path, text: &str) -> Result<(), LoadError> {
        let documents = documents::split(text)?;
        match documents
            .iter()
            .filter(|document| !document.is_policy)
            .count()
        {
            0 if documents.is_empty() => self.report.note(name, "skipped, because it is empty"),
            0 => {}
            1 => self.report.note(name, "skipped 1 document of another kind"),
            count => self.report.note(
                name,
                format_args!("skipped {count} documents of other kinds"),
            ),
        }

        for document in documents.iter().filter(|document| document.is_policy) {
            let name = match documents.len() {
                1 => name.to_owned(),
                _ => format!("{name}:{}", document.position()),
            };

            let policy = document.parse(text).map_err(LoadError::from);
            match policy.and_then(|policy| LoadedPolicy::new(&policy, &name, "")) {
                Ok(policy) => {
                    let key = (directory.to_owned(), policy.settings.namespace.to_string());
                    let file = PolicyFile {
                        hash: String::new(),
                        policy: Ok(policy),
                    };
                    self.groups.entry(key).or_default().insert(name, file);
                }
                Err(error) => self.report.reject(&name, error),
            }
        }
        Ok(())
    }
}

fn read_text(input: io::Result<impl Read>) -> Result<String, LoadError> {
    let mut bytes = Vec::new();
    let mut input = input?.take((MAX_INPUT_MIB << 20) + 1);
    input.read_to_end(&mut bytes)?;
    if input.limit() == 0 {
        return Err(io::Error::other(format!("it is larger than {MAX_INPUT_MIB} MiB")).into());
    }

    Ok(text::decode(&bytes)
        .ok_or(LoadError::Encoding)?
        .into_owned())
}
