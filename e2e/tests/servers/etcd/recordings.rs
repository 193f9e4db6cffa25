//! Records and opens what a released version has stored.

use base64::{Engine as _, prelude::BASE64_STANDARD};
use pawl_backends::etcd::EtcdConfig;
use pawl_e2e::{harness::BackendHandle, server::etcd::EtcdServer};
use serde_json::{Value, json};

use super::fixture::{config, spawn_backend};
use crate::scenarios::{
    full_records::{
        assert_full_mark_fits_beside_full_queue, assert_largest_records_are_listed_and_swept,
    },
    recordings::{RawValues, RecordedServer},
};

impl RecordedServer for EtcdServer {
    const NAME: &str = "etcd";

    fn backend_spec(&self) -> Value {
        self.backend()
    }

    fn open_backend(&self) -> BackendHandle {
        spawn_backend(EtcdConfig {
            scope: Self::scope(),
            ..config(self.url())
        })
    }

    async fn dump(&self) -> RawValues {
        let zero = BASE64_STANDARD.encode([0]);
        let all_keys = json!({"key": zero, "range_end": zero});
        let response = self.call("kv/range", &all_keys).await;

        let decode = |field: &Value| {
            let bytes = BASE64_STANDARD.decode(field.as_str().unwrap()).unwrap();
            String::from_utf8(bytes).unwrap()
        };
        let kvs = response["kvs"].as_array().unwrap().iter();
        kvs.map(|kv| (decode(&kv["key"]), decode(&kv["value"]).into()))
            .collect()
    }

    async fn load(&self, values: &RawValues) {
        let status = self.call("maintenance/status", &json!({})).await;
        let cluster_id = status["header"]["cluster_id"].as_str().unwrap();

        for (name, value) in values {
            // With the id of another cluster, the base key would start the pause of a restore.
            let mut text = value.as_str().unwrap().to_owned();
            if let Some(recorded_id) = text.parse::<Value>().unwrap().get("cluster") {
                text = text.replace(&recorded_id.to_string(), cluster_id);
            }

            let [key, value] = [name, &text].map(|text| BASE64_STANDARD.encode(text));
            let put = json!({"key": key, "value": value});
            self.call("kv/put", &put).await;
        }
    }
}

#[tokio::test]
async fn a_full_mark_fits_beside_a_full_queue() {
    assert_full_mark_fits_beside_full_queue(&EtcdServer::start()).await;
}

mod alone {
    use super::*;

    /// On a busy machine, a page takes so long that the connection counts as silent.
    #[tokio::test]
    async fn the_largest_records_are_listed_and_swept() {
        assert_largest_records_are_listed_and_swept(&EtcdServer::start(), 130).await;
    }
}

mod essential {
    use super::*;
    use crate::scenarios::recordings::{Recording, assert_opens_whole};

    #[tokio::test]
    async fn what_a_release_has_stored_opens_whole() {
        for recording in Recording::read_all::<EtcdServer>() {
            let server = EtcdServer::start();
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
        let server = EtcdServer::start();
        record(&server).await.save::<EtcdServer>();
    }
}
