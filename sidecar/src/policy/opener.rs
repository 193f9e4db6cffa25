//! Opens the backend that a policy specifies.

use std::{fmt, path::PathBuf, sync::Arc};

use pawl_backends::{kubernetes::Budget, memory::MemoryStore};
use pawl_crds::{Chosen, conditions::reasons};
use pawl_kit::{clock::Clock, secrets::SecretDir};
use pawl_lock::{Backend, Owner};

use crate::engine::{BackendConfig, OpenError, Opener};
use files::Files;

mod files;
mod postgres;
mod redis;
mod redlock;
mod stores;

/// Opens any of the backends that are compiled into the sidecar.
pub struct Backends {
    memory: MemoryStore,
    secrets: Option<SecretDir>,
    identity: Owner,
    /// The limit on requests to the Kubernetes API server, which all policies share.
    budget: Budget,
    clock: Clock,
}

impl Backends {
    /// Creates the opener. `identity` is the sidecar's name, and `secrets` is the directory given
    /// with `--secrets`.
    pub fn new(clock: &Clock, identity: Owner, secrets: Option<PathBuf>) -> Self {
        Self {
            memory: MemoryStore::new(clock.clone()),
            secrets: secrets.map(SecretDir::new),
            identity,
            budget: Budget::default(),
            clock: clock.clone(),
        }
    }
}

impl fmt::Debug for Backends {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BuiltinBackends")
            .field("secrets", &self.secrets)
            .finish_non_exhaustive()
    }
}

impl Opener for Backends {
    fn open(&self, config: &BackendConfig) -> Result<Arc<dyn Backend>, OpenError> {
        let files = Files::new(self.secrets.clone(), config.policy.clone());
        match config.spec.chosen() {
            Some(Chosen::Memory(_)) => Ok(Arc::new(self.memory.connect(&config.scope))),
            Some(Chosen::Redis(redis)) => redis::open(redis, config, &files),
            Some(Chosen::Redlock(redlock)) => redlock::open(redlock, config, &files, &self.clock),
            Some(Chosen::Postgres(postgres)) => {
                postgres::open(postgres, config, &files, &self.identity, &self.clock)
            }
            Some(Chosen::Etcd(etcd)) => stores::etcd(etcd, config, &files, &self.clock),
            Some(Chosen::Zookeeper(zookeeper)) => {
                stores::zookeeper(zookeeper, config, &files, &self.clock)
            }
            Some(Chosen::Kubernetes(_)) => stores::kubernetes(config, &self.budget, &self.clock),
            Some(Chosen::Bucket(bucket)) => stores::bucket(bucket, config, &files, &self.clock),
            None => Err(OpenError {
                reason: reasons::INVALID,
                message: "spec.backend must have exactly one backend".to_owned(),
            }),
        }
    }
}

#[cfg(test)]
mod tests {
    use pawl_lock::Owner;

    use super::*;
    use crate::{engine::Origin, policy::settings::settings};

    /// The operator decides whether a policy can be served before any sidecar has read it, so
    /// opening the backend of a valid policy must not fail.
    #[tokio::test]
    async fn the_backend_of_every_valid_policy_opens() {
        let folder = concat!(env!("CARGO_MANIFEST_DIR"), "/../crds/testdata/policies");
        let owner = Owner::try_new("test").unwrap();
        let backends = Backends::new(&Clock::system(), owner, Some("/nonexistent".into()));

        let mut policies = 0;
        for entry in std::fs::read_dir(folder).unwrap() {
            let text = std::fs::read_to_string(entry.unwrap().path()).unwrap();
            let policy = pawl_crds::parse(&text).unwrap();
            let config = settings(&policy, Origin::default()).unwrap().backend;
            let opened = backends.open(&config).map(drop);
            assert_eq!(opened, Ok(()), "{text}");
            policies += 1;
        }

        assert!(policies > 8, "only {policies} policies were found");
    }
}
