//! Records and opens what a released version has stored.

use std::ffi::OsString;

use k8s_openapi::api::coordination::v1::Lease;
use kube::{
    Api,
    api::{DeleteParams, ListParams, Patch, PatchParams},
};
use pawl_backends::kubernetes::KubernetesConfig;
use pawl_e2e::{harness::BackendHandle, server::kubernetes::ApiAccount};
use pawl_lock::{Namespace, PolicyName};
use serde_json::{Value, json};
use tokio::sync::{Mutex, MutexGuard};

use super::fixture::{config, shared_server, sidecar_permissions, spawn_backend};
use crate::scenarios::{
    full_records::{
        assert_full_mark_fits_beside_full_queue, assert_largest_records_are_listed_and_swept,
    },
    recordings::{RawValues, RecordedServer},
};

/// The policy's namespace on the shared server.
struct LeaseNamespace {
    account: ApiAccount,
    leases: Api<Lease>,
    _exclusive_use: MutexGuard<'static, ()>,
}

impl LeaseNamespace {
    /// Creates the namespace, or deletes the Leases of the previous test from it.
    async fn empty() -> Self {
        static IN_USE: Mutex<()> = Mutex::const_new(());
        let exclusive_use = IN_USE.lock().await;

        let server = shared_server();
        let (name, _) = Self::POLICY;
        let permissions = sidecar_permissions();
        let account = server.create_account(name, "app", &permissions).await;

        let leases = Api::<Lease>::namespaced(server.client(), name);
        let (options, all) = (DeleteParams::default(), ListParams::default());
        leases.delete_collection(&options, &all).await.unwrap();
        Self {
            account,
            leases,
            _exclusive_use: exclusive_use,
        }
    }
}

/// Each value is a Lease, without the metadata that the API server assigns.
impl RecordedServer for LeaseNamespace {
    const NAME: &str = "kubernetes";

    fn backend_spec(&self) -> Value {
        json!({"kubernetes": {}})
    }

    fn environment(&self) -> Vec<(&'static str, OsString)> {
        let kubeconfig = shared_server().kubeconfig(&self.account);
        vec![("KUBECONFIG", kubeconfig.into())]
    }

    fn open_backend(&self) -> BackendHandle {
        let (namespace, policy) = Self::POLICY;
        spawn_backend(KubernetesConfig {
            namespace: Namespace::try_new(namespace).unwrap(),
            policy: PolicyName::try_new(policy).unwrap(),
            ..config(shared_server().config_for(&self.account), &Self::scope())
        })
    }

    async fn dump(&self) -> RawValues {
        let entry = |Lease { metadata, spec }| {
            let written = json!({"labels": metadata.labels, "annotations": metadata.annotations});
            let lease = json!({"metadata": written, "spec": spec});
            (metadata.name.unwrap(), lease)
        };
        let leases = self.leases.list(&ListParams::default()).await.unwrap();
        leases.into_iter().map(entry).collect()
    }

    async fn load(&self, values: &RawValues) {
        let options = PatchParams::apply("recording").force();
        for (name, value) in values {
            let mut lease: Lease = serde_json::from_value(value.clone()).unwrap();
            lease.metadata.name = Some(name.clone());
            let patch = Patch::Apply(lease);
            self.leases.patch(name, &options, &patch).await.unwrap();
        }
    }
}

#[tokio::test]
async fn a_full_mark_fits_beside_a_full_queue() {
    assert_full_mark_fits_beside_full_queue(&LeaseNamespace::empty().await).await;
}

#[tokio::test]
async fn the_largest_records_are_listed_and_swept() {
    assert_largest_records_are_listed_and_swept(&LeaseNamespace::empty().await, 200).await;
}

mod essential {
    use super::*;
    use crate::scenarios::recordings::{Recording, assert_opens_whole};

    #[tokio::test]
    async fn what_a_release_has_stored_opens_whole() {
        for recording in Recording::read_all::<LeaseNamespace>() {
            let server = LeaseNamespace::empty().await;
            assert_opens_whole(&server, &recording.moved_to_now()).await;
        }
    }
}

mod recorder {
    use super::*;
    use crate::scenarios::recordings::recorder::record;

    #[tokio::test]
    #[ignore = "writes the samples of the version in PAWL_OTHER_CHECKOUT"]
    async fn record_the_other_version() {
        let server = LeaseNamespace::empty().await;
        record(&server).await.save::<LeaseNamespace>();
    }
}
