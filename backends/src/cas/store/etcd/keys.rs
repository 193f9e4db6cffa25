//! Maps record names to etcd keys: `pawl/lock/<scope>|<key>` and `pawl/heartbeat/<scope>|<id>`. The
//! floor is stored in `pawl/base/<scope>|`, and the state of the sweeps in `pawl/sweep/<scope>`.

use pawl_lock::Key;

use super::RecordName;
use crate::Scope;

/// The key prefixes, in the order in which etcd lists them. Pagination relies on this order.
const RECORD_PREFIXES: [&str; 2] = ["pawl/heartbeat/", "pawl/lock/"];
const SWEEP_PREFIX: &str = "pawl/sweep/";

/// Returns the etcd key of a record.
pub(super) fn record_key(scope: &Scope, name: &RecordName) -> Vec<u8> {
    let [heartbeat, lock] = RECORD_PREFIXES;
    let etcd_key = match name {
        RecordName::Lock(key) => format!("{lock}{}", scope.qualify(key)),
        RecordName::Heartbeat(id) => format!("{heartbeat}{scope}|{id}"),
        RecordName::Floor => format!("pawl/base/{scope}|"),
        RecordName::Sweep => format!("{SWEEP_PREFIX}{scope}"),
    };
    etcd_key.into_bytes()
}

/// Returns the name of the lock or heartbeat with this etcd key, or `None` for any other key.
pub(super) fn parse_record_key(scope: &Scope, etcd_key: &[u8]) -> Option<RecordName> {
    let etcd_key = std::str::from_utf8(etcd_key).ok()?;
    let suffix_after = |prefix| {
        let rest = etcd_key
            .strip_prefix(prefix)?
            .strip_prefix(scope.as_str())?;
        rest.strip_prefix('|')
    };

    let [heartbeat, lock] = RECORD_PREFIXES;
    if let Some(key) = suffix_after(lock) {
        return Key::try_new(key).ok().map(RecordName::Lock);
    }
    suffix_after(heartbeat)?
        .parse()
        .ok()
        .map(RecordName::Heartbeat)
}

/// Returns the start and the exclusive end of the range of all keys with this prefix.
pub(super) fn prefix_range(prefix: String) -> (Vec<u8>, Vec<u8>) {
    let start = prefix.into_bytes();
    let mut end = start.clone();
    // Every prefix ends in a printable character, so this cannot overflow.
    if let Some(last) = end.last_mut() {
        *last += 1;
    }
    (start, end)
}

/// Returns the key ranges that contain the scope's records after `after`, or all of its records if
/// `after` is `None`.
pub(super) fn ranges_after(
    scope: &Scope,
    after: Option<&RecordName>,
) -> impl Iterator<Item = (Vec<u8>, Vec<u8>)> {
    // Appending a zero byte gives the first possible key after that record.
    let after = after.map(|name| [record_key(scope, name), vec![0]].concat());
    let ranges = RECORD_PREFIXES.map(|prefix| prefix_range(format!("{prefix}{scope}|")));

    ranges.into_iter().filter_map(move |(start, end)| {
        let start = start.max(after.clone().unwrap_or_default());
        (start < end).then_some((start, end))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pagination_covers_all_records_of_a_scope() {
        let scope = Scope::with_prefix("s").unwrap();
        let key = Key::try_new("a|b/c").unwrap();
        let names = [RecordName::Heartbeat(0x1f), RecordName::Lock(key)];

        let mut last = None;
        for (index, name) in names.iter().enumerate() {
            let etcd_key = record_key(&scope, name);
            assert_eq!(parse_record_key(&scope, &etcd_key).as_ref(), Some(name));

            let ranges: Vec<_> = ranges_after(&scope, last).collect();
            assert!(
                ranges
                    .iter()
                    .any(|(start, end)| *start <= etcd_key && etcd_key < *end)
            );
            assert!(ranges.len() >= names.len() - index);

            let other_scope = Scope::with_prefix("s2").unwrap();
            assert_eq!(parse_record_key(&other_scope, &etcd_key), None);
            last = Some(name);
        }

        let remaining = ranges_after(&scope, last);
        let last_key = record_key(&scope, &names[1]);
        let starts: Vec<_> = remaining.map(|(start, _)| start).collect();
        assert_eq!(starts, [[last_key, vec![0]].concat()]);
    }
}
