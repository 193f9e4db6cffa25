//! Parses the hints that sidecars receive through the server's notification channel.
//!
//! * `T <key>`: The key may be free.
//! * `G <attempt> <sequence> <token> <x|s|-> <age in ms> <key>`: The key was handed over to this
//!   attempt's queue entry. The mode and age describe the waiter behind it.
//! * `W <x|s> <age in ms> <key>`: A remote waiter wants the key.
//! * `B <key>`: The hold of the key has a request to break a lease.
//!
//! * `<attempt>` is the attempt's [`HoldId`] in hexadecimal.
//! * `<sequence>` numbers the acquire calls of an attempt, and identifies the one that last wrote
//!   the queue entry ([`QueueEntry::sequence`](pawl_lock::backend::QueueEntry::sequence)).
//! * `<token>` is the [`BackendToken`] of the new hold.
//! * The mode is `x` for exclusive, `s` for shared, or `-` if nobody is waiting.
//! * The age is how long the waiter has been waiting.
//!
//! Other users of the server can send these messages too. A false `T` or `B` costs a call, and a
//! false `W` ends the reuse of a hold. Only `G` can cause a grant (invariant: Mutual exclusion).

use std::time::Duration;

use pawl_lock::{
    BackendToken, HoldId, Key,
    backend::{BackendEvent, HoldGrant, RemoteWaiter},
    lease::LockMode,
};

/// Parses the hints `T`, `W` and `B`. Returns `None` for any other message, because other programs
/// may use the same channel. `decode_key` converts a key from the form in which the backend stores
/// it.
pub(super) fn parse(message: &[u8], decode_key: fn(&str) -> Option<Key>) -> Option<BackendEvent> {
    let message = std::str::from_utf8(message).ok()?;
    let (kind, rest) = message.split_once(' ')?;

    match kind {
        "T" => Some(BackendEvent::MayBeFree {
            key: decode_key(rest)?,
        }),
        "B" => Some(BackendEvent::BreakRequested {
            key: decode_key(rest)?,
        }),
        "W" => {
            let (mode, rest) = rest.split_once(' ')?;
            let (age, key) = rest.split_once(' ')?;
            Some(BackendEvent::Wanted {
                key: decode_key(key)?,
                remote_waiter: parse_waiter(mode, age)?,
            })
        }
        _ => None,
    }
}

/// Parses the hint `G`, or returns `None` for any other message.
///
/// Only a backend that hands keys over may call this, and only if strangers cannot learn the ids of
/// its queue entries: the id is all that authenticates the message.
pub(super) fn parse_handover(message: &[u8]) -> Option<BackendEvent> {
    let message = std::str::from_utf8(message).ok()?;
    let mut fields = message.strip_prefix("G ")?.splitn(6, ' ');

    let hold = HoldId::from_bits(u128::from_str_radix(fields.next()?, 16).ok()?);
    let sequence = fields.next()?.parse().ok()?;
    let token = fields.next()?.parse::<BackendToken>().ok()?;
    let remote_waiter = match fields.next()? {
        "-" => {
            // Skip the age, which is meaningless without a waiter.
            fields.next()?;
            None
        }
        mode => Some(parse_waiter(mode, fields.next()?)?),
    };

    Some(BackendEvent::Granted {
        key: decode_plain_key(fields.next()?)?,
        hold,
        sequence,
        granted: HoldGrant {
            token,
            previous: None,
            // A hint names no session.
            session: 0,
            valid_for: None,
            remote_waiter,
        },
    })
}

fn parse_waiter(mode: &str, age: &str) -> Option<RemoteWaiter> {
    let mode = match mode {
        "x" => LockMode::Exclusive,
        "s" => LockMode::Shared,
        _ => return None,
    };
    Some(RemoteWaiter {
        mode,
        age: Duration::from_millis(age.parse().ok()?),
    })
}

/// Decodes a key for backends that store keys verbatim.
pub(super) fn decode_plain_key(key: &str) -> Option<Key> {
    Key::try_new(key).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(message: &[u8]) -> Option<BackendEvent> {
        super::parse(message, decode_plain_key).or_else(|| parse_handover(message))
    }

    #[test]
    fn a_key_may_contain_spaces() {
        let key = Key::try_new("x 1 a/b").unwrap();
        assert_eq!(
            parse(b"T x 1 a/b"),
            Some(BackendEvent::MayBeFree { key: key.clone() })
        );
        let hint = parse(b"W x 1 x 1 a/b");

        assert!(matches!(hint, Some(BackendEvent::Wanted { key: parsed, .. }) if parsed == key));
    }

    #[test]
    fn hints_are_parsed_and_other_messages_ignored() {
        let key = Key::try_new("a/b:c").unwrap();
        assert_eq!(
            parse(b"T a/b:c"),
            Some(BackendEvent::MayBeFree { key: key.clone() })
        );

        let remote_waiter = RemoteWaiter {
            mode: LockMode::Shared,
            age: Duration::from_millis(250),
        };
        assert_eq!(
            parse(b"W s 250 a/b:c"),
            Some(BackendEvent::Wanted {
                key: key.clone(),
                remote_waiter,
            })
        );

        let granted = |remote_waiter| BackendEvent::Granted {
            key: key.clone(),
            hold: HoldId::from_bits(0x1f),
            sequence: 3,
            granted: HoldGrant {
                token: BackendToken::try_new(77).unwrap(),
                previous: None,
                session: 0,
                valid_for: None,
                remote_waiter,
            },
        };
        let hint = |rest: &str| parse(format!("G {:032x} 3 77 {rest} a/b:c", 0x1f).as_bytes());
        assert_eq!(hint("- -1"), Some(granted(None)));
        assert_eq!(hint("s 250"), Some(granted(Some(remote_waiter))));

        for noise in [
            "",
            "T",
            "T ",
            "T a\tb",
            "X a",
            "G 1f 3 77 - -1",
            "G 1f 3 0 x 1 a",
            "W s a",
            "W y 1 a",
            "W s -1 a",
            "W s 1 a/..",
        ] {
            assert_eq!(parse(noise.as_bytes()), None, "{noise:?}");
        }
        assert_eq!(parse(b"T \xff"), None);
    }
}
