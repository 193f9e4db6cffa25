//! Reads a policy's secret files. They are in `DIR/<policy>/`, or in a subdirectory of it for each
//! Secret. [`SecretFile`] lists the file names.
//!
//! The contents are kept in a [`Secret`], which is never displayed and is zeroed when dropped.
//! Errors name the file but never include its content. [`SecretBundle::fingerprint`] detects
//! changes without keeping a copy of the content.

use std::collections::HashMap;
use std::fmt;
use std::fs;
use std::hash::{BuildHasher, Hash, RandomState};
use std::io::{self, Read};
use std::path::{Component, Path, PathBuf};
use std::sync::OnceLock;

use zeroize::Zeroizing;

mod kubeconfig;

pub use kubeconfig::describe_kube_error;

/// The maximum size of a secret file, in bytes.
pub const MAX_SECRET_BYTES: usize = 64 * 1024;

/// The maximum size of a file of certificate authorities. Amazon RDS's bundle exceeds 128 KiB.
const MAX_AUTHORITIES_BYTES: usize = 1024 * 1024;

/// How many times a policy's files are read again if the kubelet replaces them during the read.
const MAX_SWAP_RETRIES: usize = 10;

/// The symlink that the kubelet replaces to update all files of a mount atomically.
const KUBELET_DATA_LINK: &str = "..data";

/// A string that is never displayed: `Debug` redacts it and there is no `Display`. Its memory is
/// zeroed on drop.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret(Zeroizing<String>);

impl Secret {
    /// Wraps a string. The caller is responsible for zeroing any other copy of it.
    pub fn new(text: String) -> Self {
        Self(Zeroizing::new(text))
    }

    /// Reads a secret from a file, stripping a byte order mark and one trailing newline.
    ///
    /// # Errors
    /// Fails if the file is missing, empty, too large, not UTF-8 or unreadable.
    pub fn read(path: &Path) -> Result<Self, SecretError> {
        read_secret_file(path, MAX_SECRET_BYTES)?.ok_or_else(|| SecretError::Missing {
            path: path.to_owned(),
        })
    }

    /// Returns the secret in plain text. It must not end up in logs, errors, process arguments or
    /// metrics.
    pub fn expose(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(..)")
    }
}

/// The secret files that a policy may have.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum SecretFile {
    /// `username`: the user name for the backend.
    Username,
    /// `password`: the password for the backend.
    Password,
    /// `ca.crt`: the trusted certificate authorities, as PEM.
    Authorities,
    /// `tls.crt`: the client certificate and its chain, as PEM.
    Certificate,
    /// `tls.key`: the client certificate's private key, as PEM.
    Key,
    /// `sentinel-username`: the user name for Redis Sentinel.
    SentinelUsername,
    /// `sentinel-password`: the password for Redis Sentinel.
    SentinelPassword,
}

impl SecretFile {
    /// Every variant, in declaration order.
    pub const ALL: [Self; 7] = [
        Self::Username,
        Self::Password,
        Self::Authorities,
        Self::Certificate,
        Self::Key,
        Self::SentinelUsername,
        Self::SentinelPassword,
    ];

    /// Returns the file with this name, if there is one.
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|file| file.name() == name)
    }

    /// Returns the file's name.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Username => "username",
            Self::Password => "password",
            Self::Authorities => "ca.crt",
            Self::Certificate => "tls.crt",
            Self::Key => "tls.key",
            Self::SentinelUsername => "sentinel-username",
            Self::SentinelPassword => "sentinel-password",
        }
    }

    const fn max_bytes(self) -> usize {
        match self {
            Self::Authorities => MAX_AUTHORITIES_BYTES,
            _ => MAX_SECRET_BYTES,
        }
    }
}

