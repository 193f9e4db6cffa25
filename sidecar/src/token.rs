//! The pod's bearer token. The sidecar generates it, and the application reads it from a file that
//! only the pod can access.

use std::{
    fs::{self, File},
    io::{self, Read, Write},
    ops::RangeInclusive,
    os::unix::fs::{OpenOptionsExt, PermissionsExt},
    path::Path,
};

use pawl_kit::secrets::Secret;
use pawl_lock::invisible::StrayCharacter;

use crate::file_access::FileAccess;

/// The valid lengths of a token in an existing file. The shortest cannot be guessed, and the
/// longest still fits in a header.
const VALID_LENGTHS: RangeInclusive<usize> = 32..=4096;

/// The pod's bearer token. Its `Debug` output is redacted.
#[derive(Clone, Debug)]
pub struct BearerToken(Secret);

impl BearerToken {
    /// Loads the token from `path`. If the file does not exist, generates a token of 64 hexadecimal
    /// digits and stores it there with the permissions of `access`.
    ///
    /// A restarted sidecar therefore keeps the token that the application has already read. An
    /// existing file may contain any secret of 32 to 4096 printable ASCII characters without
    /// spaces. Trailing whitespace is ignored.
    ///
    /// # Errors
    /// Fails if the file cannot be read or written, or does not contain a valid token.
    pub fn load_or_create(path: &Path, access: FileAccess) -> io::Result<Self> {
        match File::open(path) {
            Ok(file) => read_token(file),
            Err(error) if error.kind() == io::ErrorKind::NotFound => create_token(path, access),
            Err(error) => Err(error),
        }
    }

    /// Returns whether `presented` equals the token. The comparison time depends only on the
    /// lengths, not on the contents.
    pub fn matches(&self, presented: &str) -> bool {
        let token = self.0.expose().as_bytes();
        let presented = presented.as_bytes();

        let difference = token
            .iter()
            .zip(presented)
            .fold(0, |difference, (a, b)| difference | (a ^ b));
        token.len() == presented.len() && std::hint::black_box(difference) == 0
    }
}

fn read_token(file: File) -> io::Result<BearerToken> {
    // Allow for a trailing CR LF, plus one more byte to detect a token that is too long.
    let mut text = String::new();
    file.take(*VALID_LENGTHS.end() as u64 + 3)
        .read_to_string(&mut text)?;

    let token = text.trim_end();
    if VALID_LENGTHS.contains(&token.len()) && token.bytes().all(|byte| byte.is_ascii_graphic()) {
        Ok(BearerToken(Secret::new(token.to_owned())))
    } else {
        let problem = "the token must be 32 to 4096 printable ASCII characters without spaces; \
                       generate one with `openssl rand -hex 32`, or delete the file and let the \
                       sidecar create it";
        let stray = StrayCharacter::find(token).map_or_default(|it| format!("the file {it}, but "));
        Err(io::Error::new(io::ErrorKind::InvalidData, stray + problem))
    }
}

/// Generates a token and stores it. The file is written under a temporary name and then renamed, so
/// a reader never sees it incomplete.
fn create_token(path: &Path, access: FileAccess) -> io::Result<BearerToken> {
    let bits: [u128; 2] = [rand::random(), rand::random()];
    let token = format!("{:032x}{:032x}", bits[0], bits[1]);

    let temp_path = path.with_added_extension("new");
    match fs::remove_file(&temp_path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        Ok(()) | Err(_) => {}
    }

    let mut options = File::options();
    let mut file = options
        .write(true)
        .create_new(true)
        .mode(access.token_mode())
        .open(&temp_path)?;
    // Set the mode again, because the umask may have cleared some bits.
    file.set_permissions(fs::Permissions::from_mode(access.token_mode()))?;

    file.write_all(token.as_bytes())?;
    file.sync_all()?;
    fs::rename(&temp_path, path)?;
    Ok(BearerToken(Secret::new(token)))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The length of a generated token: 256 random bits in hexadecimal.
    const GENERATED_LEN: usize = 64;

    #[test]
    fn a_generated_token_is_persistent_and_not_world_readable() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("token");
        let token = BearerToken::load_or_create(&path, FileAccess::Group).unwrap();

        let text = fs::read_to_string(&path).unwrap();
        assert_eq!(text.len(), GENERATED_LEN);
        let mode = fs::metadata(&path).unwrap().permissions().mode();
        assert_eq!(mode & 0o007, 0, "{mode:o}");

        assert!(token.matches(&text));
        assert!(
            BearerToken::load_or_create(&path, FileAccess::Group)
                .unwrap()
                .matches(&text)
        );

        for invalid in [
            "",
            &text[1..],
            &format!("{text}0"),
            &"0".repeat(GENERATED_LEN),
        ] {
            assert!(!token.matches(invalid), "{invalid}");
        }

        assert!(!format!("{token:?}").contains(&text[..8]));
    }

    #[test]
    fn a_token_for_everyone_is_world_readable_but_not_world_writable() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("token");
        BearerToken::load_or_create(&path, FileAccess::Everyone).unwrap();
        let mode = fs::metadata(&path).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o644, "{mode:o}");
    }

    #[test]
    fn any_long_printable_secret_is_accepted() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("token");
        let longest = "x".repeat(4096);
        for secret in ["fLp/0+9w=.-_~fLp/0+9w=.-_~012345", &longest] {
            fs::write(&path, format!("{secret}\r\n")).unwrap();
            let token = BearerToken::load_or_create(&path, FileAccess::Group).unwrap();
            assert!(token.matches(secret) && !token.matches(&secret[1..]));
        }
    }

    #[test]
    fn an_invalid_file_is_rejected_and_not_overwritten() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("token");
        for invalid in [
            "",
            "not a token",
            &"x".repeat(31),
            &"x".repeat(4097),
            &format!("{} {}", "x".repeat(20), "y".repeat(20)),
            &"ö".repeat(32),
        ] {
            fs::write(&path, invalid).unwrap();
            let error = BearerToken::load_or_create(&path, FileAccess::Group).unwrap_err();
            assert!(error.to_string().contains("32 to 4096"), "{error}");
            assert_eq!(fs::read_to_string(&path).unwrap(), invalid);
        }

        assert!(
            BearerToken::load_or_create(&dir.path().join("no/dir"), FileAccess::Group).is_err()
        );
    }
}
