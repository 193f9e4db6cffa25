//! Reads the files, the directories and the standard input that `--check` is given.

use std::{
    collections::BTreeMap,
    fs::File,
    io::{self, Read},
    iter,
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
/// The maximum number of policies in all inputs, valid or not.
const MAX_POLICIES: usize = 50_000;
/// How many policies are loaded into one engine, where each takes about 100 kB.
const BATCH_SIZE: usize = 100;

/// Policies in which a name must be unique, because they have the same directory and namespace.
/// Overlays for two clusters may well repeat a name.
type GroupKey = (PathBuf, String);

/// What the inputs contain.
#[derive(Default)]
pub(super) struct Manifests {
    /// The valid policies. The `file` of each is its name in the report.
    pub(super) groups: BTreeMap<GroupKey, Vec<LoadedPolicy>>,
    /// The lines for everything else.
    pub(super) report: Report,
    policy_count: usize,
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
            self.reject(name, &error);
        }
    }

    fn reject(&mut self, name: &str, error: &LoadError) {
        self.report.reject(name, error);
        if matches!(error, LoadError::Parse(_)) {
            self.report.advise_rendering();
        }
    }

    fn add_documents(&mut self, name: &str, directory: &Path, text: &str) -> Result<(), LoadError> {
        let room = MAX_POLICIES - self.policy_count;
        let documents = documents::split(text, room)?;
        if documents.policies.len() > room {
            let problem = format_args!(
                "the input has more than {MAX_POLICIES} policies; check it in several runs"
            );
            self.report.reject(name, problem);
            return Ok(());
        }
        self.policy_count += documents.policies.len();

        let document_count = documents.policies.len() + documents.other_count;
        match documents.other_count {
            0 if document_count == 0 => self.report.note(name, "skipped, because it is empty"),
            0 => {}
            1 => self.report.note(name, "skipped 1 document of another kind"),
            count => self.report.note(
                name,
                format_args!("skipped {count} documents of other kinds"),
            ),
        }

        for document in documents.policies {
            let name = match document_count {
                1 => name.to_owned(),
                _ => format!("{name}:{}", document.position()),
            };

            let policy = document.parse(text).map_err(LoadError::from);
            match policy.and_then(|policy| LoadedPolicy::new(&policy, &name, "")) {
                Ok(policy) => {
                    let key = (directory.to_owned(), policy.settings.namespace.to_string());
                    self.groups.entry(key).or_default().push(policy);
                }
                Err(error) => self.reject(&name, &error),
            }
        }
        Ok(())
    }
}

/// Splits a group into the files for one engine at a time. Policies with the same name stay
/// together, so that their engine finds the conflict.
pub(super) fn into_batches(
    mut group: Vec<LoadedPolicy>,
) -> impl Iterator<Item = BTreeMap<String, PolicyFile>> {
    let to_file = |policy: LoadedPolicy| {
        let name = policy.settings.origin.file.clone();
        let (hash, policy) = (String::new(), Ok(policy));
        (name, PolicyFile { hash, policy })
    };

    group.sort_by(|a, b| a.settings.name.cmp(&b.settings.name));
    let mut policies = group.into_iter().peekable();
    iter::from_fn(move || {
        let batch: Vec<_> = policies.by_ref().take(BATCH_SIZE).collect();
        let last_name = batch.last()?.settings.name.clone();
        let duplicates = iter::from_fn(|| policies.next_if(|it| it.settings.name == last_name));
        Some(batch.into_iter().chain(duplicates).map(to_file).collect())
    })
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
