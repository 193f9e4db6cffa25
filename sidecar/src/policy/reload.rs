//! Keeps the engine's policies in sync with the policy directory.

use std::{collections::BTreeMap, io, time::Duration};

use pawl_crds::conditions::reasons;
use pawl_kit::drain::Hangups;
use pawl_lock::PolicyName;

use super::{
    directory::{Directory, Loaded, PolicyFile, Refused},
    reader::Reader,
};
use crate::{
    engine::{Applied, Engine, PolicyFileError, PolicySettings},
    metrics::Metrics,
};
use restarts::Restarts;
use served::Served;

mod restarts;
mod served;

/// How often to retry a policy that is waiting for the leases of its predecessor to end.
const RECHECK: Duration = Duration::from_secs(1);

/// Applies the files in the policy directory to the engine, at startup and after each change.
#[derive(Debug)]
pub struct Reloader {
    directory: Directory,
    engine: Engine,
    metrics: Metrics,
    files: BTreeMap<String, CachedFile>,
    served: Served,
    restarts: Restarts,
    /// The errors that were last reported, so that each error is logged only once.
    faults: Vec<PolicyFileError>,
    /// Whether the last attempt to list the directory succeeded.
    was_listed: bool,
}

/// The state of a file when it was last read.
#[derive(Debug)]
struct CachedFile {
    hash: String,
    /// The most recent valid policy in this file.
    last_good: Option<Loaded>,
    fault: Option<PolicyFileError>,
}

impl Reloader {
    /// Creates a reloader. It reads nothing until it is run or [`PolicyReloader::reload`] is
    /// called.
    pub fn new(directory: Directory, engine: Engine, metrics: Metrics) -> Self {
        Self {
            directory,
            restarts: Restarts::new(engine.clock()),
            engine,
            metrics,
            files: BTreeMap::new(),
            served: Served::default(),
            faults: Vec::new(),
            was_listed: true,
        }
    }

    /// Applies the directory, then applies it again after each change and each SIGHUP. `loading` is
    /// dropped once the first read has been applied.
    ///
    /// Never returns after a successful start. Cancel safe.
    ///
    /// # Errors
    /// Fails if the reader thread cannot be started.
    pub async fn run<T>(mut self, mut hangups: Hangups, loading: T) -> io::Result<()> {
        let mut reader = Reader::start(self.directory.clone())?;
        let reading = reader.next().await;
        self.apply(reading.files);
        self.restarts.note(&self.engine, reading.restarted);
        drop(loading);

        loop {
            let recheck = async {
                if self.served.is_waiting() {
                    tokio::time::sleep(RECHECK).await;
                } else {
                    std::future::pending::<()>().await;
                }
            };

            tokio::select! {
                reading = reader.next() => {
                    self.apply(reading.files);
                    self.restarts.note(&self.engine, reading.restarted);
                    if reading.is_asked {
                        tracing::info!(signal = "SIGHUP", "the policies were read again");
                    }
                }
                () = recheck => self.serve(Vec::new()),
                () = hangups.next() => reader.ask(),
            }
        }
    }

    /// Reads the directory on the current thread, and applies it.
    pub fn reload(&mut self) {
        self.apply(self.directory.read());
    }

    /// Applies the result of reading the directory. If it could not be listed, the current policies
    /// stay in use.
    fn apply(&mut self, read: io::Result<BTreeMap<String, PolicyFile>>) {
        let read = match read {
            Ok(read) => read,
            Err(error) => {
                let directory = self.directory.path().display();
                if std::mem::replace(&mut self.was_listed, false) {
                    self.metrics.reloaded("error");
                    tracing::error!(%directory, %error, "the directory of policies cannot be read; policies stay as they are");
                }
                let why = format!(
                    "the directory of policies, {directory}, cannot be read: {error}; create it, or correct --policies"
                );
                self.engine.set_unreadable(Some(why));
                return;
            }
        };

        self.was_listed = true;
        self.engine.set_unreadable(None);
        let changed = self.take(read);
        self.serve(changed);
    }

    /// Passes the policies in the cached files to the engine, and reports the result. `changed`
    /// lists the files that are new or modified.
    fn serve(&mut self, mut changed: Vec<String>) {
        let (mut chosen, mut faults) = self.choose();
        self.served.forget_ended(|name| self.engine.knows(name));
        faults.extend(self.served.keep_places(&mut chosen, &mut changed));

        let settings = chosen.values().map(|policy| policy.settings.clone());
        let applied = self.engine.apply(settings.collect());
        self.served.note(chosen, &applied);

        for (name, file) in self.applied_faults(applied) {
            faults.insert(name, file);
        }
        self.report(&changed, faults);
    }

