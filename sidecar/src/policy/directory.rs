//! Reads the policy directory, in which each file contains one `LockPolicy`.

use std::{
    collections::BTreeMap,
    fmt::Write as _,
    fs::File,
    io::{self, Read},
    path::{Path, PathBuf},
};

use pawl_crds::{MAX_DOCUMENT_BYTES, ParseError, StorageLocation, names::RESTARTED_FILE};
use pawl_kit::clock::WallTime;
use pawl_lock::PolicyName;
use sha2::{Digest, Sha256};

use super::settings::{Unusable, settings};
use crate::engine::{Origin, PolicySettings};

/// The maximum number of files to read. It is far more than any pod needs.
const MAX_FILES: usize = 1000;

/// A directory that contains policy files.
#[derive(Clone, Debug)]
pub struct Directory(PathBuf);

/// The result of reading one file in the policy directory.
#[derive(Debug)]
pub struct PolicyFile {
    /// The SHA-256 of the file's contents in hexadecimal, or an empty string if the file could not
    /// be read.
    pub hash: String,
    /// The policy, or the reason why the file has none.
    pub policy: Result<Loaded, Refused>,
}

/// A file that does not contain a valid policy.
#[derive(Debug)]
pub struct Refused {
    /// What is wrong with the file.
    pub error: FileError,
    /// The policy that the file was meant to define: its `metadata.name`, or the file stem if that
    /// cannot be read.
    pub intended: Option<PolicyName>,
}

/// A valid policy that was loaded from a file.
#[derive(Clone, Debug)]
pub struct Loaded {
    /// The policy, converted for the engine.
    pub settings: PolicySettings,
    /// The server and the scope in which the policy's keys are stored.
    pub place: StorageLocation,
}

