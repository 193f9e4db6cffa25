//! Reads the policy directory, in which each file contains one `LockPolicy`.

use std::{
    collections::{BTreeMap, BTreeSet},
    ffi::OsStr,
    fmt::Write as _,
    fs::File,
    io::{self, Read},
    path::{Path, PathBuf},
};

use pawl_crds::{
    LockPolicy, MAX_DOCUMENT_BYTES, PolicyParseError, conditions::reasons, names::RESTARTED_FILE,
};
use pawl_kit::clock::WallTime;
use pawl_kit::text;
use pawl_lock::PolicyName;
use sha2::{Digest, Sha256};
use walkdir::WalkDir;

use super::settings::{SettingsError, settings};
use crate::engine::{PolicyOrigin, PolicySettings};

/// The maximum number of files to read. It is far more than any pod needs.
const MAX_FILES: usize = 1000;
/// How far a subdirectory is searched for policy files. A large tree must not delay the policies.
const MAX_SUBDIRECTORY_ENTRIES: usize = 10_000;

/// A directory that contains policy files.
#[derive(Clone, Debug)]
pub struct PolicyDirectory(PathBuf);

/// The result of reading one file in the policy directory.
#[derive(Debug)]
pub struct PolicyFile {
    /// The SHA-256 of the file's contents in hexadecimal, or an empty string if the file could not
    /// be read.
    pub hash: String,
    /// The policy, or the reason why the file has none.
    pub policy: Result<LoadedPolicy, InvalidFile>,
}

/// A file that does not contain a valid policy.
#[derive(Debug)]
pub struct InvalidFile {
    /// What is wrong with the file.
    pub error: LoadError,
    /// The policy that the file was meant to define: its `metadata.name`, or the file stem if that
    /// cannot be read.
    pub intended_policy: Option<PolicyName>,
}

/// A valid policy that was loaded from a file.
#[derive(Clone, Debug)]
pub struct LoadedPolicy {
    /// The policy, converted for the engine.
    pub settings: PolicySettings,
}

/// Why a file could not be loaded as a policy.
#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    /// The file could not be read.
    #[error("cannot read the file: {0}")]
    Read(#[from] io::Error),
    /// The file is a pipe, a socket or a device, so reading it might block or never finish.
    #[error("not a regular file")]
    NotRegular,
    /// It is a directory that contains policy files.
    #[error(
        "subdirectories are not read, but this one has policy files; move them up, or move it away"
    )]
    Subdirectory,
    /// The directory has this many policy files, and the file is the first one past the limit.
    #[error(
        "only the first {MAX_FILES} of {0} files are read, so this and all later ones are not; remove some"
    )]
    TooManyFiles(usize),
    /// The file is not valid UTF-8.
    #[error("the file is not valid UTF-8")]
    Encoding,
    /// The file does not contain a valid policy.
    #[error("{0}")]
    Parse(#[from] PolicyParseError),
    /// The policy passed validation, but cannot be converted to the engine's settings.
    #[error("{0}")]
    Settings(#[from] SettingsError),
    /// The operator has put this file in the place of a policy that it is moving.
    #[error("the operator is moving the policy, and waits for the leases at its old location")]
    Withdrawn,
}

impl LoadError {
    /// Returns a short identifier for the kind of error, such as `unreadable`.
    pub const fn category(&self) -> &'static str {
        match self {
            Self::Read(_) | Self::NotRegular | Self::Subdirectory | Self::TooManyFiles(_) => {
                "unreadable"
            }
            Self::Encoding => "encoding",
            Self::Parse(error) => error.category(),
            Self::Settings(_) | Self::Withdrawn => "unusable",
        }
    }

    /// Returns the reason that `/status` and callers get.
    pub(super) const fn reason(&self) -> &'static str {
        match self {
            Self::Withdrawn => reasons::HELD_BACK,
            _ => reasons::INVALID,
        }
    }
}

impl PolicyDirectory {
    /// Refers to the directory at `path`, which need not exist yet.
    pub fn new(path: impl Into<PathBuf>) -> Self {
        Self(path.into())
    }

    /// Returns the path that was passed to [`PolicyDirectory::new`].
    pub fn path(&self) -> &Path {
        &self.0
    }

    /// Returns the start time of the application's oldest process, which the operator writes to the
    /// file [`RESTARTED_FILE`] after a restart. Returns `None` if that file is missing or invalid.
    pub fn restarted_at(&self) -> Option<WallTime> {
        let bytes = read_bytes(&self.0.join(RESTARTED_FILE)).ok()?;
        std::str::from_utf8(&bytes).ok()?.trim().parse().ok()
    }

