//! The key of `--once`, which names one occurrence of a job.

use pawl_lock::Key;

use crate::{clock, failure::Failure};

/// Replaces `{minute}`, `{hour}` and `{day}` by the current time in UTC.
pub(super) fn key(template: &Key) -> Result<Key, Failure> {
    // RFC 3339, such as 2027-01-31T23:59:00Z.
    let now = clock::wall().to_string();
    let key = (template.as_str())
        .replace("{minute}", &format!("{}Z", &now[..16]))
        .replace("{hour}", &format!("{}Z", &now[..13]))
        .replace("{day}", &now[..10]);
    // A misspelled name would give all occurrences one key, and the job would be skipped without an error.
    let mut names = key
        .split('{')
        .skip(1)
        .filter_map(|rest| rest.split_once('}'));
    if let Some((name, _)) = names.find(|(name, _)| name.chars().all(char::is_alphabetic)) {
        return Err(Failure::Usage(format!(
            "--once: the key has {{{name}}}; expected {{minute}}, {{hour}} or {{day}}"
        )));
    }
    Key::try_new(&key).map_err(|error| Failure::Usage(format!("--once: {key}: {error}")))
}
