//! Separates the keys of different policies on the same server.

use std::{fmt, sync::Arc};

use pawl_lock::{Key, Namespace, PolicyName, name::InvalidNameError};

/// The prefix of a policy's keys on the server: `<namespace>/<policy>`, or `=<prefix>` if the
/// policy sets a prefix in order to share its keys.
///
/// [`Scope::qualify`] is injective: different pairs of scope and key get different names. A scope
/// never contains the separator `|`, so the first `|` in a name ends the scope, whatever the key
/// contains. A namespace never contains `=`, so a prefix cannot be mistaken for a policy.
///
/// Cheap to clone.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Scope(Arc<str>);

impl Scope {
    /// Maximum length of a prefix, in bytes.
    pub const MAX_PREFIX_LEN: usize = 253;

    /// Returns the scope of a policy that sets no prefix.
    pub fn for_policy(namespace: &Namespace, policy: &PolicyName) -> Self {
        Self(format!("{namespace}/{policy}").into())
    }

    /// Returns the scope that all policies with this prefix share. A prefix is 1 to 253 bytes of
    /// `[A-Za-z0-9._:/@-]`.
    ///
    /// # Errors
    /// [`InvalidNameError`] if the prefix is empty or too long, or for its first invalid byte.
    pub fn with_prefix(prefix: &str) -> Result<Self, InvalidNameError> {
        if prefix.is_empty() {
            return Err(InvalidNameError::Empty);
        }
        if prefix.len() > Self::MAX_PREFIX_LEN {
            return Err(InvalidNameError::TooLong {
                length: prefix.len(),
                max: Self::MAX_PREFIX_LEN,
            });
        }

        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._:/@-".contains(&byte);
        match prefix.bytes().position(|byte| !is_allowed(byte)) {
            None => Ok(Self(format!("={prefix}").into())),
            Some(offset) => Err(InvalidNameError::InvalidByte {
                offset,
                allowed: "[A-Za-z0-9._:/@-]",
            }),
        }
    }

    /// Returns the scope as a string, without the trailing separator.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns the name under which the server stores a key: `<scope>|<key>`, at most 571 bytes.
    pub fn qualify(&self, key: &Key) -> String {
        let mut name = String::with_capacity(self.0.len() + 1 + key.as_str().len());
        name.push_str(&self.0);
        name.push('|');
        name.push_str(key.as_str());
        name
    }
}

impl fmt::Display for Scope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Debug for Scope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.0, f)
    }
}

/// Generates two distinct keys that end in fragments with a special meaning in backends, patterns
/// or URLs. The keys are up to 253 bytes long, and long ones often differ only at the end.
#[cfg(test)]
pub(super) fn tricky_key_pairs() -> impl proptest::strategy::Strategy<Value = (Key, Key)> {
    use proptest::{
        collection::vec, prop_oneof, sample::select, strategy::Just, strategy::Strategy as _,
    };

    const FRAGMENTS: [&str; 22] = [
        "a",
        "A",
        "|",
        "{",
        "}",
        "}:e",
        ":e",
        ":f",
        "%",
        "%7C",
        "%25",
        "/",
        "//",
        " ",
        "=",
        "*",
        "\\",
        "'",
        "\u{e9}",
        "e\u{301}",
        "\u{1f512}",
        "-",
    ];

    let length = || prop_oneof![Just(0), Just(Key::MAX_LEN), 1..Key::MAX_LEN];
    let key = || {
        (length(), vec(select(&FRAGMENTS[..]), 1..5)).prop_filter_map(
            "the key must be valid",
            |(length, fragments)| {
                let end = fragments.concat();
                let start = "x".repeat(length.saturating_sub(end.len()));
                Key::try_new(&(start + &end)).ok()
            },
        )
    };

    (key(), key()).prop_filter("the keys must differ", |(one, other)| one != other)
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn different_keys_have_different_names((one, other) in tricky_key_pairs()) {
            let scopes = [policy_scope("a", "a"), Scope::with_prefix("a/a").unwrap()];
            for (here, there) in [(0, 0), (0, 1), (1, 0), (1, 1)] {
                prop_assert_ne!(scopes[here].qualify(&one), scopes[there].qualify(&other));
            }
            prop_assert_ne!(scopes[0].qualify(&one), scopes[1].qualify(&one));
        }
    }

    fn policy_scope(namespace: &str, policy: &str) -> Scope {
        Scope::for_policy(
            &Namespace::try_new(namespace).unwrap(),
            &PolicyName::try_new(policy).unwrap(),
        )
    }

    #[test]
    fn names_are_injective() {
        let scopes = [
            policy_scope("a", "b"),
            policy_scope("a", "b.c"),
            policy_scope("a-b", "c"),
            policy_scope("a", "b-c"),
            Scope::with_prefix("a/b").unwrap(),
            Scope::with_prefix("a").unwrap(),
            Scope::with_prefix("a/").unwrap(),
            Scope::with_prefix("a/b/c").unwrap(),
        ];
        let keys = [
            "b", "c", "b/c", "a/b", "b-c", "a", "b.c", "|b", "b|c", "a/b|c", "=a|b",
        ]
        .map(|key| Key::try_new(key).unwrap());

        let names: HashSet<String> = scopes
            .iter()
            .flat_map(|scope| keys.iter().map(|key| scope.qualify(key)))
            .collect();
        assert_eq!(names.len(), scopes.len() * keys.len());
    }

    #[test]
    fn invalid_prefixes_are_rejected() {
        assert_eq!(Scope::with_prefix(""), Err(InvalidNameError::Empty));
        for bad in ["a|b", "a b", "{a}", "ä", "a=b", "a\n"] {
            assert!(
                matches!(
                    Scope::with_prefix(bad),
                    Err(InvalidNameError::InvalidByte { .. })
                ),
                "{bad:?}"
            );
        }

        let long = "x".repeat(Scope::MAX_PREFIX_LEN);
        assert!(Scope::with_prefix(&long).is_ok());
        assert!(matches!(
            Scope::with_prefix(&format!("{long}x")),
            Err(InvalidNameError::TooLong {
                length: 254,
                max: 253
            })
        ));
    }
}
