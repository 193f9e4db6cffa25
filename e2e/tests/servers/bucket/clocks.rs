//! Tests with sidecars whose wall clocks are wrong by weeks.

use pawl_backends::bucket::{Bucket, BucketConfig};
use pawl_e2e::server::bucket::{self, BucketServer};

use crate::scenarios::clocks::{UNUSED_AFTER, assert_wrong_clocks_are_harmless, scope};

#[tokio::test]
async fn wrong_clocks_are_harmless() {
    // MinIO has no conditional deletes, so nothing would be swept there.
    let server = BucketServer::seaweed();
    assert_wrong_clocks_are_harmless(|clock| {
        Bucket::open(BucketConfig {
            clock,
            unused_after: UNUSED_AFTER,
            ..bucket::config(server.port(), &scope())
        })
    })
    .await;
}