    /// Updates the file cache, and returns the names of the files that are new or modified.
    fn take(&mut self, read: BTreeMap<String, PolicyFile>) -> Vec<String> {
        self.files.retain(|name, _| read.contains_key(name));
        let mut changed = Vec::new();

        for (name, PolicyFile { hash, policy }) in read {
            let before = self.files.remove(&name);
            let is_same = before
                .as_ref()
                .is_some_and(|known| known.hash == hash && !hash.is_empty());
            if !is_same {
                changed.push(name.clone());
            }

            let last_good = before.and_then(|known| known.last_good);
            let known = match policy {
                Ok(policy) => CachedFile {
                    hash,
                    last_good: Some(policy),
                    fault: None,
                },
                Err(Refused { error, intended }) => CachedFile {
                    fault: Some(PolicyFileError {
                        file: name.clone(),
                        hash: hash.clone(),
                        generation: None,
                        intended,
                        policy: last_good
                            .as_ref()
                            .map(|good| good.settings.name.to_string()),
                        reason: reasons::INVALID,
                        message: error.to_string(),
                    }),
                    hash,
                    last_good,
                },
            };
            self.files.insert(name, known);
        }
        changed
    }

    /// Selects the policies to serve, and collects the errors by file name. If several files define
    /// a policy with the same name, the file that sorts first wins.
    fn choose(
        &self,
    ) -> (
        BTreeMap<PolicyName, Loaded>,
        BTreeMap<String, PolicyFileError>,
    ) {
        let mut chosen = BTreeMap::<PolicyName, Loaded>::new();
        let mut faults = BTreeMap::new();
        for (file, known) in &self.files {
            if let Some(fault) = &known.fault {
                faults.insert(file.clone(), fault.clone());
            }

            let Some(policy) = &known.last_good else {
                continue;
            };

            let settings = &policy.settings;
            match chosen.get(&settings.name) {
                None => {
                    chosen.insert(settings.name.clone(), policy.clone());
                }
                Some(first) => {
                    faults.insert(file.clone(), duplicate(settings, &first.settings));
                }
            }
        }
        (chosen, faults)
    }

    /// Returns an error, with its file name, for each policy that the engine did not accept.
    fn applied_faults(
        &self,
        applied: BTreeMap<PolicyName, Applied>,
    ) -> Vec<(String, PolicyFileError)> {
        let fault = |(name, applied): (PolicyName, Applied)| {
            let (error, policy) = match applied {
                Applied::Serving | Applied::Switching => return None,
                Applied::Refused(error) => (error, None),
                Applied::Kept(error) => (error, Some(name.to_string())),
            };

            let (file, known) = self.files.iter().find(|(_, known)| {
                known
                    .last_good
                    .as_ref()
                    .is_some_and(|good| good.settings.name == name)
            })?;
            let generation = known
                .last_good
                .as_ref()
                .and_then(|good| good.settings.origin.generation);

            Some((
                file.clone(),
                PolicyFileError {
                    file: file.clone(),
                    hash: known.hash.clone(),
                    generation,
                    intended: Some(name),
                    policy,
                    reason: error.reason,
                    message: error.message,
                },
            ))
        };
        applied.into_iter().filter_map(fault).collect()
    }

    /// Counts and logs each changed file, logs new errors, and publishes all errors in `/status`.
    fn report(&mut self, changed: &[String], faults: BTreeMap<String, PolicyFileError>) {
        for name in changed {
            self.metrics.reloaded(if faults.contains_key(name) {
                "error"
            } else {
                "ok"
            });
            if !faults.contains_key(name)
                && let Some(Loaded { settings, .. }) = self
                    .files
                    .get(name)
                    .and_then(|known| known.last_good.as_ref())
            {
                let generation = settings.origin.generation;
                tracing::info!(file = name, policy = %settings.name, generation, "policy loaded");
            }
        }

        let faults: Vec<PolicyFileError> = faults.into_values().collect();
        for fault in faults.iter().filter(|fault| !self.faults.contains(fault)) {
            let file = &fault.file;
            let reason = fault.reason;
            let message = &fault.message;
            if let Some(policy) = &fault.policy {
                tracing::error!(
                    file,
                    policy,
                    reason,
                    "still serving the previous version of the policy: {message}"
                );
            } else {
                tracing::error!(file, reason, "the file is not served: {message}");
            }
        }

        self.faults.clone_from(&faults);
        self.engine.set_faults(faults);
    }
}

/// Builds the error for a policy whose name is already used by `first`.
fn duplicate(settings: &PolicySettings, first: &PolicySettings) -> PolicyFileError {
    PolicyFileError {
        file: settings.origin.file.clone(),
        hash: settings.origin.hash.clone(),
        generation: settings.origin.generation,
        intended: Some(settings.name.clone()),
        policy: None,
        reason: reasons::CONFLICT,
        message: format!(
            "the file {} has a policy of the same name, {}, and comes first; this one is ignored",
            first.origin.file, settings.name
        ),
    }
}

#[cfg(test)]
mod tests;
