//! `spec.acquire`: how callers queue and how the sidecar retries.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::ApiDuration;
use crate::duration::{HOUR, MINUTE};
use crate::rule::{ValidationRule, condition::not_longer_than};

/// The order in which the waiters for a key are served.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub enum QueueOrder {
    /// First come, first served, across all pods.
    #[default]
    Fifo,
    /// The fastest order: waiters in the pod that holds the key may overtake others, up to 16 times
    /// in a row.
    Any,
}

/// How the delays between retries are randomized.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub enum RetryJitter {
    /// Each delay is drawn uniformly between 0 and its upper bound.
    #[default]
    Full,
    /// Each delay equals its upper bound.
    None,
}

/// How callers queue for a key.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct AcquireSpec {
    /// How long an acquire waits in the queue if the caller does not specify a wait. With 0s, it
    /// returns immediately. 0s to `maxWait`. Default 0s.
    pub wait: ApiDuration,
    /// Maximum wait that a caller may request without an event stream. 0s to 1h. Default 1m.
    pub max_wait: ApiDuration,
    /// Which waiter gets the key next. Fifo is first come, first served, across all pods. Any is
    /// the fastest: waiters in the pod that holds the key may overtake others, up to 16 times in a
    /// row. redlock has no queue across its nodes and requires Any. Default Fifo.
    pub order: QueueOrder,
    /// Backoff between attempts. It applies after backend errors, and to waiters that the backend
    /// cannot notify.
    pub retry: RetrySpec,
}

impl Default for AcquireSpec {
    fn default() -> Self {
        Self {
            wait: ApiDuration::ZERO,
            max_wait: ApiDuration::from_secs(60),
            order: QueueOrder::Fifo,
            retry: RetrySpec::default(),
        }
    }
}

pub(crate) fn rules() -> Vec<ValidationRule> {
    vec![
        ValidationRule::duration_within("wait", 0..=HOUR),
        ValidationRule::duration_within("maxWait", 0..=HOUR),
        ValidationRule::new(
            "wait",
            not_longer_than("wait", "maxWait"),
            "must not be longer than acquire.maxWait",
        ),
    ]
}

/// Exponential backoff: the upper bound of delay number `n`, counted from 0, is
/// `initial * factor^n`, capped at `max`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct RetrySpec {
    /// Upper bound of the first delay. 1ms to 1m, and at most `max`. Default 50ms.
    pub initial: ApiDuration,
    /// Upper bound of every delay. 1ms to 1m. Default 2s.
    pub max: ApiDuration,
    /// Factor by which the upper bound grows with each retry. 1 to 10. Default 2.
    #[schemars(range(min = 1, max = 10))]
    pub factor: u32,
    /// How each delay is randomized. Full draws it uniformly between 0 and its upper bound, so that
    /// callers that failed together do not retry together. None uses exactly the upper bound.
    /// redlock requires Full. Default Full.
    pub jitter: RetryJitter,
}

impl Default for RetrySpec {
    fn default() -> Self {
        Self {
            initial: ApiDuration::from_millis(50),
            max: ApiDuration::from_secs(2),
            factor: 2,
            jitter: RetryJitter::Full,
        }
    }
}

pub(crate) fn retry_rules() -> Vec<ValidationRule> {
    vec![
        ValidationRule::duration_within("initial", 1..=MINUTE),
        ValidationRule::duration_within("max", 1..=MINUTE),
        ValidationRule::new(
            "initial",
            not_longer_than("initial", "max"),
            "must not be longer than retry.max",
        ),
    ]
}
