//! `spec.acquire`: how callers queue and how the sidecar retries.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::ApiDuration;
use crate::duration::{HOUR, MINUTE};
use crate::rule::{Rule, condition::not_longer};

/// The order of service for a key.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub enum Order {
    /// First come, first served, across all pods.
    #[default]
    Fifo,
    /// Fastest: waiters of the holding pod may pass others, up to 16 times in a row.
    Any,
}

/// How the pauses between retries are randomized.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub enum Jitter {
    /// Each pause is drawn evenly from 0 to its upper bound.
    #[default]
    Full,
    /// Each pause is its upper bound.
    None,
}

/// How callers queue for a key.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct Acquire {
    /// How long an acquire waits in the queue when the caller does not say. 0s to maxWait. Default 0s: it is answered
    /// at once.
    pub wait: ApiDuration,
    /// Longest wait that a caller without an event stream may ask for. 0s to 1h. Default 1m.
    pub max_wait: ApiDuration,
    /// Which waiter gets the key next: Fifo (first come, first served, across all pods) or Any (fastest: waiters of the
    /// holding pod may pass others, up to 16 times in a row). redlock has no queue across its nodes and needs Any.
    /// Default Fifo.
    pub order: Order,
    /// Pauses between attempts of a waiter that the backend cannot wake, and after errors of the backend.
    pub retry: Retry,
}

impl Default for Acquire {
    fn default() -> Self {
        Self {
            wait: ApiDuration::ZERO,
            max_wait: ApiDuration::from_secs(60),
            order: Order::Fifo,
            retry: Retry::default(),
        }
    }
}

pub(crate) fn rules() -> Vec<Rule> {
    vec![
        Rule::within("wait", 0..=HOUR),
        Rule::within("maxWait", 0..=HOUR),
        Rule::new(
            "wait",
            not_longer("wait", "maxWait"),
            "must not be longer than acquire.maxWait",
        ),
    ]
}

/// Exponential backoff: the upper bound of pause n is `initial * factor^n`, at most `max`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct Retry {
    /// Upper bound of the first pause. 1ms to 1m, at most max. Default 50ms.
    pub initial: ApiDuration,
    /// Upper bound of every pause. 1ms to 1m. Default 2s.
    pub max: ApiDuration,
    /// Factor by which the upper bound grows each time. 1 to 10. Default 2.
    #[schemars(range(min = 1, max = 10))]
    pub factor: u32,
    /// How a pause is randomized below its upper bound: Full (drawn evenly from 0 to the bound, so that callers that
    /// failed together do not retry together) or None (exactly the bound). redlock needs Full. Default Full.
    pub jitter: Jitter,
}

impl Default for Retry {
    fn default() -> Self {
        Self {
            initial: ApiDuration::from_millis(50),
            max: ApiDuration::from_secs(2),
            factor: 2,
            jitter: Jitter::Full,
        }
    }
}

pub(crate) fn retry_rules() -> Vec<Rule> {
    vec![
        Rule::within("initial", 1..=MINUTE),
        Rule::within("max", 1..=MINUTE),
        Rule::new(
            "initial",
            not_longer("initial", "max"),
            "must not be longer than retry.max",
        ),
    ]
}
