//! The value of the Date header in responses.

use std::cell::RefCell;

use pawl_kit::clock::Clock;

/// Caches the formatted date, so that it is formatted at most once per second.
#[derive(Debug)]
pub(super) struct DateCache {
    clock: Clock,
    cached: RefCell<FormattedDate>,
}

#[derive(Debug)]
struct FormattedDate {
    unix_seconds: i64,
    text: String,
}

impl DateCache {
    pub(super) const fn new(clock: Clock) -> Self {
        Self {
            clock,
            cached: RefCell::new(FormattedDate {
                unix_seconds: i64::MIN,
                text: String::new(),
            }),
        }
    }

    /// Calls `f` with the current date in the format of RFC 9110, 5.6.7.
    pub(super) fn with_current<T>(&self, f: impl FnOnce(&str) -> T) -> T {
        let wall = self.clock.wall();
        let mut cached = self.cached.borrow_mut();
        if cached.unix_seconds != wall.unix_seconds() {
            cached.unix_seconds = wall.unix_seconds();
            cached.text = wall.to_http_date();
        }

        f(&cached.text)
    }
}
