//! Resets the shared cluster after a failed test, so that one failure stays one.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

use super::{
    ClusterTest,
    injection::{pod_manifest, policy_manifest},
    install::{self, NAMESPACE},
    kube::KubeCluster,
};

/// Deletes the namespaces of all tests, since several share those that Prometheus watches. Also
/// installs the chart anew, because a test may have stopped, changed or removed the operator.
pub(super) fn reset(kube: &KubeCluster) {
    kube.helm(&[
        "uninstall",
        "pawl",
        "-n",
        NAMESPACE,
        "--ignore-not-found",
        "--wait",
    ])
    .unwrap_or_else(|error| panic!("helm uninstall: {error}"));
    kube.delete_test_namespaces();
    kube.run(&[
        "delete",
        "crd",
        "lockpolicies.pawl.dev",
        "--ignore-not-found",
    ]);

    install::install(kube);
}

pub(super) fn a_failed_test_leaves_nothing_behind(kube: &KubeCluster) {
    let failing = ClusterTest {
        name: "fails_on_purpose",
        run: |kube| {
            kube.create_namespace("failed");
            kube.apply("failed", &policy_manifest("local", "{memory: {}}", ""));
            kube.apply("failed", &pod_manifest("app", "local", ""));
            kube.run(&[
                "scale",
                "-n",
                NAMESPACE,
                "deployment/pawl-operator",
                "--replicas=0",
            ]);

            println!("failing on purpose");
            resume_unwind(Box::new(()));
        },
        long_because: None,
    };

    let result = catch_unwind(AssertUnwindSafe(|| failing.run_in(kube)));
    assert!(result.is_err_and(|panic| panic.is::<()>()));

    assert!(kube.get(&["namespace", "failed"]).is_null());
    install::helm_test_passes(kube);
}
