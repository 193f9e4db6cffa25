//! Checks a history for violations of Pawl's guarantees.
//!
//! A worker relies on a lease from the moment it receives the grant until it sends the release,
//! learns of the loss, sees its stream close, or reaches the latest reported expiry. If the servers
//! lose data, reported expiries cannot be honoured, so a lower [`GuaranteeLevel`] checks only the
//! guarantees that remain.

use std::collections::{BTreeMap, BTreeSet};

use super::{Entry, Told, What};

pub use violation::Violation;

mod claim;
#[cfg(test)]
mod tests;
mod violation;

use claim::{Claim, Use, claims};

/// The guarantees that a history is checked for. Each level includes the previous ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Level {
    /// Every key can be acquired again after the faults, and no resource accepts a lower token
    /// after a higher one. Nothing more is guaranteed while an `Efficiency` policy moves to another
    /// backend.
    Liveness,
    /// Tokens also increase. Nothing more is guaranteed if the servers lose data.
    Tokens,
    /// All guarantees hold, including mutual exclusion.
    Exclusion,
}

/// The tolerance for comparing reported expiries. They have millisecond resolution, and come from
/// two clocks that are read one after the other.
const ROUNDING: u64 = 40_000;
/// One in this many try-locks on a free key may be refused.
const TRIES: usize = 20;
/// The time after a fault within which sidecars have reconnected.
const CONNECTED: u64 = 1_000_000;
/// The time after a fault within which its leftovers have expired, including locks that a server
/// may have lost.
const EXPIRED: u64 = 8_000_000;
/// The number of try-locks at which a sidecar's complete lack of grants is no longer a coincidence.
const MANY: usize = 8;
/// The reasons for a loss that indicate a failure, as opposed to a lease that reached one of its
/// own limits.
const FAILURES: [&str; 4] = ["expired", "not_owner", "session_lost", "policy_removed"];

/// Returns all violations of the guarantees of `level` in a history.
pub fn judge(history: &[Entry], level: Level) -> Vec<Violation> {
    let forgotten: BTreeSet<&str> = history
        .iter()
        .filter_map(|entry| match &entry.what {
            What::Forgotten { key } => Some(key.as_str()),
            _ => None,
        })
        .collect();

    let mut found = resources(history);
    found.extend(history.iter().filter_map(dead));

    let claims = claims(history);
    let mut by_key: BTreeMap<&str, Vec<&Claim<'_>>> = BTreeMap::new();
    for claim in claims.iter().filter(|claim| !forgotten.contains(claim.key)) {
        by_key.entry(claim.key).or_default().push(claim);
    }
    for (key, claims) in &by_key {
        if level >= Level::Tokens {
            found.extend(tokens(key, claims));
        }
        if level >= Level::Exclusion {
            found.extend(believers(history, key, claims));
        }
    }

    if level >= Level::Exclusion {
        found.extend(times(history));
        found.extend(losses(history, &claims, &forgotten));
        found.extend(tries(history));
    }

    found
}

/// Converts an entry that is a violation in itself, at every level: a stuck key or a sidecar's
/// exit.
fn dead(entry: &Entry) -> Option<Violation> {
    match &entry.what {
        What::Stuck { key, answer } => Some(Violation::Stuck {
            key: key.clone(),
            answer: answer.clone(),
        }),
        What::Died { last } => Some(Violation::Died {
            sidecar: entry.sidecar,
            last: last.clone(),
        }),
        _ => None,
    }
}

