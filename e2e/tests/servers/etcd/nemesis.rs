//! Runs this backend under random faults.

nemesis_test!(etcd_keeps_its_guarantees: Etcd);
