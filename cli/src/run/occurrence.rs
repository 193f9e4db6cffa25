//! Expands the key of `--once`, which identifies one occurrence of a recurring job.

use pawl_lock::Key;

use crate::{clock, error::CliError};

/// Replaces `{minute}`, `{hour}` and `{day}` with the current time in UTC.
pub(super) fn expand_key(template: &Key) -> Result<Key, CliError> {
    // The format is RFC 3339, such as 2027-01-31T23:59:00Z.
    let now = clock::wall_time().to_string();
    let minute = &now[.."2027-01-31T23:59".len()];
    let hour = &now[.."2027-01-31T23".len()];
    let day = &now[.."2027-01-31".len()];

    let key = template
        .as_str()
        .replace("{minute}", &format!("{minute}Z"))
        .replace("{hour}", &format!("{hour}Z"))
        .replace("{day}", day);

    // Reject misspelled placeholders. They would give all occurrences the same key, so the job
    // would be skipped silently.
    let mut placeholders = key
        .split('{')
        .skip(1)
        .filter_map(|rest| rest.split_once('}'));
    if let Some((name, _)) = placeholders.find(|(name, _)| name.chars().all(char::is_alphabetic)) {
        return Err(CliError::Usage(format!(
            "--once: the key has {{{name}}}; expected {{minute}}, {{hour}} or {{day}}"
        )));
    }

    Key::try_new(&key).map_err(|error| CliError::Usage(format!("--once: {key}: {error}")))
}
