//! The file of a recording, and the two ways in which a test makes up for its age.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::Write as _,
    path::PathBuf,
};

use pawl_e2e::{chart::repo_root, samples::read_samples};
use pawl_kit::clock::Clock;
use serde::{Deserialize, Serialize};

use super::{RawValues, RecordedServer};

const DAY_MS: i64 = 86_400_000;

/// What one version has stored on one server, and what it has told its callers.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Recording {
    /// The name of the directory in `e2e/samples`.
    pub(super) version: String,
    /// When the scene began, in milliseconds since the Unix epoch.
    pub(super) started_ms: i64,
    /// The leases that are running.
    pub(super) leases: Vec<RecordedLease>,
    /// The hold id of the waiter, if the backend has a queue.
    pub(super) waiter: Option<String>,
    /// The fencing token of each key's last lease.
    pub(crate) last_tokens: BTreeMap<String, u64>,
    /// Whether the mark's newest occurrence was forgotten after its run.
    #[serde(default)]
    pub(super) has_forgotten: bool,
    /// How many occurrences the full mark lists, if the scene had one.
    pub(super) full_mark_size: Option<usize>,
    pub(crate) values: RawValues,
}

/// A lease whose hold exists at the end of the scene.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct RecordedLease {
    pub(super) key: String,
    pub(super) owner: String,
    pub(super) is_shared: bool,
    /// The id of its hold.
    pub(super) hold: String,
    pub(super) fencing_token: u64,
    /// The host of its sidecar, if that version stored it.
    pub(super) host: Option<String>,
    pub(super) note: Option<RecordedNote>,
}

/// What became of the request to break a lease.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum RecordedNote {
    /// The holder's sidecar was dead.
    Unanswered,
    /// The request named another token, so the response lists the lease.
    Listed,
    /// The lease was broken, and its hold keeps the key closed.
    Broken,
}

impl Recording {
    /// Reads a server's recording of each version.
    pub(crate) fn read_all<S: RecordedServer>() -> impl Iterator<Item = Self> {
        let texts = read_samples(&file_name::<S>());
        texts
            .into_iter()
            .map(|text| serde_json::from_str(&text).unwrap())
    }

    /// Writes the recording into the samples of its version.
    pub(crate) fn save<S: RecordedServer>(&self) {
        let text = serde_json::to_string_pretty(self).unwrap() + "\n";
        self.save_sample(&file_name::<S>(), &text);
    }

    /// Writes a sample of the same version, which must not exist yet.
    pub(crate) fn save_sample(&self, name: &str, text: &str) {
        let path = self.sample_path(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();

        let mut file = File::create_new(path).expect("a sample is never replaced");
        file.write_all(text.as_bytes()).unwrap();
    }

    /// Returns the path of a sample of the same version.
    pub(crate) fn sample_path(&self, name: &str) -> PathBuf {
        let samples = repo_root().join("e2e/samples");
        samples.join(&self.version).join(name)
    }

    /// Returns the offset that sets a clock to half a minute before the scene. That leaves a test
    /// time until the queue entry expires, and keeps the clock from covering a forgotten token.
    pub(crate) fn clock_offset_secs(&self) -> i64 {
        -self.age_ms() / 1_000 - 30
    }

    /// Adds the recording's age to the times in its JSON records, for a server whose clock cannot
    /// be shifted. Tokens, names and all other bytes stay as they are.
    pub(crate) fn moved_to_now(mut self) -> Self {
        const SEPARATORS: [char; 3] = [',', '}', ']'];
        let age_ms = self.age_ms();
        // An occurrence expires after at most 400 days, or after a century.
        let is_time =
            |time: i64| matches!((time - self.started_ms) / DAY_MS, 0..=400 | 36_499..=36_500);

        let move_time = |field: &str| {
            let value = field.trim_end_matches(SEPARATORS).rsplit(':').next();
            match value.and_then(|value| value.parse::<i64>().ok()) {
                Some(time) if is_time(time) && !field.contains("token") => {
                    field.replace(&time.to_string(), &(time + age_ms).to_string())
                }
                _ => field.to_owned(),
            }
        };
        let text = serde_json::to_string(&self.values).unwrap();
        let moved: String = text.split_inclusive(SEPARATORS).map(move_time).collect();

        self.values = serde_json::from_str(&moved).unwrap();
        self.started_ms += age_ms;
        self
    }

    fn age_ms(&self) -> i64 {
        Clock::system().wall().unix_millis() - self.started_ms
    }
}

fn file_name<S: RecordedServer>() -> String {
    format!("recorded/{}.json", S::NAME)
}
