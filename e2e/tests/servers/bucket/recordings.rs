//! Records and opens what a released version has stored.

use std::ffi::OsString;

use pawl_e2e::{
    harness::BackendHandle,
    server::bucket::{self, BucketServer},
};
use serde_json::Value;

use super::spawn_backend;
use crate::scenarios::{
    full_records::{assert_full_mark_fits_beside_full_queue, assert_largest_records_are_listed},
    recordings::{RawValues, RecordedServer},
};

impl RecordedServer for BucketServer {
    const NAME: &str = "bucket";

    fn backend_spec(&self) -> Value {
        self.backend()
    }

    fn environment(&self) -> Vec<(&'static str, OsString)> {
        let variables = bucket::CREDENTIALS_ENV.map(|(name, value)| (name, value.into()));
        variables.into()
    }

    fn open_backend(&self) -> BackendHandle {
        spawn_backend(bucket::config(self.port(), &Self::scope()))
    }

    async fn dump(&self) -> RawValues {
        // The object of a probe may be deleted between the listing and its read.
        let read = |name: String| {
            let body = self.request("GET", &object_path(&name), "")?;
            Some((name, body.into()))
        };
        let names = self.list_objects("pawl/");
        names.into_iter().filter_map(read).collect()
    }

    async fn load(&self, values: &RawValues) {
        for (name, body) in values {
            let response = self.request("PUT", &object_path(name), body.as_str().unwrap());
            assert!(response.is_some(), "{name} was not stored");
        }
    }
}

/// Returns the path of an object, in the encoding over which the server checks the signature.
fn object_path(name: &str) -> String {
    format!("/{}", name.replace(',', "%2C"))
}

#[tokio::test]
async fn a_full_mark_fits_beside_a_full_queue() {
    assert_full_mark_fits_beside_full_queue(&BucketServer::minio(None)).await;
}

/// MinIO has no conditional deletes, so nothing is swept.
#[tokio::test]
async fn the_largest_records_are_listed() {
    assert_largest_records_are_listed(&BucketServer::minio(None), 100).await;
}

mod essential {
    use super::*;
    use crate::scenarios::recordings::{Recording, assert_opens_whole};

    #[tokio::test]
    async fn what_a_release_has_stored_opens_whole() {
        for recording in Recording::read_all::<BucketServer>() {
            let server = BucketServer::minio(None);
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
        let server = BucketServer::minio(None);
        record(&server).await.save::<BucketServer>();
    }
}
