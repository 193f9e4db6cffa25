//! Fuzzes the names that callers supply, such as a key in a URL path, and a policy's key pattern.

use pawl_backends::Scope;
use pawl_crds::KeyPattern;
use pawl_lock::{Key, Namespace, Occurrence, Owner, PolicyName, name::HoldId};
use pawl_sidecar::api::route;

/// Checks the parsing and matching of keys. The first line of `input` is a key pattern, and the
/// rest is a key as it appears in a URL path.
///
/// An accepted key contains no control character and no `.` or `..` segment, and percent-encoding
/// it yields the same key. The pattern must match it exactly when the reference implementation
/// does.
pub fn key(input: &[u8]) {
    let Ok(text) = std::str::from_utf8(input) else {
        return;
    };
    let (first_line, raw_key) = text.split_once('\n').unwrap_or(("", text));
    check_other_names(raw_key);

    let Ok(key) = route::decode_key(raw_key) else {
        let is_plain = !raw_key.contains('%') && raw_key.split('/').all(|part| !part.is_empty());
        assert!(
            !is_plain || Key::try_new(raw_key).is_err(),
            "a valid key without escapes was rejected: {raw_key:?}"
        );
        return;
    };

    let text = key.as_str();
    assert!(
        text == raw_key || raw_key.contains('%'),
        "{raw_key:?} is {text:?}"
    );
    assert!((1..=Key::MAX_LEN).contains(&text.len()));
    assert!(!text.contains(char::is_control), "{text:?}");
    assert!(!text.split('/').any(|part| matches!(part, "." | "..")));
    assert_eq!(Key::try_new(text), Ok(key.clone()));

    let encoded = text.bytes().fold(String::new(), |encoded, byte| {
        encoded + &format!("%{byte:02X}")
    });
    assert_eq!(route::decode_key(&encoded).as_ref(), Ok(&key));

    if let Ok(pattern) = KeyPattern::try_new(first_line) {
        assert_eq!(pattern.as_str(), first_line);
        let expected = reference_match(first_line.as_bytes(), text.as_bytes());
        assert_eq!(
            pattern.matches(text),
            expected,
            "{first_line:?} on {text:?}"
        );
    }
}

/// Parses `text` as each of the other kinds of name, and checks those that accept it.
fn check_other_names(text: &str) {
    if let Ok(name) = PolicyName::try_new(text) {
        assert_eq!(name.as_str(), text);
    }
    if let Ok(namespace) = Namespace::try_new(text) {
        assert!(PolicyName::try_new(namespace.as_str()).is_ok());
    }
    if let Ok(owner) = Owner::try_new(text) {
        assert!(!owner.as_str().contains(char::is_control));
    }
    if let Ok(occurrence) = Occurrence::try_new(text) {
        assert!(occurrence.as_str().len() <= Occurrence::MAX_LEN);
        assert!(!occurrence.as_str().contains(char::is_control));
    }
    if let Some(hold) = HoldId::parse(text) {
        assert_eq!(HoldId::parse(&hold.to_string()), Some(hold));
    }
    if let Ok(scope) = Scope::with_prefix(text) {
        assert!(!scope.as_str().contains(['|', '{', '}']));
    }
}

/// The reference implementation of key patterns. It uses dynamic programming: after each byte of
/// the pattern, `reached[n]` says whether the pattern so far matches the first `n` bytes of the
/// key.
fn reference_match(pattern: &[u8], key: &[u8]) -> bool {
    let (pattern, has_tail) = match pattern.strip_suffix(b"**") {
        Some(head) => (head, true),
        None => (pattern, false),
    };

    let mut reached = vec![false; key.len() + 1];
    reached[0] = true;

    for byte in pattern {
        let mut next = vec![false; key.len() + 1];
        for at in 0..=key.len() {
            let before = at.checked_sub(1);
            next[at] = if *byte == b'*' {
                reached[at] || before.is_some_and(|before| next[before] && key[before] != b'/')
            } else {
                before.is_some_and(|before| reached[before] && key[before] == *byte)
            };
        }
        reached = next;
    }

    if has_tail {
        reached.contains(&true)
    } else {
        reached[key.len()]
    }
}
