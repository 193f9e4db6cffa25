//! Runs this backend under random faults.

nemesis_test!(
    #[ignore = "runs rounds of faults for minutes"]
    kubernetes_keeps_its_guarantees: Kubernetes
);
