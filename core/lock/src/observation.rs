//! Local observation: for how long a value has been unchanged, by the local clock alone.
//!
//! Clocks of two machines are never compared. A hold expires for others once they have observed its record unchanged for
//! its whole duration, as in client-go's leader election. Its owner counts from *before* it sent the last change, so it
//! stops before any observer takes over.

use std::collections::VecDeque;

use crate::Instant;

/// The maximum number of writes that are remembered until they are observed.
const MAX_WRITES: usize = 64;

/// Since when the parts `K` of one shared object have had their current values `V`.
#[derive(Clone, Debug)]
pub struct Observations<K, V> {
    observed: Vec<Observation<K, V>>,
    written: VecDeque<Observation<K, V>>,
}

#[derive(Clone, Debug)]
struct Observation<K, V> {
    part: K,
    value: V,
    since: Instant,
}

impl<K, V> Default for Observations<K, V> {
    fn default() -> Self {
        Self {
            observed: Vec::new(),
            written: VecDeque::new(),
        }
    }
}

impl<K: PartialEq, V: PartialEq> Observations<K, V> {
    /// Records all parts of the object as they were read at `now`. A part that is missing starts again when it returns.
    pub fn observe(&mut self, parts: impl IntoIterator<Item = (K, V)>, now: Instant) {
        // Most parts are unchanged and in the same order, so each one is looked for from where the last one was found.
        let mut next = 0;
        let observed = parts.into_iter().map(|(part, value)| {
            let is_same =
                |earlier: &&Observation<K, V>| earlier.part == part && earlier.value == value;
            let (before, after) = self.observed.split_at(next);
            let position = after
                .iter()
                .chain(before)
                .position(|earlier| is_same(&earlier));
            if let Some(position) = position {
                next = (next + position) % self.observed.len();
            }
            let same = position.map(|_| &self.observed[next]);
            let same = same.or_else(|| self.written.iter().find(is_same));
            let since = same.map_or(now, |earlier| earlier.since);
            Observation { part, value, since }
        });
        self.observed = observed.collect();
    }

    /// Records the values that this process is about to write at `now`. Once a value is observed, it counts from then.
    pub fn record_writes(&mut self, parts: impl IntoIterator<Item = (K, V)>, now: Instant) {
        for (part, value) in parts {
            if self.written.len() >= MAX_WRITES {
                self.written.pop_front();
            }
            self.written.push_back(Observation {
                part,
                value,
                since: now,
            });
        }
    }

    /// Since when the part has had this value; none if it had another one when it was last observed.
    pub fn unchanged_since(&self, part: &K, value: &V) -> Option<Instant> {
        let mut observed = self.observed.iter();
        let same = observed.find(|observed| observed.part == *part && observed.value == *value);
        same.map(|observed| observed.since)
    }

    /// Since when the part has had its current value; none if the object did not have it when it was last observed.
    pub fn since(&self, part: &K) -> Option<Instant> {
        let mut observed = self.observed.iter();
        observed
            .find(|observed| observed.part == *part)
            .map(|observed| observed.since)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Instant {
        Instant::from_nanos(seconds * 1_000_000_000)
    }

    #[test]
    fn an_unchanged_value_counts_from_the_first_observation() {
        let mut observations = Observations::default();
        assert_eq!(observations.since(&'a'), None);
        for second in [10, 12, 30] {
            observations.observe([('a', 1)], at(second));
            assert_eq!(observations.since(&'a'), Some(at(10)));
        }
    }

    #[test]
    fn a_changed_value_and_a_returning_part_start_again() {
        let mut observations = Observations::default();
        observations.observe([('a', 1)], at(10));
        observations.observe([('a', 2), ('b', 1)], at(20));
        assert_eq!(observations.since(&'a'), Some(at(20)));
        observations.observe([('b', 1)], at(21));
        assert_eq!(observations.since(&'a'), None);
        assert_eq!(observations.since(&'b'), Some(at(20)));
        observations.observe([('a', 2)], at(30));
        assert_eq!(observations.since(&'a'), Some(at(30)));
    }

    #[test]
    fn a_value_that_was_written_here_counts_from_before_the_write() {
        let mut observations = Observations::default();
        observations.observe([('a', 1)], at(10));
        observations.record_writes([('a', 2)], at(11));
        observations.observe([('a', 1)], at(12));
        assert_eq!(
            observations.since(&'a'),
            Some(at(10)),
            "the write has not arrived yet"
        );
        observations.observe([('a', 2)], at(15));
        assert_eq!(observations.since(&'a'), Some(at(11)));
    }

    #[test]
    fn the_number_of_remembered_writes_is_bounded() {
        let mut observations = Observations::default();
        for value in 0..1_000 {
            observations.record_writes([('a', value)], at(value));
        }
        assert_eq!(observations.written.len(), MAX_WRITES);
        observations.observe([('a', 999)], at(2_000));
        assert_eq!(observations.since(&'a'), Some(at(999)));
    }
}
