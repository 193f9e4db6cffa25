//! Measures how long a shared value has been unchanged, using only the local clock.
//!
//! The clocks of two machines are never compared. As in client-go's leader election, other
//! processes treat a hold as expired once they have observed its record unchanged for its whole
//! ttl. The owner counts from *before* it sent the last change, so it always stops before any
//! observer takes over.

use std::collections::VecDeque;

use crate::Instant;

/// The maximum number of this process's own writes that are remembered.
const MAX_WRITES: usize = 64;

/// Tracks since when each part `K` of a shared object, such as a claim in a lock record, has had
/// its current value `V`.
#[derive(Clone, Debug)]
pub struct Observations<K, V> {
    /// The parts as they were last read. They are sorted, because one decision looks up each of
    /// them.
    observed: Vec<Observation<K, V>>,
    /// The values that this process wrote most recently, oldest first.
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

impl<K: Ord, V: PartialEq> Observations<K, V> {
    /// Records all parts of the object as they were read at `now`. Parts that are missing are
    /// forgotten, so their time restarts if they reappear.
    pub fn observe(&mut self, parts: impl IntoIterator<Item = (K, V)>, now: Instant) {
        let observe_part = |(part, value)| {
            // A value that was not in the last observation may be one of this process's own writes.
            let is_same = |own: &&Observation<K, V>| own.part == part && own.value == value;
            let written_at = || Some(self.written.iter().find(is_same)?.since);
            let since = self.unchanged_since(&part, &value).or_else(written_at);
            let since = since.unwrap_or(now);
            Observation { part, value, since }
        };

        self.observed = parts.into_iter().map(observe_part).collect();
        self.observed.sort_unstable_by(|a, b| a.part.cmp(&b.part));
    }

    /// Records the values that this process is about to write. When one of them is later observed,
    /// it counts as unchanged since `now`.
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

    /// Returns since when `part` has had `value`, or `None` if it had another value or was missing
    /// in the last observation.
    pub fn unchanged_since(&self, part: &K, value: &V) -> Option<Instant> {
        let found = self.find(part).find(|observed| observed.value == *value);
        found.map(|observed| observed.since)
    }

    /// Returns since when `part` has had its current value, or `None` if it was missing in the last
    /// observation.
    pub fn since(&self, part: &K) -> Option<Instant> {
        self.find(part).next().map(|observed| observed.since)
    }

    /// Returns the observations of `part`. There are several if the object lists it twice.
    fn find(&self, part: &K) -> impl Iterator<Item = &Observation<K, V>> {
        let start = self.observed.partition_point(|it| it.part < *part);
        let rest = self.observed[start..].iter();
        rest.take_while(move |it| it.part == *part)
    }
}

#[cfg(test)]
mod tests {
    use std::{cell::Cell, cmp::Ordering};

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
    fn changed_and_reappearing_parts_restart_their_time() {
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
    fn own_writes_count_from_before_they_were_sent() {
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

    /// A part that counts how often it is compared.
    #[derive(Eq)]
    struct CountedPart<'a>(u32, &'a Cell<u32>);

    impl Ord for CountedPart<'_> {
        fn cmp(&self, other: &Self) -> Ordering {
            self.1.update(|count| count + 1);
            self.0.cmp(&other.0)
        }
    }

    impl PartialOrd for CountedPart<'_> {
        fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
            Some(self.cmp(other))
        }
    }

    impl PartialEq for CountedPart<'_> {
        fn eq(&self, other: &Self) -> bool {
            self.cmp(other).is_eq()
        }
    }

    /// Every waiter does this when the first one refreshes the queue.
    #[test]
    fn ten_times_the_parts_take_less_than_twenty_times_the_comparisons() {
        let [few, many] = [40, 400].map(|length| {
            let comparisons = Cell::new(0);
            // The ids of claims have no order.
            let parts = || (0..length).map(|index| CountedPart(index * 7_919 % 401, &comparisons));

            let mut observations = Observations::default();
            for value in [1, 2] {
                observations.observe(parts().map(|part| (part, value)), at(value));
            }
            for part in parts() {
                assert_eq!(observations.unchanged_since(&part, &2), Some(at(2)));
            }
            comparisons.get()
        });

        assert!(many < 20 * few, "{few} and {many}");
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