    /// Reads all policy files, and returns them by file name.
    ///
    /// A policy file's name ends in `.yaml`, `.yml` or `.json` and does not start with a dot, which
    /// excludes the kubelet's `..data` and the temporary files of editors. What is not read appears
    /// as an invalid file: a subdirectory with such files, and the first file past the limit.
    ///
    /// # Errors
    /// Fails only if the directory itself cannot be listed.
    pub fn read(&self) -> io::Result<BTreeMap<String, PolicyFile>> {
        let (mut names, mut subdirectories) = (BTreeSet::new(), BTreeSet::new());
        let mut count = 0;
        for entry in std::fs::read_dir(&self.0)? {
            let name = entry?.file_name();
            let path = self.0.join(&name);

            // `is_dir` follows symlinks. That matters because every file of a mounted ConfigMap is
            // a symlink.
            if !is_hidden(&name) && path.is_dir() {
                if subdirectories.len() < MAX_FILES && has_policy_files(&path) {
                    subdirectories.insert(format!("{}/", name.display()));
                }
            } else if is_policy_file(&name) {
                count += 1;
                names.insert(name);
                if names.len() > MAX_FILES + 1 {
                    names.pop_last();
                }
            }
        }

        let mut files = BTreeMap::new();
        for (index, name) in names.iter().enumerate() {
            let text = name.to_string_lossy().into_owned();
            let file = match index {
                MAX_FILES => PolicyFile::unread(LoadError::TooManyFiles(count), None),
                _ => read_policy_file(&text, &self.0.join(name)),
            };
            files.insert(text, file);
        }
        for name in subdirectories {
            files.insert(name, PolicyFile::unread(LoadError::Subdirectory, None));
        }
        Ok(files)
    }
}

impl PolicyFile {
    const fn unread(error: LoadError, intended_policy: Option<PolicyName>) -> Self {
        Self {
            hash: String::new(),
            policy: Err(InvalidFile {
                error,
                intended_policy,
            }),
        }
    }
}

impl LoadedPolicy {
    /// Converts a policy from the file with this name and hash.
    pub(crate) fn new(policy: &LockPolicy, file: &str, hash: &str) -> Result<Self, LoadError> {
        let origin = PolicyOrigin {
            file: file.to_owned(),
            generation: policy.metadata.generation,
            resource_version: policy.metadata.resource_version.clone(),
            hash: hash.to_owned(),
        };
        Ok(Self {
            settings: settings(policy, origin)?,
        })
    }
}

/// Finds the policy files at any depth below `directory`, except in hidden directories. It looks at
/// up to `max_entries` names. An error names a directory that cannot be listed.
pub(crate) fn find_policy_files(
    directory: &Path,
    max_entries: usize,
) -> impl Iterator<Item = Result<PathBuf, (PathBuf, io::Error)>> {
    let walk = WalkDir::new(directory).follow_links(true).into_iter();
    let visible = walk.filter_entry(|entry| entry.depth() == 0 || !is_hidden(entry.file_name()));

    visible.take(max_entries).filter_map(move |entry| {
        let (path, error) = match entry {
            Ok(entry) => (entry.into_path(), None),
            // A link to an enclosing directory has no I/O error, and nothing new to find.
            Err(error) => (
                error.path().unwrap_or(directory).to_owned(),
                error.into_io_error(),
            ),
        };

        if path.is_dir() || path == directory {
            error.map(|error| Err((path, error)))
        } else {
            is_policy_file(path.file_name()?).then_some(Ok(path))
        }
    })
}

fn has_policy_files(directory: &Path) -> bool {
    find_policy_files(directory, MAX_SUBDIRECTORY_ENTRIES).any(|found| found.is_ok())
}

fn is_hidden(name: &OsStr) -> bool {
    name.as_encoded_bytes().starts_with(b".")
}

fn is_policy_file(name: &OsStr) -> bool {
    let extension = Path::new(name).extension().and_then(|text| text.to_str());
    !is_hidden(name) && matches!(extension, Some("yaml" | "yml" | "json"))
}

fn read_policy_file(name: &str, path: &Path) -> PolicyFile {
    let bytes = match read_bytes(path) {
        Ok(bytes) => bytes,
        Err(error) => return PolicyFile::unread(error, intended_policy(name, &[])),
    };

    let hash = to_hex(&Sha256::digest(&bytes));
    let policy = parse_policy(name, &hash, &bytes).map_err(|error| InvalidFile {
        error,
        intended_policy: intended_policy(name, &bytes),
    });
    PolicyFile { hash, policy }
}

/// Guesses which policy an invalid file was meant to define.
fn intended_policy(file: &str, bytes: &[u8]) -> Option<PolicyName> {
    let declared = text::decode(bytes).and_then(|text| pawl_crds::parse_name(&text));
    let stem = Path::new(file).file_stem().and_then(|stem| stem.to_str());
    let name = declared.as_deref().or(stem)?;
    PolicyName::try_new(name).ok()
}