/// Checks that the leases of one key overlap only if both are shared (invariants: Mutual exclusion,
/// Reported expiries are binding). `intervals` must be sorted by grant time.
fn believers(history: &[Entry], key: &str, claims: &[&Claim<'_>]) -> Vec<Violation> {
    let mut found = Vec::new();
    for (place, first) in claims.iter().enumerate() {
        let later = claims[place + 1..].iter();
        for second in later.take_while(|second| second.granted < first.end) {
            if !(first.is_shared && second.is_shared) && first.lease != second.lease {
                found.push(Violation::TwoBelievers {
                    key: key.to_owned(),
                    leases: (first.lease, second.lease),
                    overlap: first.end - second.granted,
                    faults: during(history, first.granted, second.granted),
                });
            }
        }
    }
    found
}

/// Checks that the tokens of one key are unique and increase (invariant: Increasing tokens).
fn tokens(key: &str, claims: &[&Claim<'_>]) -> Vec<Violation> {
    let mut found = Vec::new();

    let mut seen = BTreeSet::new();
    for claim in claims {
        if !seen.insert(claim.token) {
            found.push(Violation::SameToken {
                key: key.to_owned(),
                token: claim.token,
            });
        }
    }

    let mut by_asked = claims.to_vec();
    by_asked.sort_by_key(|claim| claim.asked);
    // The intervals are sorted by grant time, so a single pass finds the highest token that had
    // been granted before each request was sent.
    let mut answered = claims.iter().peekable();
    let mut largest = 0;
    for claim in by_asked {
        while let Some(earlier) = answered.next_if(|earlier| earlier.granted <= claim.asked) {
            largest = largest.max(earlier.token);
        }
        if claim.token < largest {
            found.push(Violation::TokenFell {
                key: key.to_owned(),
                tokens: (largest, claim.token),
            });
        }
    }

    found
}

/// Checks that no resource applied a write with a stale token, or one that was based on a stale
/// read.
fn resources(history: &[Entry]) -> Vec<Violation> {
    let mut found = Vec::new();
    let mut resources: BTreeMap<&str, (u64, i64)> = BTreeMap::new();
    for entry in history {
        if let What::Write {
            key,
            token,
            read,
            value,
            is_applied: true,
        } = &entry.what
        {
            let (seen, current) = resources.entry(key).or_default();
            if token < seen {
                found.push(Violation::StaleWrite {
                    key: key.clone(),
                    tokens: (*seen, *token),
                });
            }
            if read != current {
                found.push(Violation::LostUpdate {
                    key: key.clone(),
                    values: (*current, *read),
                });
            }

            *seen = *token;
            *current = *value;
        }
    }
    found
}

/// Checks that the reported expiry of a lease never decreases, and that its two forms agree.
fn times(history: &[Entry]) -> Vec<Violation> {
    let mut found = Vec::new();
    let mut latest: BTreeMap<u32, u64> = BTreeMap::new();
    for entry in history {
        let (What::Granted { told, .. } | What::Told(told)) = &entry.what else {
            continue;
        };
        let Told { until, valid } = *told;
        let lease = entry.lease;

        let last = latest.entry(lease).or_default();
        if valid + ROUNDING < *last {
            found.push(Violation::ToldFell {
                lease,
                decrease: *last - valid,
            });
        }
        *last = valid.max(*last);

        if valid + ROUNDING < until {
            found.push(Violation::ToldTooMuch {
                lease,
                excess: until - valid,
            });
        }
    }
    found
}

/// Returns the names of the faults that were active between `from` and `to`, for the report.
fn during(history: &[Entry], from: u64, to: u64) -> Vec<String> {
    let faults = history.iter().filter_map(|entry| match &entry.what {
        What::Fault { name, began, .. } if *began <= to && from <= entry.at => Some(name.clone()),
        _ => None,
    });
    faults.collect()
}

/// Returns whether a fault that may cost leases overlaps the interval, counting `recovery_time`
/// after its end as part of the fault. Considers only the faults that affect `sidecar`, or all
/// faults if that is `None`.
fn is_disturbed(
    history: &[Entry],
    only: Option<usize>,
    (from, to): (u64, u64),
    settled: u64,
) -> bool {
    history.iter().any(|entry| match &entry.what {
        What::Fault {
            began,
            only: hit,
            is_harmless: false,
            ..
        } => {
            let is_hit = hit.is_none() || only.is_none() || *hit == only;
            is_hit && *began <= to && from <= entry.at + settled
        }
        _ => false,
    })
}

/// Checks that every lost lease has a legitimate cause.
fn losses(history: &[Entry], claims: &[Claim<'_>], forgotten: &BTreeSet<&str>) -> Vec<Violation> {
    let mut found = Vec::new();
    for entry in history {
        let What::Lost { reason } = &entry.what else {
            continue;
        };
        let mut of_lease = claims.iter().filter(|claim| claim.lease == entry.lease);
        let Some(first) = of_lease.next() else {
            continue;
        };

        // A loss is expected if one of the lease's keys was deleted, if the lease reached one of
        // its own limits or was not renewed in time by its worker, or if a harmful fault occurred.
        let is_excused = forgotten.contains(first.key)
            || of_lease.any(|claim| forgotten.contains(claim.key))
            || !FAILURES.contains(&reason.as_str())
            || !first.is_renewed && entry.at >= first.told
            || is_disturbed(
                history,
                Some(entry.sidecar),
                (first.asked, entry.at),
                CONNECTED,
            );
        if !is_excused {
            found.push(Violation::LostInVain {
                lease: entry.lease,
                reason: reason.clone(),
                faults: during(history, first.asked, entry.at),
            });
        }
    }
    found
}

/// Counts the try-locks that must be granted, because their key was free and there was no recent
/// fault (invariant: Prompt release).
pub fn free_tries(history: &[Entry]) -> usize {
    let uses = claim::uses(history);
    on_free_keys(&uses, &calm_tries(history, &uses)).len()
}

/// Returns the try-locks that no recent fault can have affected.
fn calm_tries<'a>(history: &[Entry], uses: &'a [Use<'a>]) -> Vec<&'a Use<'a>> {
    let is_calm = |one: &&Use<'_>| {
        one.is_try && !is_disturbed(history, None, (one.asked, one.answered), EXPIRED)
    };
    uses.iter().filter(is_calm).collect()
}

/// Returns the try-locks that overlap no other request for the same key.
fn on_free_keys<'a>(uses: &[Use<'_>], tries: &[&'a Use<'a>]) -> Vec<&'a Use<'a>> {
    let is_free = |one: &&Use<'_>| {
        let meets = |other: &Use<'_>| {
            let is_other = other.lease != one.lease && other.key == one.key;
            is_other && other.asked <= one.answered && one.asked <= other.ended
        };
        !uses.iter().any(meets)
    };
    tries.iter().copied().filter(|one| is_free(one)).collect()
}

/// Checks that try-locks on free keys are granted, and that no sidecar withholds a key from the
/// others (invariant: Prompt release).
fn tries(history: &[Entry]) -> Vec<Violation> {
    let uses = claim::uses(history);
    let calm = calm_tries(history, &uses);
    let share = |requests: &[&Use<'_>]| Violation::FreeRefused {
        refused: requests.iter().filter(|one| !one.is_granted).count(),
        total: requests.len(),
    };

    let free = on_free_keys(&uses, &calm);
    let refused = free.iter().filter(|one| !one.is_granted).count();
    let mut found = Vec::new();
    if refused > 1 && refused * TRIES > free.len() {
        found.push(share(&free));
    }

    // A sidecar is starved if all of its try-locks are refused while those of others succeed.
    let sidecars: BTreeSet<_> = calm.iter().map(|one| one.sidecar).collect();
    for sidecar in sidecars {
        let (own, others): (Vec<&Use<'_>>, Vec<&Use<'_>>) =
            calm.iter().partition(|one| one.sidecar == sidecar);
        let is_starved = own.len() >= MANY && own.iter().all(|one| !one.is_granted);
        if is_starved && others.iter().filter(|one| one.is_granted).count() >= MANY {
            found.push(share(&own));
        }
    }

    found
}
