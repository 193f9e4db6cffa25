//! A scenario for servers whose logins can be confined to the keys of one namespace.

use pawl_backends::Scope;
use pawl_e2e::harness::{BackendHandle, acquire_request};
use pawl_lock::{Namespace, PolicyName, backend::ErrorCategory};

/// `open` returns a backend for a scope, with a login that is confined to the namespace `shop`.
pub(crate) async fn assert_only_the_namespace_shop_can_lock(open: impl Fn(Scope) -> BackendHandle) {
    let policy = PolicyName::try_new("jobs").unwrap();
    let scope_of = |namespace| Scope::for_policy(&Namespace::try_new(namespace).unwrap(), &policy);

    let own = open(scope_of("shop"));
    own.backend.check().await.unwrap();
    let hold = acquire_request("key");
    let granted = own.expect_granted(&hold).await;
    own.renew(&hold, granted.token).await;
    open(scope_of("shop"))
        .expect_busy(&acquire_request("key"))
        .await;
    own.expect_released(&hold, granted.token).await;

    for scope in [
        scope_of("bank"),
        scope_of("shop-2"),
        Scope::with_prefix("shop").unwrap(),
    ] {
        let error = open(scope).expect_error(&acquire_request("key")).await;
        assert_eq!(error.category(), ErrorCategory::Config, "{error}");
    }
}
