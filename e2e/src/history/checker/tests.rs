//! Tests the checker with handwritten histories: valid ones must pass, and each invalid one must
//! produce the expected violation. The helpers take times in milliseconds. Most of them start with
//! the time of the entry and the number of the lease.

use super::*;
use crate::{history::NO_LEASE, nemesis::plan::Fault};

const MICROS_PER_MS: u64 = 1000;
const TTL_MS: u64 = 4000;
const COSTING_NOTHING: [Fault; 4] = [
    Fault::ResetCaller,
    Fault::GoIdle,
    Fault::ChangeTtl,
    Fault::EditBackend,
];
const COSTING_TIME: [Fault; 7] = [
    Fault::ResetConnections,
    Fault::StallConnections,
    Fault::TerminateSessions,
    Fault::LockRow,
    Fault::DelayReplica,
    Fault::Overload,
    Fault::MoveSlots,
];

fn entry(at: u64, lease: u32, event: HistoryEvent) -> HistoryEntry {
    HistoryEntry {
        at: at * MICROS_PER_MS,
        sidecar: 0,
        lease,
        event,
    }
}

fn acquire(at: u64, lease: u32) -> HistoryEntry {
    let keys = vec!["k".to_owned()];
    let event = HistoryEvent::Acquire {
        keys,
        is_shared: false,
        is_try: false,
        permits: None,
        is_auto_renewed: true,
        occurrence: None,
    };
    entry(at, lease, event)
}

/// A request for one of `count` permits of the key `k`.
fn acquire_permit(at: u64, lease: u32, count: u64) -> HistoryEntry {
    let mut entry = acquire(at, lease);
    if let HistoryEvent::Acquire { permits, .. } = &mut entry.event {
        *permits = Some(count);
    }
    entry
}

fn try_lock(at: u64, lease: u32) -> HistoryEntry {
    let mut entry = acquire(at, lease);
    if let HistoryEvent::Acquire { is_try, .. } = &mut entry.event {
        *is_try = true;
    }
    entry
}

fn refused(at: u64, lease: u32) -> HistoryEntry {
    let code = "held".to_owned();
    entry(at, lease, HistoryEvent::Refused { status: 423, code })
}

fn expiry_at(until: u64) -> ReportedExpiry {
    ReportedExpiry {
        from_expires_in: until * MICROS_PER_MS,
        valid_until: until * MICROS_PER_MS,
    }
}

/// A grant of the key `k` with `token`, whose reported expiry is `until`.
fn granted(at: u64, lease: u32, token: u64, until: u64) -> HistoryEntry {
    let tokens = vec![("k".to_owned(), token)];
    let event = HistoryEvent::Granted {
        tokens,
        ttl_ms: TTL_MS,
        expiry: expiry_at(until),
    };
    entry(at, lease, event)
}

/// An accepted write with `token`, by a worker that had read `value_read`.
fn applied_write(at: u64, lease: u32, token: u64, value_read: i64) -> HistoryEntry {
    let event = HistoryEvent::Write {
        key: "k".to_owned(),
        token,
        value_read,
        value: value_read + 1,
        is_applied: true,
    };
    entry(at, lease, event)
}

fn lost(at: u64, lease: u32, reason: &str) -> HistoryEntry {
    let reason = reason.to_owned();
    entry(at, lease, HistoryEvent::Lost { reason })
}

/// A fault at sidecar 0, as the nemesis records it.
fn fault(kind: Fault, began: u64, ended: u64) -> HistoryEntry {
    let event = HistoryEvent::Fault {
        name: format!("{kind:?}"),
        began: began * MICROS_PER_MS,
        affected_sidecar: kind.is_local().then_some(0),
        cost: kind.cost(),
    };
    entry(ended, NO_LEASE, event)
}

fn assert_violation(history: &[HistoryEntry], expected: Violation) {
    assert_eq!(
        find_violations(history, GuaranteeLevel::Exclusion),
        [expected]
    );
}

/// The leases are released, lost, closed with their stream, or left to expire. Each following grant
/// comes as early as it is allowed to.
#[test]
fn a_valid_history_passes() {
    let history = [
        acquire(0, 1),
        granted(1, 1, 5, 100),
        acquire(2, 2),
        applied_write(3, 1, 5, 0),
        entry(4, 1, HistoryEvent::Release),
        granted(5, 2, 6, 1000),
        applied_write(6, 2, 6, 1),
        fault(Fault::PauseServer, 6, 7),
        lost(7, 2, "expired"),
        acquire(7, 3),
        granted(8, 3, 7, 1000),
        entry(9, 3, HistoryEvent::StreamClosed),
        acquire(9, 4),
        granted(10, 4, 8, 50),
        entry(20, 4, HistoryEvent::ExpiryReported(expiry_at(80))),
        acquire(20, 5),
        granted(80, 5, 9, 200),
    ];

    assert_eq!(find_violations(&history, GuaranteeLevel::Exclusion), []);
}

