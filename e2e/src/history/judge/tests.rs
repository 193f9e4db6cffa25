//! Tests the checker with handwritten histories: valid ones must pass, and each invalid one must
//! produce the expected violation. The helpers take times in milliseconds.

use super::*;

const MS: u64 = 1000;

fn entry(at: u64, lease: u32, what: What) -> Entry {
    Entry {
        at: at * MS,
        sidecar: 0,
        lease,
        what,
    }
}

fn ask(at: u64, lease: u32) -> Entry {
    let keys = vec!["k".to_owned()];
    let what = What::Ask {
        keys,
        is_shared: false,
        is_try: false,
        is_renewed: true,
    };
    entry(at, lease, what)
}

fn validity(until: u64) -> Told {
    Told {
        until: until * MS,
        valid: until * MS,
    }
}

fn granted(at: u64, lease: u32, token: u64, until: u64) -> Entry {
    let tokens = vec![("k".to_owned(), token)];
    let what = What::Granted {
        tokens,
        told: validity(until),
    };
    entry(at, lease, what)
}

fn wrote(at: u64, lease: u32, token: u64, read: i64) -> Entry {
    let what = What::Write {
        key: "k".to_owned(),
        token,
        read,
        value: read + 1,
        is_applied: true,
    };
    entry(at, lease, what)
}

fn lost(at: u64, lease: u32, reason: &str) -> Entry {
    let reason = reason.to_owned();
    entry(at, lease, What::Lost { reason })
}

fn fault(began: u64, ended: u64, is_harmless: bool) -> Entry {
    let what = What::Fault {
        name: "a fault".to_owned(),
        began: began * MS,
        only: None,
        is_harmless,
    };
    entry(ended, u32::MAX, what)
}

fn reject(history: &[Entry], expected: Violation) {
    assert_eq!(judge(history, Level::Exclusion), [expected]);
}

/// The leases are released, lost, closed with their stream, or left to expire. Each following grant
/// comes as early as it is allowed to.
#[test]
fn a_good_history_passes() {
    let history = [
        ask(0, 1),
        granted(1, 1, 5, 100),
        ask(2, 2),
        wrote(3, 1, 5, 0),
        entry(4, 1, What::Release),
        granted(5, 2, 6, 1000),
        wrote(6, 2, 6, 1),
        fault(6, 7, false),
        lost(7, 2, "expired"),
        ask(7, 3),
        granted(8, 3, 7, 1000),
        entry(9, 3, What::Ended),
        ask(9, 4),
        granted(10, 4, 8, 50),
        entry(20, 4, What::Told(validity(80))),
        ask(20, 5),
        granted(80, 5, 9, 200),
    ];

    assert_eq!(judge(&history, Level::Exclusion), []);
}

#[test]
fn two_believers_are_rejected() {
    let overlap_of = |millis| Violation::TwoBelievers {
        key: "k".to_owned(),
        leases: (1, 2),
        overlap: millis * MS,
        faults: Vec::new(),
    };

    // The first lease is never released, and the second is granted just before it expires.
    let left = [granted(1, 1, 5, 100), granted(99, 2, 6, 200)];
    reject(&left, overlap_of(1));

    // A renewal succeeded, but the sidecar released the key at the old expiry.
    let renewed = [
        granted(1, 1, 5, 100),
        entry(50, 1, What::Told(validity(150))),
        granted(120, 2, 6, 200),
    ];
    reject(&renewed, overlap_of(30));

    // A response with an earlier expiry does not shorten the expiry that was already reported.
    let shortened = [
        granted(1, 1, 5, 100),
        entry(50, 1, What::Told(validity(95))),
        granted(97, 2, 6, 200),
    ];
    reject(&shortened, overlap_of(3));

    // Overlaps are allowed at a lower level.
    assert_eq!(judge(&left, Level::Tokens), []);
}

#[test]
fn shared_leases_may_overlap_each_other_but_not_an_exclusive_one() {
    let shared = |at, lease| {
        let keys = vec!["k".to_owned()];
        let what = What::Ask {
            keys,
            is_shared: true,
            is_try: false,
            is_renewed: true,
        };
        entry(at, lease, what)
    };

    let readers = [
        shared(0, 1),
        granted(1, 1, 5, 100),
        shared(2, 2),
        granted(3, 2, 6, 100),
    ];
    assert_eq!(judge(&readers, Level::Exclusion), []);

    let mut history = readers.to_vec();
    history.extend([ask(4, 3), granted(60, 3, 7, 100)]);
    assert_eq!(judge(&history, Level::Exclusion).len(), 2);
}

