//! Tests that invalid values are rejected before anything is applied, and that the error names the
//! value.

use pawl_e2e::chart::helm::Helm;

/// Each case is a chart, the arguments for helm, and the strings that the error must contain.
const INVALID_VALUES: &[(&str, &[&str], &[&str])] = &[
    (
        "pawl",
        &["--set", "replicas=3"],
        &["replicas", "not allowed"],
    ),
    (
        "pawl",
        &["--set", "operator.replica=3"],
        &["/operator", "replica", "not allowed"],
    ),
    (
        "pawl",
        &["--set", "operator.replicas=many"],
        &["/operator/replicas", "want integer"],
    ),
    (
        "pawl",
        &["--set", "operator.replicas=11"],
        &["/operator/replicas", "maximum"],
    ),
    (
        "pawl",
        &["--set", "operator.image.digest=latest"],
        &["/operator/image/digest", "pattern"],
    ),
    (
        "pawl",
        &["--set", "operator.image.pullPolicy=Sometimes"],
        &["/operator/image/pullPolicy"],
    ),
    (
        "pawl",
        &["--set", "webhook.failurePolicy=fail"],
        &["/webhook/failurePolicy"],
    ),
    (
        "pawl",
        &["--set", "webhook.port=443"],
        &["/webhook/port", "minimum"],
    ),
    (
        "pawl",
        &["--set", "webhook.certificates.mode=auto"],
        &["/webhook/certificates/mode"],
    ),
    (
        "pawl",
        &["--set", "watchNamespaces={Team_A}"],
        &["/watchNamespaces/0", "pattern"],
    ),
    (
        "pawl",
        &["--set", "metrics.podMonitor.enabled=yes"],
        &["/metrics/podMonitor/enabled"],
    ),
    (
        "pawl",
        &["--set", "crds.enabled=maybe"],
        &["/crds/enabled", "want boolean"],
    ),
    (
        "pawl",
        &["--set", "startupCheck.timeout=60"],
        &["/startupCheck/timeout"],
    ),
    (
        "pawl",
        &["--set", "webhook.port=4601"],
        &["webhook.port and admin.port must differ"],
    ),
    (
        "pawl",
        &["--set", "webhook.certificates.mode=secret"],
        &["webhook.certificates.secret.name"],
    ),
    (
        "pawl",
        &[
            "--set",
            "webhook.certificates.mode=certManager",
            "--set",
            "webhook.certificates.certManager.issuerRef.kind=Issuer",
        ],
        &["webhook.certificates.certManager.issuerRef"],
    ),
    ("pawl", &["--kube-version", "1.29.4"], &["1.30"]),
    (
        "pawl-demo",
        &["--set", "lockmode=none"],
        &["lockmode", "not allowed"],
    ),
    (
        "pawl-demo",
        &["--set", "bank.lockMode=redis"],
        &["/bank/lockMode"],
    ),
    (
        "pawl-demo",
        &["--set", "bank.fencing=maybe"],
        &["/bank/fencing"],
    ),
    (
        "pawl-demo",
        &["--set", "policy.backend=etcd3"],
        &["/policy/backend"],
    ),
    (
        "pawl-demo",
        &["--set", "bank.replicas=-1"],
        &["/bank/replicas", "minimum"],
    ),
    (
        "pawl-demo",
        &["--set", "load.rate=0"],
        &["/load/rate", "minimum"],
    ),
    ("pawl-demo", &["--set", "redis.nodes=4"], &["/redis/nodes"]),
    (
        "pawl-demo",
        &[
            "--set",
            "policy.create=false,policy.name=accounts,policy.backend=redis",
        ],
        &["policy.backend=redis has no effect", "policy.create=true"],
    ),
];

#[test]
fn invalid_values_are_rejected_by_name() {
    let helm = Helm::new();
    for (chart, arguments, expected) in INVALID_VALUES {
        let error = helm
            .template(chart, arguments)
            .err()
            .unwrap_or_else(|| panic!("{chart} {arguments:?} is not rejected"));

        for fragment in *expected {
            assert!(
                error.contains(fragment),
                "{chart} {arguments:?}: no {fragment:?} in {error}"
            );
        }
    }
}

/// A parent chart may use `pawl.enabled` as its condition, and passes its global values to this
/// chart.
#[test]
fn the_values_of_a_parent_chart_are_accepted() {
    let helm = Helm::new();
    for chart in pawl_e2e::chart::ALL_CHARTS {
        let values = ["--set", "enabled=true,global.registry=example.org"];
        helm.template(chart, &values)
            .unwrap_or_else(|error| panic!("{chart}: {error}"));
    }
}
