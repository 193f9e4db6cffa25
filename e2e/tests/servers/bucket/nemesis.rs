//! Runs this backend under random faults.

nemesis_test!(
    #[ignore = "runs rounds of faults for minutes"]
    bucket_keeps_its_guarantees: Bucket
);
