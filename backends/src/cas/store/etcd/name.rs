//! The keys in etcd: `pawl/lock/<scope>|<key>`, `pawl/fence/<scope>|<key>` and `pawl/heartbeat/<scope>|<number>`.

use pawl_lock::Key;

use super::RecordName;
use crate::Scope;

/// The prefixes of the keys, sorted as etcd lists them: pagination relies on this order.
const KINDS: [&str; 3] = ["pawl/fence/", "pawl/heartbeat/", "pawl/lock/"];
const SWEEP: &str = "pawl/sweep/";

/// The key of a record.
pub(super) fn stored(scope: &Scope, name: &RecordName) -> Vec<u8> {
    let [fence, heartbeat, lock] = KINDS;
    let stored = match name {
        RecordName::Fence(key) => format!("{fence}{}", scope.name(key)),
        RecordName::Lock(key) => format!("{lock}{}", scope.name(key)),
        RecordName::Heartbeat(id) => format!("{heartbeat}{scope}|{id}"),
        RecordName::Floor => format!("pawl/base/{scope}|"),
        RecordName::Sweep => format!("{SWEEP}{scope}"),
    };
    stored.into_bytes()
}

/// The record of a key.
pub(super) fn parse(scope: &Scope, stored: &[u8]) -> Option<RecordName> {
    let stored = std::str::from_utf8(stored).ok()?;
    let part = |kind| {
        let rest = stored.strip_prefix(kind)?.strip_prefix(scope.as_str())?;
        rest.strip_prefix('|')
    };
    let [fence, heartbeat, lock] = KINDS;
    if let Some(key) = part(fence) {
        return Key::try_new(key).ok().map(RecordName::Fence);
    }
    if let Some(key) = part(lock) {
        return Key::try_new(key).ok().map(RecordName::Lock);
    }
    part(heartbeat)?.parse().ok().map(RecordName::Heartbeat)
}

/// The first key, and the end, of all keys with this prefix.
pub(super) fn range(prefix: String) -> (Vec<u8>, Vec<u8>) {
    let first = prefix.into_bytes();
    let mut end = first.clone();
    // All prefixes end in a printable character.
    if let Some(last) = end.last_mut() {
        *last += 1;
    }
    (first, end)
}

/// The ranges that have the records after this one.
pub(super) fn ranges_after(
    scope: &Scope,
    after: Option<&RecordName>,
) -> impl Iterator<Item = (Vec<u8>, Vec<u8>)> {
    let after = after.map(|name| [stored(scope, name), vec![0]].concat());
    let ranges = KINDS.map(|kind| range(format!("{kind}{scope}|")));
    ranges.into_iter().filter_map(move |(first, end)| {
        let first = first.max(after.clone().unwrap_or_default());
        (first < end).then_some((first, end))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_goes_through_all_records_of_a_scope() {
        let scope = Scope::with_prefix("s").unwrap();
        let key = Key::try_new("a|b/c").unwrap();
        let names = [
            RecordName::Fence(key.clone()),
            RecordName::Lock(key),
            RecordName::Heartbeat(0x1f),
        ];
        let mut last = None;
        for (index, name) in names.iter().enumerate() {
            let stored = stored(&scope, name);
            assert_eq!(parse(&scope, &stored).as_ref(), Some(name));
            let ranges: Vec<_> = ranges_after(&scope, last).collect();
            assert!(
                ranges
                    .iter()
                    .any(|(first, end)| *first <= stored && stored < *end)
            );
            assert!(ranges.len() >= names.len() - index);
            let other = Scope::with_prefix("s2").unwrap();
            assert_eq!(parse(&other, &stored), None);
            last = Some(name);
        }
        let left = ranges_after(&scope, last);
        let last = stored(&scope, &names[2]);
        assert!(left.into_iter().all(|(first, _)| first > last));
    }
}
