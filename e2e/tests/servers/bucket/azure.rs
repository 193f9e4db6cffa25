//! Tests of `az://`, on Azurite.

use std::sync::Arc;

use futures::future::join_all;
use pawl_backends::{Login, Scope, bucket::BucketConfig};
use pawl_e2e::{harness::acquire_request, server::azurite::Azurite};
use pawl_kit::secrets::Secret;
use pawl_lock::backend::{AcquireResponse, ErrorCategory, RenewResponse};

use super::{KEY, assert_refused, spawn_backend};

fn config(server: &Azurite) -> BucketConfig {
    server.config(&Scope::with_prefix("team/jobs").unwrap())
}

/// The first round races to create the blob, and the later ones to replace it.
#[tokio::test]
async fn each_race_has_one_winner_with_a_larger_token() {
    let server = Azurite::start();
    let sidecars = [(); 6].map(|()| spawn_backend(config(&server)));
    for sidecar in &sidecars {
        let findings = sidecar.backend.check().await.unwrap();
        let reasons: Vec<_> = findings.iter().map(|finding| finding.reason).collect();
        assert_eq!(reasons, ["SweepForbidden"]);
    }

    let mut last_token = None;
    for _ in 0..5 {
        let attempts = sidecars.iter().map(async |sidecar| {
            let hold = acquire_request(KEY);
            match sidecar.backend.acquire(&hold).await.unwrap() {
                AcquireResponse::Granted(granted) => Some((sidecar, hold, granted.token)),
                AcquireResponse::Busy(_) => None,
            }
        });
        let winners: Vec<_> = join_all(attempts).await.into_iter().flatten().collect();
        let [(winner, hold, token)] = &winners[..] else {
            panic!("the race has {} winners", winners.len());
        };
        assert!(last_token.replace(*token) < Some(*token));

        assert_ne!(winner.renew(hold, *token).await, RenewResponse::NotOwner);
        winner.expect_released(hold, *token).await;
    }
}

#[tokio::test]
async fn a_missing_container_and_a_wrong_key_are_explained() {
    let server = Azurite::start();

    let missing = BucketConfig {
        url: "az://missing".to_owned(),
        ..config(&server)
    };
    assert_refused(missing, ErrorCategory::Config, "does not exist").await;

    let login = Login {
        username: "pawl".to_owned(),
        password: Secret::new("d3Jvbmc=".to_owned()),
    };
    let wrong_key = BucketConfig {
        login: Arc::new(move || Ok(Some(login.clone()))),
        ..config(&server)
    };
    assert_refused(
        wrong_key,
        ErrorCategory::Config,
        "rejected the credentials:",
    )
    .await;
}
