//! Reads and rewrites the samples of the JSON records.

use std::time::Duration;

use pawl_lock::{
    Instant,
    record::{
        FloorRecord, LockRecord, RecordCodec, RecordParseError, RecordVersion, SweepRecord,
        heartbeat::{HeartbeatRecord, HeartbeatTable},
    },
};
use pawl_operator::policy::record::LocationRecord;
use serde_json::{Value, json};

use super::{FLOOR, read_samples};

/// Asserts that `rewrite` changes only the fields in `changes`, and that another format is refused.
fn check_samples<T: RecordCodec>(name: &str, rewrite: impl Fn(&mut T), changes: Value) {
    for sample in read_samples(name) {
        let mut expected: Value = serde_json::from_str(&sample).unwrap();
        for (field, value) in changes.as_object().unwrap() {
            expected[field] = value.clone();
        }

        let mut record = T::parse(sample.as_bytes()).unwrap();
        rewrite(&mut record);
        let rewritten: Value = serde_json::from_slice(&record.encode()).unwrap();
        assert_eq!(rewritten, expected);

        expected["format"] = 99.into();
        let refusal = T::parse(expected.to_string().as_bytes());
        assert!(matches!(
            refusal,
            Err(RecordParseError::UnsupportedFormat(99))
        ));
    }
}

#[test]
fn lock_and_location_records_are_written_as_they_were_read() {
    check_samples::<LockRecord>("lock.json", |_| {}, json!({}));
    check_samples::<LockRecord>("lock-rare.json", |_| {}, json!({}));
    check_samples::<LocationRecord>("location.json", |_| {}, json!({}));
}

/// A field that was renamed would survive a rewrite too, as an addition.
#[test]
fn no_field_of_a_released_lock_record_counts_as_an_addition() {
    let samples = ["lock.json", "lock-rare.json"].map(read_samples).concat();
    for sample in samples {
        let parsed = format!("{:?}", LockRecord::parse(sample.as_bytes()).unwrap());
        for additions in parsed.split("additions: {").skip(1) {
            let is_expected = additions.starts_with('}') || additions.starts_with("\"addition\"");
            assert!(is_expected, "{parsed}");
        }
    }
}

#[test]
fn raising_a_floor_keeps_the_rest() {
    let raise = |floor: &mut FloorRecord| floor.raise(FLOOR + 1);
    check_samples("floor.json", raise, json!({"token": FLOOR + 1}));
}

#[test]
fn a_sweep_keeps_the_rest_of_its_record() {
    let sweep = |record: &mut SweepRecord| {
        record.start();
        record.finish(Duration::from_hours(1));
    };
    check_samples("sweep.json", sweep, json!({"intervalMs": 120_000}));
}

#[test]
fn stopping_a_heartbeat_keeps_the_rest() {
    let stop = |record: &mut HeartbeatRecord| {
        let now = Instant::default();
        let mut table = HeartbeatTable::default();
        table.observe(7, record.clone(), RecordVersion("1".into()), now, now);
        *record = table.prepare_stop(7, 1, 2).unwrap().record;
    };
    let changes = json!({"isStopped": true, "writtenMs": 1, "salt": 2});
    check_samples("heartbeat.json", stop, changes);
}