/// The reason why a secret could not be read. No variant contains the content of a file.
#[derive(Debug, thiserror::Error)]
pub enum SecretError {
    /// The file is missing or empty.
    #[error("{} is missing or empty", .path.display())]
    Missing {
        /// The file's path.
        path: PathBuf,
    },
    /// The file exists but cannot be read.
    #[error("failed to read {}: {source}", .path.display())]
    Unreadable {
        /// The file's path.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// The path is a directory, a socket or another special file.
    #[error("{} is not a regular file", .path.display())]
    NotAFile {
        /// The offending path.
        path: PathBuf,
    },
    /// The file is too large.
    #[error("{} is larger than {max_bytes} bytes", .path.display())]
    TooLarge {
        /// The file's path.
        path: PathBuf,
        /// The limit: [`MAX_SECRET_BYTES`], or 1 MiB for certificate authorities.
        max_bytes: usize,
    },
    /// The file is not UTF-8.
    #[error("{} is not valid UTF-8", .path.display())]
    NotText {
        /// The file's path.
        path: PathBuf,
    },
    /// The policy name is not a single path component, so it could escape the directory.
    #[error("`{name}` is not a valid policy name")]
    InvalidName {
        /// The rejected name.
        name: String,
    },
}

impl SecretError {
    /// Returns the kind of error as a short identifier, for logs and metrics.
    pub const fn category(&self) -> &'static str {
        match self {
            Self::Missing { .. } => "secret_missing",
            Self::Unreadable { .. } | Self::NotAFile { .. } => "secret_unreadable",
            Self::TooLarge { .. } | Self::NotText { .. } => "secret_malformed",
            Self::InvalidName { .. } => "secret_name",
        }
    }
}

/// The root directory of all secret files, as set by `--secrets`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SecretDir {
    root: PathBuf,
    /// The subdirectory of each file that is not directly in the policy's directory.
    subdirectories: HashMap<SecretFile, String>,
    /// The files that are somewhere else, for all policies.
    overrides: HashMap<SecretFile, PathBuf>,
}

impl SecretDir {
    /// Refers to a directory with one subdirectory per policy. It need not exist yet.
    pub fn new(root: impl Into<PathBuf>) -> Self {
        Self {
            root: root.into(),
            subdirectories: HashMap::new(),
            overrides: HashMap::new(),
        }
    }

    /// Expects `file` in `DIR/<policy>/<subdirectory>/`. `subdirectory` must be a single path
    /// component.
    #[must_use]
    pub fn with_subdirectory(mut self, file: SecretFile, subdirectory: &str) -> Self {
        self.subdirectories.insert(file, subdirectory.to_owned());
        self
    }

    /// Reads each of these files from the given path, instead of from the policy's directory.
    #[must_use]
    pub fn with_overrides(mut self, overrides: Vec<(SecretFile, PathBuf)>) -> Self {
        self.overrides.extend(overrides);
        self
    }

    /// Returns the path of one of a policy's files, whether or not it exists.
    pub fn path(&self, policy: &str, file: SecretFile) -> PathBuf {
        if let Some(path) = self.overrides.get(&file) {
            return path.clone();
        }

        let mut path = self.root.join(policy);
        path.extend(self.subdirectories.get(&file));
        path.join(file.name())
    }

    /// Reads the secret files of `policy`. A missing file becomes an error only in
    /// [`SecretBundle::require`].
    ///
    /// The files must come from the same version of the mount, so they are read again if the
    /// kubelet replaces them in between. This call blocks on the file system while it reads up to
    /// seven small files.
    pub fn load(&self, policy: &str) -> Result<SecretBundle, SecretError> {
        let mut parts = Path::new(policy).components();
        let (Some(Component::Normal(_)), None) = (parts.next(), parts.next()) else {
            return Err(SecretError::InvalidName {
                name: policy.to_owned(),
            });
        };

        let dir = self.root.join(policy);
        let paths = SecretFile::ALL.map(|file| self.path(policy, file));
        let mut before = mount_version(&dir);
        for _ in 0..MAX_SWAP_RETRIES {
            let secrets = SecretBundle::read(paths.clone());
            let after = mount_version(&dir);
            if after == before {
                return secrets;
            }
            before = after;
        }

        SecretBundle::read(paths)
    }
}

