//! Tests of the account's permissions, and of the errors when one is missing.

use pawl_backends::kubernetes::ApiAccess;
use pawl_e2e::{harness::abandon_request, server::kubernetes::AccountPermissions};
use pawl_lock::backend::ErrorCategory;

use super::fixture::{MIN_TTL, TestNamespace, attempt, shared_server, spawn_backend};

const ALL_VERBS: [&str; 6] = ["get", "list", "watch", "create", "update", "delete"];

fn permissions_without(verb: &str) -> AccountPermissions {
    let verbs: Vec<_> = ALL_VERBS
        .into_iter()
        .filter(|other| *other != verb)
        .collect();
    AccountPermissions::default().allow("coordination.k8s.io", &["leases"], &verbs)
}

/// The documented role is sufficient, and no permission is reported as missing.
#[tokio::test]
async fn the_documented_role_is_sufficient() {
    let namespace = TestNamespace::new(shared_server()).await;
    let a = namespace.spawn_backend();
    assert_eq!(a.backend.check().await.unwrap(), []);

    let hold = attempt(MIN_TTL);
    let token = a.expect_granted(&hold).await.token;
    a.expect_released(&hold, token).await;
}

/// If a required permission is missing, the errors of the check and of the calls name the verb.
#[tokio::test]
async fn a_missing_verb_is_named() {
    for verb in ["get", "create", "update"] {
        let namespace =
            TestNamespace::with_permissions(shared_server(), &permissions_without(verb)).await;
        let a = namespace.spawn_backend();

        let error = a.backend.check().await.unwrap_err();
        assert_eq!(error.category(), ErrorCategory::Config, "{error}");
        let expected = format!("cannot {verb} leases.coordination.k8s.io in namespace team-");
        assert!(error.to_string().contains(&expected), "{error}");
        assert!(
            error.to_string().contains("pawl-kubernetes-locks"),
            "{error}"
        );

        // The acquire creates the object, and the abandon updates it.
        let error = match a.backend.acquire(&attempt(MIN_TTL)).await {
            Err(error) => error,
            Ok(_) => a
                .backend
                .abandon(&abandon_request(&attempt(MIN_TTL)))
                .await
                .unwrap_err(),
        };
        assert_eq!(error.category(), ErrorCategory::Config, "{error}");
        assert!(error.to_string().contains(&expected), "{error}");
        assert!(
            error.to_string().contains("pawl-kubernetes-locks"),
            "{error}"
        );
    }
}

/// If an optional permission is missing, locks still work, and a finding describes the consequence.
#[tokio::test]
async fn a_missing_optional_permission_is_a_finding() {
    for (verb, reason) in [
        ("list", "HintsForbidden"),
        ("watch", "HintsForbidden"),
        ("delete", "SweepForbidden"),
    ] {
        let namespace =
            TestNamespace::with_permissions(shared_server(), &permissions_without(verb)).await;
        let a = namespace.spawn_backend();

        let findings = a.backend.check().await.unwrap();
        let [finding] = findings.as_slice() else {
            panic!("{verb}: {findings:?}");
        };
        assert_eq!((finding.reason, finding.is_fatal), (reason, false));
        assert!(
            finding.message.contains(&format!("cannot {verb} ")),
            "{}",
            finding.message
        );

        let hold = attempt(MIN_TTL);
        let token = a.expect_granted(&hold).await.token;
        a.expect_released(&hold, token).await;
    }
}

/// An invalid token is a configuration error, and the message does not contain it.
#[tokio::test]
async fn an_invalid_token_is_a_configuration_error() {
    let namespace = TestNamespace::new(shared_server()).await;
    let mut access = namespace.server.config_for(&namespace.account);
    access.auth_info.token = Some("secret-of-another-cluster".to_owned().into());
    let mut config = namespace.config();
    config.access = ApiAccess::Explicit(Box::new(access));
    let a = spawn_backend(config);

    for error in [
        a.backend.check().await.unwrap_err(),
        a.expect_error(&attempt(MIN_TTL)).await,
    ] {
        assert_eq!(error.category(), ErrorCategory::Config, "{error}");
        assert!(!format!("{error:?}").contains("secret-of"), "{error:?}");
    }
}
