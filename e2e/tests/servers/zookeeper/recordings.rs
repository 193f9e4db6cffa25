//! Records and opens what a released version has stored.

use pawl_backends::zookeeper::ZookeeperConfig;
use pawl_e2e::{harness::BackendHandle, server::zookeeper::ZookeeperServer};
use serde_json::Value;

use super::fixture::{TICK, config, spawn_backend};
use crate::scenarios::{
    full_records::{
        assert_full_mark_fits_beside_full_queue, assert_largest_records_are_listed_and_swept,
    },
    recordings::{RawValues, RecordedServer},
};

/// The default of a policy.
const CHROOT: &str = "/pawl";

impl RecordedServer for ZookeeperServer {
    const NAME: &str = "zookeeper";

    fn backend_spec(&self) -> Value {
        self.backend()
    }

    fn open_backend(&self) -> BackendHandle {
        spawn_backend(ZookeeperConfig {
            chroot: CHROOT.to_owned(),
            ..config(&[self.port()], &Self::scope())
        })
    }

    async fn dump(&self) -> RawValues {
        let listing = self.run_cli(&["ls", "-R", CHROOT]);
        let paths = Vec::from_iter(listing.lines().filter(|line| line.starts_with(CHROOT)));

        // The output of `getAcl` separates each node's data from the next one's.
        let read = |path| format!("get {path}\ngetAcl {path}\n");
        let output = self.run_cli_script(&paths.iter().map(read).collect::<String>());
        let sections = Vec::from_iter(output.split("'world,'anyone"));
        assert_eq!(sections.len(), paths.len() + 1, "{output}");

        let node = |(path, section): (&str, &str)| {
            let data = section.lines().find(|line| line.starts_with('{'));
            (path.to_owned(), data.unwrap_or_default().into())
        };
        paths.into_iter().zip(sections).map(node).collect()
    }

    async fn load(&self, values: &RawValues) {
        // The values are sorted by path, so a parent comes before its children.
        let write = |(path, data): (&String, &Value)| {
            format!("create {path}\nset {path} '{}'\n", data.as_str().unwrap())
        };
        self.run_cli_script(&values.iter().map(write).collect::<String>());
    }
}

#[tokio::test]
async fn a_full_mark_fits_beside_a_full_queue() {
    assert_full_mark_fits_beside_full_queue(&ZookeeperServer::start(TICK)).await;
}

/// Each record is a reply of its own, so a few show as much as a full page.
#[tokio::test]
async fn the_largest_records_are_listed_and_swept() {
    assert_largest_records_are_listed_and_swept(&ZookeeperServer::start(TICK), 20).await;
}

mod essential {
    use super::*;
    use crate::scenarios::recordings::{Recording, assert_opens_whole};

    #[tokio::test]
    async fn what_a_release_has_stored_opens_whole() {
        for recording in Recording::read_all::<ZookeeperServer>() {
            let server = ZookeeperServer::start(TICK);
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
        let server = ZookeeperServer::start(TICK);
        record(&server).await.save::<ZookeeperServer>();
    }
}
