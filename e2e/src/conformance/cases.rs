//! The conformance cases, grouped by topic. Each public function is one case.

pub mod breaks;
pub mod contention;
pub mod events;
pub mod exclusion;
pub mod expiry;
pub mod faults;
pub mod hosts;
pub mod inspection;
pub mod jobs;
pub mod late_calls;
pub mod lists;
pub mod queue;
pub mod reasons;
pub mod release;
pub mod tokens;
pub mod try_locks;