#[test]
fn overlapping_leases_are_rejected() {
    let overlap_of = |millis| Violation::OverlappingLeases {
        key: "k".to_owned(),
        leases: (1, 2),
        overlap: millis * MICROS_PER_MS,
        faults: Vec::new(),
    };

    // The first lease is never released, and the second is granted just before it expires.
    let leaked = [granted(1, 1, 5, 100), granted(99, 2, 6, 200)];
    assert_violation(&leaked, overlap_of(1));

    // A renewal succeeded, but the sidecar released the key at the old expiry.
    let renewed = [
        granted(1, 1, 5, 100),
        entry(50, 1, HistoryEvent::ExpiryReported(expiry_at(150))),
        granted(120, 2, 6, 200),
    ];
    assert_violation(&renewed, overlap_of(30));

    // A response with an earlier expiry does not shorten the expiry that was already reported.
    let shortened = [
        granted(1, 1, 5, 100),
        entry(50, 1, HistoryEvent::ExpiryReported(expiry_at(95))),
        granted(97, 2, 6, 200),
    ];
    assert_violation(&shortened, overlap_of(3));

    // Overlaps are allowed at a lower level.
    assert_eq!(find_violations(&leaked, GuaranteeLevel::Tokens), []);
}

#[test]
fn shared_leases_may_overlap_each_other_but_not_an_exclusive_one() {
    let shared = |at, lease| {
        let keys = vec!["k".to_owned()];
        let event = HistoryEvent::Acquire {
            keys,
            is_shared: true,
            is_try: false,
            permits: None,
            is_auto_renewed: true,
            occurrence: None,
        };
        entry(at, lease, event)
    };

    let readers = [
        shared(0, 1),
        granted(1, 1, 5, 100),
        shared(2, 2),
        granted(3, 2, 6, 100),
    ];
    assert_eq!(find_violations(&readers, GuaranteeLevel::Exclusion), []);

    let mut history = readers.to_vec();
    history.extend([acquire(4, 3), granted(60, 3, 7, 100)]);
    assert_eq!(
        find_violations(&history, GuaranteeLevel::Exclusion).len(),
        2
    );
}

#[test]
fn tokens_that_do_not_increase_are_rejected() {
    let duplicate = [granted(1, 1, 5, 10), granted(20, 2, 5, 30)];
    let key = || "k".to_owned();
    assert_violation(
        &duplicate,
        Violation::DuplicateToken {
            key: key(),
            token: 5,
        },
    );

    let decreasing = [granted(1, 1, 5, 10), acquire(15, 2), granted(20, 2, 4, 30)];
    let tokens = (5, 4);
    assert_violation(
        &decreasing,
        Violation::TokenDecreased { key: key(), tokens },
    );

    // Lease 2 was requested before lease 1 was granted, so its token may be lower.
    let concurrent = [acquire(0, 2), granted(1, 1, 5, 10), granted(20, 2, 4, 30)];
    assert_eq!(find_violations(&concurrent, GuaranteeLevel::Exclusion), []);
}

#[test]
fn stale_writes_and_lost_updates_are_rejected() {
    let key = || "k".to_owned();

    let stale = [applied_write(1, 1, 6, 0), applied_write(2, 2, 5, 1)];
    let tokens = (6, 5);
    assert_violation(&stale, Violation::StaleWrite { key: key(), tokens });

    let overwritten = [applied_write(1, 1, 5, 0), applied_write(2, 2, 6, 0)];
    let values = (1, 0);
    assert_violation(&overwritten, Violation::LostUpdate { key: key(), values });
}

#[test]
fn decreasing_or_mismatched_expiries_are_rejected() {
    let decreasing = [
        granted(1, 1, 5, 100),
        entry(20, 1, HistoryEvent::ExpiryReported(expiry_at(50))),
        entry(21, 1, HistoryEvent::Release),
    ];
    let decrease = 50 * MICROS_PER_MS;
    assert_violation(
        &decreasing,
        Violation::ExpiryDecreased { lease: 1, decrease },
    );

    let expiry = ReportedExpiry {
        from_expires_in: 500 * MICROS_PER_MS,
        valid_until: 100 * MICROS_PER_MS,
    };
    let tokens = vec![("k".to_owned(), 5)];
    let grant = HistoryEvent::Granted {
        tokens,
        ttl_ms: TTL_MS,
        expiry,
    };
    let mismatched = [entry(1, 1, grant)];
    let excess = 400 * MICROS_PER_MS;
    assert_violation(&mismatched, Violation::ExpiryMismatch { lease: 1, excess });
}