/// Why a file could not be loaded as a policy.
#[derive(Debug, thiserror::Error)]
pub enum FileError {
    /// The file could not be read.
    #[error("it cannot be read: {0}")]
    Read(#[from] io::Error),
    /// The file is a pipe, a socket or a device, so reading it might block or never finish.
    #[error("it is not a regular file")]
    NotRegular,
    /// The file is not valid UTF-8.
    #[error("it is not UTF-8 text")]
    Encoding,
    /// The file does not contain a valid policy.
    #[error("{0}")]
    Parse(#[from] ParseError),
    /// The policy passed validation, but cannot be converted to the engine's settings.
    #[error("{0}")]
    Unusable(#[from] Unusable),
}

impl FileError {
    /// Returns a short identifier for the kind of error, such as `unreadable`.
    pub const fn category(&self) -> &'static str {
        match self {
            Self::Read(_) | Self::NotRegular => "unreadable",
            Self::Encoding => "encoding",
            Self::Parse(error) => error.category(),
            Self::Unusable(_) => "unusable",
        }
    }
}

impl Directory {
    /// Refers to the directory at `path`, which need not exist yet.
    pub fn new(path: impl Into<PathBuf>) -> Self {
        Self(path.into())
    }

    /// Returns the path that was passed to [`PolicyDirectory::new`].
    pub fn path(&self) -> &Path {
        &self.0
    }

    /// Returns the start time of the application's oldest process, as recorded in the file
    /// [`RESTARTED_FILE`]. Returns `None` if that file is missing or invalid.
    pub fn restarted(&self) -> Option<WallTime> {
        let bytes = bytes(&self.0.join(RESTARTED_FILE)).ok()?;
        std::str::from_utf8(&bytes).ok()?.trim().parse().ok()
    }

    /// Reads all policy files, and returns them by file name.
    ///
    /// A policy file's name ends in `.yaml`, `.yml` or `.json` and does not start with a dot, which
    /// excludes the kubelet's `..data` and the temporary files of editors. Subdirectories are not
    /// read.
    ///
    /// # Errors
    /// Fails only if the directory itself cannot be listed.
    pub fn read(&self) -> io::Result<BTreeMap<String, PolicyFile>> {
        let mut files = BTreeMap::new();
        for entry in std::fs::read_dir(&self.0)? {
            let Ok(name) = entry?.file_name().into_string() else {
                continue;
            };

            let path = self.0.join(&name);
            // `is_dir` follows symlinks. That matters because every file of a mounted ConfigMap is
            // a symlink.
            if is_policy(&name) && !path.is_dir() {
                let file = read(&name, &path);
                files.insert(name, file);
            }
            if files.len() == MAX_FILES {
                break;
            }
        }
        Ok(files)
    }
}

fn is_policy(name: &str) -> bool {
    let extension = Path::new(name).extension().and_then(|text| text.to_str());
    !name.starts_with('.') && matches!(extension, Some("yaml" | "yml" | "json"))
}

fn read(name: &str, path: &Path) -> PolicyFile {
    let bytes = match bytes(path) {
        Ok(bytes) => bytes,
        Err(error) => {
            return PolicyFile {
                hash: String::new(),
                policy: Err(Refused {
                    error,
                    intended: intended(name, &[]),
                }),
            };
        }
    };

    let hash = hexadecimal(&Sha256::digest(&bytes));
    let policy = policy(name, &hash, &bytes).map_err(|error| Refused {
        error,
        intended: intended(name, &bytes),
    });
    PolicyFile { hash, policy }
}

/// Guesses which policy an invalid file was meant to define.
fn intended(file: &str, bytes: &[u8]) -> Option<PolicyName> {
    let written = std::str::from_utf8(bytes).ok().and_then(pawl_crds::name_of);
    let stem = Path::new(file).file_stem().and_then(|stem| stem.to_str());
    let name = written.as_deref().or(stem)?;
    PolicyName::try_new(name).ok()
}

/// Reads a regular file, up to one byte more than the maximum policy size so that an oversized file
/// can be detected.
fn bytes(path: &Path) -> Result<Vec<u8>, FileError> {
    // Check the file type first, because opening a pipe blocks until it has a writer.
    if !path.metadata()?.is_file() {
        return Err(FileError::NotRegular);
    }

    let mut bytes = Vec::new();
    let most = MAX_DOCUMENT_BYTES as u64 + 1;
    File::open(path)?.take(most).read_to_end(&mut bytes)?;
    Ok(bytes)
}

fn policy(name: &str, hash: &str, bytes: &[u8]) -> Result<Loaded, FileError> {
    let text = std::str::from_utf8(bytes).map_err(|_| FileError::Encoding)?;
    let policy = pawl_crds::parse(text)?;

    let origin = Origin {
        file: name.to_owned(),
        generation: policy.metadata.generation,
        resource_version: policy.metadata.resource_version.clone(),
        hash: hash.to_owned(),
    };
    Ok(Loaded {
        settings: settings(&policy, origin)?,
        place: policy.spec.place(),
    })
}

fn hexadecimal(bytes: &[u8]) -> String {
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
    fn hidden_files_directories_and_other_endings_are_left_out() {
        let dir = tempfile::tempdir().unwrap();
        for name in ["a.json", "b.yaml", ".hidden.yaml", "note.txt", "c.yaml~"] {
            std::fs::write(dir.path().join(name), POLICY).unwrap();
        }
        std::fs::create_dir(dir.path().join("..2026_01")).unwrap();
        std::fs::create_dir(dir.path().join("dir.yaml")).unwrap();
        std::os::unix::fs::symlink("..2026_01", dir.path().join("..data")).unwrap();

        let files = Directory::new(dir.path()).read().unwrap();
        assert_eq!(files.keys().collect::<Vec<_>>(), ["a.json", "b.yaml"]);
        let origin = &files["a.json"].policy.as_ref().unwrap().settings.origin;
        assert_eq!(origin.generation, Some(3));
        assert_eq!(origin.resource_version.as_deref(), Some("17"));
        assert_eq!(origin.hash.len(), 64);
    }

    #[test]
    fn each_fault_is_reported_for_its_file_alone() {
        let dir = tempfile::tempdir().unwrap();
        let long = vec![b' '; MAX_DOCUMENT_BYTES + 1];
        let deep = [b'['; 1_000];
        let faults: [(&str, &[u8], &str); 6] = [
            ("empty.yaml", b"", "empty"),
            ("bytes.yaml", b"\xff\xfe", "encoding"),
            ("syntax.yaml", b"a: [", "syntax"),
            ("refused.yaml", b"{\"kind\":\"LockPolicy\"}", "refused"),
            ("long.yaml", &long, "too_long"),
            ("deep.yaml", &deep, "too_deep"),
        ];

        for (name, text, _) in faults {
            std::fs::write(dir.path().join(name), text).unwrap();
        }
        std::os::unix::fs::symlink("nowhere", dir.path().join("gone.yaml")).unwrap();
        // Reading this device would never reach the end of the file.
        std::os::unix::fs::symlink("/dev/zero", dir.path().join("zero.yaml")).unwrap();
        std::fs::write(dir.path().join("good.yaml"), POLICY).unwrap();

        let files = Directory::new(dir.path()).read().unwrap();
        for (name, _, category) in faults {
            let Refused { error, intended } = files[name].policy.as_ref().unwrap_err();
            assert_eq!(error.category(), category, "{name}: {error}");
            let stem = name.strip_suffix(".yaml");
            assert_eq!(intended.as_ref().map(PolicyName::as_str), stem, "{name}");
        }

        let gone = files["gone.yaml"].policy.as_ref().unwrap_err();
        assert_eq!(gone.error.category(), "unreadable");
        let zero = files["zero.yaml"].policy.as_ref().unwrap_err();
        assert!(matches!(zero.error, FileError::NotRegular));
        assert!(files["good.yaml"].policy.is_ok());
    }
}
