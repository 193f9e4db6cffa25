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

use crate::audience::Audience;

/// The valid lengths of a token in an existing file. The shortest cannot be guessed, and the
/// longest still fits in a header.
const ACCEPTED: RangeInclusive<usize> = 32..=4096;

/// The pod's bearer token. Its `Debug` output is redacted.
#[derive(Clone, Debug)]
pub struct Token(Secret);

impl Token {
    /// Loads the token from `path`. If the file does not exist, generates a token of 64 hexadecimal
    /// digits and stores it there with the permissions of `access`.
    ///
    /// A restarted sidecar therefore keeps the token that the application has already read. An
    /// existing file may contain any secret of 32 to 4096 printable ASCII characters without
    /// spaces. Trailing whitespace is ignored.
    ///
    /// # Errors
    /// Fails if the file cannot be read or written, or does not contain a valid token.
    pub fn load_or_create(path: &Path, audience: Audience) -> io::Result<Self> {
        match File::open(path) {
            Ok(file) => read(file),
            Err(error) if error.kind() == io::ErrorKind::NotFound => create(path, audience),
            Err(error) => Err(error),
        }
    }

    /// Returns whether `presented` equals the token. The comparison time depends only on the
    /// lengths, not on the contents.
    pub fn matches(&self, presented: &str) -> bool {
        let token = self.0.expose().as_bytes();
        let presented = presented.as_bytes();

        let differing = token
            .iter()
            .zip(presented)
            .fold(0, |differing, (a, b)| differing | (a ^ b));
        token.len() == presented.len() && std::hint::black_box(differing) == 0
    }
}

fn read(file: File) -> io::Result<Token> {
    // Allow for a trailing CR LF, plus one more byte to detect a token that is too long.
    let mut text = String::new();
    file.take(*ACCEPTED.end() as u64 + 3)
        .read_to_string(&mut text)?;

    let token = text.trim_end();
    if ACCEPTED.contains(&token.len()) && token.bytes().all(|byte| byte.is_ascii_graphic()) {
        Ok(Token(Secret::new(token.to_owned())))
    } else {
        let problem = "it must have 32 to 4096 printable ASCII characters without spaces; `openssl rand -hex 32` makes one, \
                       and where there is no file the sidecar makes it";
        Err(io::Error::new(io::ErrorKind::InvalidData, problem))
    }
}

/// Generates a token and stores it. The file is written under a temporary name and then renamed, so
/// a reader never sees it incomplete.
fn create(path: &Path, audience: Audience) -> io::Result<Token> {
    let bits: [u128; 2] = [rand::random(), rand::random()];
    let token = format!("{:032x}{:032x}", bits[0], bits[1]);

    let beside = path.with_added_extension("new");
    match fs::remove_file(&beside) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        Ok(()) | Err(_) => {}
    }

    let mut options = File::options();
    let mut file = options
        .write(true)
        .create_new(true)
        .mode(audience.token_mode())
        .open(&beside)?;
    // Set the mode again, because the umask may have cleared some bits.
    file.set_permissions(fs::Permissions::from_mode(audience.token_mode()))?;

    file.write_all(token.as_bytes())?;
    file.sync_all()?;
    fs::rename(&beside, path)?;
    Ok(Token(Secret::new(token)))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The length of a generated token: 256 random bits in hexadecimal.
    const LENGTH: usize = 64;

    #[test]
    fn a_token_outlives_the_sidecar_and_is_for_the_group_at_most() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("token");
        let token = Token::load_or_create(&path, Audience::Group).unwrap();

        let text = fs::read_to_string(&path).unwrap();
        assert_eq!(text.len(), LENGTH);
        let mode = fs::metadata(&path).unwrap().permissions().mode();
        assert_eq!(mode & 0o007, 0, "{mode:o}");

        assert!(token.matches(&text));
        assert!(
            Token::load_or_create(&path, Audience::Group)
                .unwrap()
                .matches(&text)
        );

        for wrong in ["", &text[1..], &format!("{text}0"), &"0".repeat(LENGTH)] {
            assert!(!token.matches(wrong), "{wrong}");
        }

        assert!(!format!("{token:?}").contains(&text[..8]));
    }

    #[test]
    fn a_shared_token_is_read_by_every_user_and_written_by_none() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("token");
        Token::load_or_create(&path, Audience::Everyone).unwrap();
        let mode = fs::metadata(&path).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o644, "{mode:o}");
    }

    #[test]
    fn any_long_printable_secret_is_a_token() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("token");
        let longest = "x".repeat(4096);
        for secret in ["fLp/0+9w=.-_~fLp/0+9w=.-_~012345", &longest] {
            fs::write(&path, format!("{secret}\r\n")).unwrap();
            let token = Token::load_or_create(&path, Audience::Group).unwrap();
            assert!(token.matches(secret) && !token.matches(&secret[1..]));
        }
    }

    #[test]
    fn a_file_that_holds_something_else_is_not_taken_over() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("token");
        for wrong in [
            "",
            "not a token",
            &"x".repeat(31),
            &"x".repeat(4097),
            &format!("{} {}", "x".repeat(20), "y".repeat(20)),
            &"ö".repeat(32),
        ] {
            fs::write(&path, wrong).unwrap();
            let error = Token::load_or_create(&path, Audience::Group).unwrap_err();
            assert!(error.to_string().contains("32 to 4096"), "{error}");
            assert_eq!(fs::read_to_string(&path).unwrap(), wrong);
        }

        assert!(Token::load_or_create(&dir.path().join("no/dir"), Audience::Group).is_err());
    }
}
