//! Tests with sidecars whose wall clocks are wrong by weeks.

use pawl_backends::kubernetes::{Kubernetes, KubernetesConfig};

use super::fixture;
use crate::scenarios::clocks::{UNUSED_AFTER, assert_wrong_clocks_are_harmless};

#[tokio::test]
async fn wrong_clocks_are_harmless() {
    let namespace = fixture::TestNamespace::new(fixture::shared_server()).await;
    assert_wrong_clocks_are_harmless(|clock| {
        Kubernetes::open(KubernetesConfig {
            clock,
            unused_after: UNUSED_AFTER,
            ..namespace.config()
        })
    })
    .await;
}