/// Reads a regular file, up to one byte more than the maximum policy size so that an oversized file
/// can be detected.
fn read_bytes(path: &Path) -> Result<Vec<u8>, LoadError> {
    // Check the file type first, because opening a pipe blocks until it has a writer.
    if !path.metadata()?.is_file() {
        return Err(LoadError::NotRegular);
    }

    let mut bytes = Vec::new();
    let limit = MAX_DOCUMENT_BYTES as u64 + 1;
    File::open(path)?.take(limit).read_to_end(&mut bytes)?;
    Ok(bytes)
}

fn parse_policy(name: &str, hash: &str, bytes: &[u8]) -> Result<LoadedPolicy, LoadError> {
    // The file was cut off here, although its text may be shorter than the limit.
    if bytes.len() > MAX_DOCUMENT_BYTES {
        return Err(pawl_crds::PolicyParseError::TooLong.into());
    }
    let text = text::decode(bytes).ok_or(LoadError::Encoding)?;
    let policy = match pawl_crds::parse(&text) {
        Err(_) if pawl_crds::is_withdrawal(&text) => return Err(LoadError::Withdrawn),
        result => result?,
    };
    LoadedPolicy::new(&policy, name, hash)
}

fn to_hex(bytes: &[u8]) -> String {
    bytes.iter().fold(String::new(), |mut text, byte| {
        // Writing to a String cannot fail.
        let _ = write!(text, "{byte:02x}");
        text
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const POLICY: &str = r#"{"apiVersion":"pawl.dev/v1alpha1","kind":"LockPolicy","metadata":{"name":"p","generation":3,"resourceVersion":"17"},"spec":{"backend":{"memory":{}}}}"#;

    #[test]
    fn hidden_files_directories_and_other_extensions_are_ignored() {
        let dir = tempfile::tempdir().unwrap();
        for name in ["a.json", "b.yaml", ".hidden.yaml", "note.txt", "c.yaml~"] {
            std::fs::write(dir.path().join(name), POLICY).unwrap();
        }
        std::fs::create_dir(dir.path().join("..2026_01")).unwrap();
        std::fs::create_dir(dir.path().join("dir.yaml")).unwrap();
        std::os::unix::fs::symlink("..2026_01", dir.path().join("..data")).unwrap();

        let files = PolicyDirectory::new(dir.path()).read().unwrap();
        assert_eq!(files.keys().collect::<Vec<_>>(), ["a.json", "b.yaml"]);
        let origin = &files["a.json"].policy.as_ref().unwrap().settings.origin;
        assert_eq!(origin.generation, Some(3));
        assert_eq!(origin.resource_version.as_deref(), Some("17"));
        assert_eq!(origin.hash.len(), 64);
    }

    #[test]
    fn an_invalid_file_does_not_affect_the_others() {
        let dir = tempfile::tempdir().unwrap();
        let long = vec![b' '; MAX_DOCUMENT_BYTES + 1];
        let deep = [b'['; 1_000];
        let cases: [(&str, &[u8], &str); 6] = [
            ("empty.yaml", b"", "empty"),
            ("bytes.yaml", b"a: \xff", "encoding"),
            ("syntax.yaml", b"a: [", "syntax"),
            ("refused.yaml", b"{\"kind\":\"LockPolicy\"}", "refused"),
            ("long.yaml", &long, "too_long"),
            ("deep.yaml", &deep, "too_deep"),
        ];

        for (name, text, _) in cases {
            std::fs::write(dir.path().join(name), text).unwrap();
        }
        std::os::unix::fs::symlink("nowhere", dir.path().join("gone.yaml")).unwrap();
        // Reading this device would never reach the end of the file.
        std::os::unix::fs::symlink("/dev/zero", dir.path().join("zero.yaml")).unwrap();
        std::fs::write(dir.path().join("good.yaml"), POLICY).unwrap();

        let files = PolicyDirectory::new(dir.path()).read().unwrap();
        for (name, _, category) in cases {
            let InvalidFile {
                error,
                intended_policy,
            } = files[name].policy.as_ref().unwrap_err();
            assert_eq!(error.category(), category, "{name}: {error}");
            let stem = name.strip_suffix(".yaml");
            assert_eq!(
                intended_policy.as_ref().map(PolicyName::as_str),
                stem,
                "{name}"
            );
        }

        let gone = files["gone.yaml"].policy.as_ref().unwrap_err();
        assert_eq!(gone.error.category(), "unreadable");
        let zero = files["zero.yaml"].policy.as_ref().unwrap_err();
        assert!(matches!(zero.error, LoadError::NotRegular));
        assert!(files["good.yaml"].policy.is_ok());
    }
}