#[test]
fn tokens_that_do_not_increase_are_rejected() {
    let same = [granted(1, 1, 5, 10), granted(20, 2, 5, 30)];
    let key = || "k".to_owned();
    reject(
        &same,
        Violation::SameToken {
            key: key(),
            token: 5,
        },
    );

    let fell = [granted(1, 1, 5, 10), ask(15, 2), granted(20, 2, 4, 30)];
    let tokens = (5, 4);
    reject(&fell, Violation::TokenFell { key: key(), tokens });

    // Lease 2 was requested before lease 1 was granted, so its token may be lower.
    let beside = [ask(0, 2), granted(1, 1, 5, 10), granted(20, 2, 4, 30)];
    assert_eq!(judge(&beside, Level::Exclusion), []);
}

#[test]
fn resources_that_went_back_are_rejected() {
    let key = || "k".to_owned();

    let stale = [wrote(1, 1, 6, 0), wrote(2, 2, 5, 1)];
    let tokens = (6, 5);
    reject(&stale, Violation::StaleWrite { key: key(), tokens });

    let overwritten = [wrote(1, 1, 5, 0), wrote(2, 2, 6, 0)];
    let values = (1, 0);
    reject(&overwritten, Violation::LostUpdate { key: key(), values });
}

#[test]
fn times_that_go_back_or_differ_are_rejected() {
    let fell = [
        granted(1, 1, 5, 100),
        entry(20, 1, What::Told(validity(50))),
        entry(21, 1, What::Release),
    ];
    let decrease = 50 * MS;
    reject(&fell, Violation::ToldFell { lease: 1, decrease });

    let told = Told {
        until: 500 * MS,
        valid: 100 * MS,
    };
    let tokens = vec![("k".to_owned(), 5)];
    let too_much = [entry(1, 1, What::Granted { tokens, told })];
    let excess = 400 * MS;
    reject(&too_much, Violation::ToldTooMuch { lease: 1, excess });
}

#[test]
fn leases_that_are_lost_without_a_cause_are_rejected() {
    let reason = "expired".to_owned();
    let in_vain = [
        ask(0, 1),
        granted(1, 1, 5, 100),
        fault(2, 3, true),
        lost(90, 1, "expired"),
    ];
    let faults = vec!["a fault".to_owned()];
    let violation = Violation::LostInVain {
        lease: 1,
        reason,
        faults,
    };
    reject(&in_vain, violation);

    // A lease that reaches one of its own limits needs no fault to explain the loss.
    let by_its_terms = [granted(1, 1, 5, 100), lost(200, 1, "not_renewed")];
    assert_eq!(judge(&by_its_terms, Level::Exclusion), []);
}

#[test]
fn refused_tries_on_a_free_key_are_rejected() {
    let ask = |at, lease| {
        let keys = vec!["k".to_owned()];
        let what = What::Ask {
            keys,
            is_shared: false,
            is_try: true,
            is_renewed: true,
        };
        entry(at, lease, what)
    };
    let refused = |at, lease| {
        let what = What::Refused {
            status: 423,
            code: "held".to_owned(),
        };
        entry(at, lease, what)
    };

    let mut history = vec![ask(0, 1), granted(1, 1, 5, 100), ask(2, 2), refused(3, 2)];
    history.extend([entry(4, 1, What::Release), entry(5, 1, What::Released)]);
    assert_eq!(judge(&history, Level::Exclusion), [], "the key was in use");

    history.extend([ask(6, 3), refused(7, 3), ask(8, 4), refused(9, 4)]);
    reject(
        &history,
        Violation::FreeRefused {
            refused: 2,
            total: 3,
        },
    );
}

#[test]
fn a_key_that_cannot_be_had_is_rejected_at_every_level() {
    let key = "k".to_owned();
    let answer = "held".to_owned();
    let history = [entry(1, 1, What::Stuck { key, answer })];

    for level in [Level::Liveness, Level::Tokens, Level::Exclusion] {
        assert_eq!(judge(&history, level).len(), 1);
    }
}