#[test]
fn leases_that_are_lost_without_a_cause_are_rejected() {
    for kind in COSTING_NOTHING.into_iter().chain(COSTING_TIME) {
        let unjustified = [
            acquire(0, 1),
            granted(1, 1, 5, 100),
            fault(kind, 2, 3),
            lost(90, 1, "expired"),
        ];
        let violation = Violation::UnjustifiedLoss {
            lease: 1,
            reason: "expired".to_owned(),
            faults: vec![format!("{kind:?}")],
        };
        assert_violation(&unjustified, violation);
    }

    // A lease that reaches one of its own limits needs no fault to explain the loss.
    let not_renewed = [granted(1, 1, 5, 100), lost(200, 1, "not_renewed")];
    assert_eq!(find_violations(&not_renewed, GuaranteeLevel::Exclusion), []);
}

#[test]
fn refused_try_locks_on_a_free_key_are_rejected() {
    let mut history = vec![
        try_lock(0, 1),
        granted(1, 1, 5, 100),
        try_lock(2, 2),
        refused(3, 2),
    ];
    history.extend([
        entry(4, 1, HistoryEvent::Release),
        entry(5, 1, HistoryEvent::Released),
    ]);
    assert_eq!(
        find_violations(&history, GuaranteeLevel::Exclusion),
        [],
        "the key was in use"
    );

    history.extend([try_lock(6, 3), refused(7, 3), try_lock(8, 4), refused(9, 4)]);
    assert_violation(
        &history,
        Violation::FreeKeyRefused {
            refused: 2,
            total: 3,
        },
    );
}

#[test]
fn a_stuck_key_is_rejected_at_every_level() {
    let key = "k".to_owned();
    let last_error = "held".to_owned();
    let history = [entry(1, 1, HistoryEvent::Stuck { key, last_error })];

    for level in [GuaranteeLevel::Tokens, GuaranteeLevel::Exclusion] {
        assert_eq!(find_violations(&history, level).len(), 1);
    }
}

#[test]
fn runs_that_are_repeated_or_skipped_without_a_success_are_rejected() {
    let run = |at, lease| {
        let mut entry = acquire(at, lease);
        if let HistoryEvent::Acquire { occurrence, .. } = &mut entry.event {
            *occurrence = Some("monday".to_owned());
        }
        entry
    };
    let skipped = |at, lease| {
        let code = "already_done".to_owned();
        entry(at, lease, HistoryEvent::Refused { status: 409, code })
    };
    let success = [
        run(0, 1),
        granted(1, 1, 5, 100),
        entry(2, 1, HistoryEvent::RunSucceeded),
        entry(2, 1, HistoryEvent::Release),
        entry(3, 1, HistoryEvent::Released),
    ];
    let occurrence = || "monday".to_owned();

    let valid = [&success[..], &[run(4, 2), skipped(5, 2)]].concat();
    assert_eq!(find_violations(&valid, GuaranteeLevel::Exclusion), []);

    assert_violation(
        &[&success[..], &[run(4, 2), granted(5, 2, 6, 100)]].concat(),
        Violation::RepeatedRun {
            occurrence: occurrence(),
        },
    );
    assert_violation(
        &[&success[..2], &[run(4, 2), skipped(5, 2)]].concat(),
        Violation::SkippedRun {
            occurrence: occurrence(),
        },
    );
}

fn flush_at(millis: u64) -> HistoryEntry {
    fault(Fault::FlushAllServers, millis, millis + 1)
}

#[test]
fn only_a_hold_that_was_just_lost_may_have_a_lower_token() {
    let has_decrease = |lost_token, token, granted_at| {
        let history = [
            acquire(0, 1),
            granted(1, 1, lost_token, 50),
            flush_at(100),
            acquire(110, 2),
            granted(111, 2, 9 * 1024, 150),
            acquire(200, 3),
            granted(granted_at, 3, token, 9_000),
        ];
        !find_violations(&history, GuaranteeLevel::Tokens).is_empty()
    };

    let whole = 7 * 1024;
    assert!(!has_decrease(whole, whole + 1, 201));
    assert!(!has_decrease(whole, whole + 64, 201));
    assert!(has_decrease(whole, whole + 1, 5_000));
    assert!(has_decrease(whole, 8 * 1024, 201));

    let block = whole + 32;
    assert!(!has_decrease(block, block + 1, 201));
    assert!(has_decrease(block, block + 32, 201));
}

