//! Runs this backend under random faults.

nemesis_test!(
    #[ignore = "runs rounds of faults for minutes"]
    zookeeper_keeps_its_guarantees: Zookeeper
);