/// Returns the target of the kubelet's symlink, which is a new directory after each update, or
/// `None` if there is no such link.
fn mount_version(dir: &Path) -> Option<PathBuf> {
    fs::read_link(dir.join(KUBELET_DATA_LINK)).ok()
}

/// A snapshot of one policy's secret files.
#[derive(Clone, Debug)]
pub struct SecretBundle {
    /// Both arrays are indexed by [`SecretFile`].
    paths: [PathBuf; SecretFile::ALL.len()],
    files: [Option<Secret>; SecretFile::ALL.len()],
}

impl SecretBundle {
    fn read(paths: [PathBuf; SecretFile::ALL.len()]) -> Result<Self, SecretError> {
        let mut files = [const { None }; SecretFile::ALL.len()];
        for file in SecretFile::ALL {
            files[file as usize] = read_secret_file(&paths[file as usize], file.max_bytes())?;
        }

        Ok(Self { paths, files })
    }

    /// Returns the file's content with one trailing newline stripped, or `None` if the file is
    /// missing or empty.
    pub fn get(&self, file: SecretFile) -> Option<&Secret> {
        self.files[file as usize].as_ref()
    }

    /// Returns the file's content, or an error with its path if the file is missing or empty.
    pub fn require(&self, file: SecretFile) -> Result<&Secret, SecretError> {
        self.get(file).ok_or_else(|| SecretError::Missing {
            path: self.path(file),
        })
    }

    /// Returns the path of `file`, whether or not it exists.
    pub fn path(&self, file: SecretFile) -> PathBuf {
        self.paths[file as usize].clone()
    }

    /// Returns a fingerprint that changes when any of the files changes.
    pub fn fingerprint(&self) -> Fingerprint {
        let contents = self
            .files
            .each_ref()
            .map(|file| file.as_ref().map(Secret::expose));
        Fingerprint::from_content(&contents)
    }
}

/// A keyed hash that detects changes to some content without revealing it.
///
/// The key is random and known only to this process, so fingerprints can be compared only within
/// one process. Two different contents collide with probability 2^-64.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct Fingerprint(u64);

impl Fingerprint {
    /// Computes the fingerprint of `content`.
    pub fn from_content(content: &impl Hash) -> Self {
        static KEY: OnceLock<RandomState> = OnceLock::new();
        Self(KEY.get_or_init(RandomState::new).hash_one(content))
    }
}

impl fmt::Debug for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Fingerprint(..)")
    }
}

/// Reads one secret file, stripping one trailing newline. Returns `None` if the file is missing or
/// empty.
fn read_secret_file(path: &Path, max_bytes: usize) -> Result<Option<Secret>, SecretError> {
    let unreadable = |source| SecretError::Unreadable {
        path: path.to_owned(),
        source,
    };
    let metadata = match fs::metadata(path) {
        Ok(metadata) => metadata,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(unreadable(error)),
    };
    if !metadata.is_file() {
        return Err(SecretError::NotAFile {
            path: path.to_owned(),
        });
    }

    // Allocate the full size up front, because growing the buffer would leave copies of the secret
    // in freed memory. Only certificate authorities, which are public, can be larger.
    let mut bytes = Zeroizing::new(Vec::with_capacity(MAX_SECRET_BYTES + 1));
    let limit = u64::try_from(max_bytes + 1).unwrap_or(u64::MAX);
    match fs::File::open(path).and_then(|file| file.take(limit).read_to_end(&mut bytes)) {
        Ok(_) => {}
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(unreadable(error)),
    }
    if bytes.len() > max_bytes {
        return Err(SecretError::TooLarge {
            path: path.to_owned(),
            max_bytes,
        });
    }

    let text = crate::text::decode(&bytes).ok_or_else(|| SecretError::NotText {
        path: path.to_owned(),
    })?;
    let text = Zeroizing::new(text.into_owned());
    let text = text.strip_suffix('\n').map_or(text.as_str(), |text| {
        text.strip_suffix('\r').unwrap_or(text)
    });
    Ok((!text.is_empty()).then(|| Secret::new(text.to_owned())))
}

#[cfg(test)]
mod tests;