#[test]
fn a_hold_that_was_only_awaited_during_a_loss_of_data_may_not_have_a_lower_token() {
    let history = [
        acquire(0, 1),
        flush_at(100),
        acquire(110, 2),
        granted(111, 2, 9 * 1024, 150),
        granted(1_000, 1, 8 * 1024, 1_050),
        acquire(1_100, 3),
        granted(1_101, 3, 8 * 1024 + 1, 9_000),
    ];
    assert_eq!(find_violations(&history, GuaranteeLevel::Tokens).len(), 1);
}

/// The times are those of a round on Redlock, in which a caller took its first key just before the
/// flush, and then waited a second for the other.
#[test]
fn the_first_of_several_keys_may_be_lost_before_the_grant_arrives() {
    let has_decrease = |keys: &[&str], ttl_ms, until| {
        let tokens = keys.iter().map(|&key| (key.to_owned(), 8 * 1024));
        let late_grant = HistoryEvent::Granted {
            tokens: tokens.collect(),
            ttl_ms,
            expiry: expiry_at(until),
        };
        let history = [
            acquire(1_308, 1),
            flush_at(4_001),
            granted(4_133, 2, 9 * 1024, 8_000),
            acquire(4_737, 3),
            entry(5_036, 1, late_grant),
            granted(5_302, 3, 8 * 1024 + 1, until),
        ];
        !find_violations(&history, GuaranteeLevel::Tokens).is_empty()
    };

    assert!(!has_decrease(&["k", "z"], 4_000, 7_949));

    // The expiry shows that the servers confirmed the hold after the flush.
    assert!(has_decrease(&["k", "z"], 4_000, 8_500));
    assert!(has_decrease(&["k", "z"], 2_000, 6_500));

    // Nothing delays the grant once its last key is taken.
    assert!(has_decrease(&["a", "k"], 4_000, 7_949));
    assert!(has_decrease(&["k"], 4_000, 7_949));
}

#[test]
fn a_permit_that_stays_free_while_somebody_waits_is_a_violation() {
    let unused_count = |count| {
        let history = [
            acquire(0, 1),
            granted(1, 1, 1024, 9_000),
            acquire_permit(10, 2, count),
            entry(3_000, 1, HistoryEvent::Release),
            granted(3_010, 2, 2048, 9_000),
        ];
        find_unused_permits(&history, std::time::Duration::from_secs(1)).len()
    };

    assert_eq!((unused_count(1), unused_count(2)), (0, 1));
}

/// Returns how many violations the checks of waits and of try-locks find, if the callers of sidecar
/// 1 do not get a free key from 20 s to 23 s.
fn count_delays(fault: &HistoryEntry) -> (usize, usize) {
    let with_fault = |requests: &[HistoryEntry]| {
        let mut history = requests.to_vec();
        for entry in &mut history {
            entry.sidecar = 1;
        }
        history.push(fault.clone());
        history.sort_by_key(|entry| entry.at);
        history
    };

    let wait = with_fault(&[
        acquire_permit(20_000, 1, 1),
        granted(23_000, 1, 1024, 27_000),
    ]);
    let try_locks = with_fault(&[
        try_lock(20_000, 1),
        refused(21_000, 1),
        try_lock(22_000, 2),
        refused(23_000, 2),
    ]);
    (
        find_unused_permits(&wait, std::time::Duration::from_secs(1)).len(),
        find_violations(&try_locks, GuaranteeLevel::Exclusion).len(),
    )
}

#[test]
fn a_caller_may_be_delayed_only_during_a_fault_that_costs_time_and_soon_after_it() {
    for kind in COSTING_TIME.into_iter().chain([Fault::KillSidecar]) {
        let delays = |began, ended| count_delays(&fault(kind, began, ended));

        assert_eq!(delays(20_300, 22_800), (0, 0), "during {kind:?}");
        assert_eq!(delays(15_000, 17_500), (0, 0), "soon after {kind:?}");
        assert_eq!(delays(1_000, 3_500), (1, 1), "long after {kind:?}");
        assert_eq!(delays(23_100, 25_600), (1, 1), "before {kind:?}");
    }

    for kind in COSTING_NOTHING {
        let delays = count_delays(&fault(kind, 20_300, 22_800));
        assert_eq!(delays, (1, 1), "during {kind:?}");
    }
}
