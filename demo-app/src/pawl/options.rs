//! The options of an acquire request.

use std::time::Duration;

use serde_json::{Value, json};

use crate::units::format_duration;

/// The options of an acquire request. A field that is `None` takes its value from the policy.
#[derive(Debug, Clone, Default)]
pub struct AcquireOptions {
    /// How long the lease lasts without a renewal.
    pub ttl: Option<Duration>,
    /// How long to wait in the queue.
    pub wait: Option<Duration>,
    /// The display name that other clients see.
    pub owner: Option<String>,
    /// Whether the sidecar renews the lease. If `false`, the caller must call
    /// [`super::PawlClient::renew`].
    pub auto_renew: Option<bool>,
}

impl AcquireOptions {
    /// Builds the JSON body of an acquire request, without the options that are unset. `keys` is
    /// for a multi-key acquire. It is `None` for a single key, which is part of the request's path.
    pub(super) fn request_body(&self, keys: Option<&[&str]>) -> Value {
        let renew = |auto: bool| if auto { "auto" } else { "manual" };

        let mut body = json!({});
        for (name, value) in [
            ("ttl", self.ttl.map(|ttl| format_duration(ttl).into())),
            ("wait", self.wait.map(|wait| format_duration(wait).into())),
            ("owner", self.owner.clone().map(Value::from)),
            ("renew", self.auto_renew.map(|auto| renew(auto).into())),
            ("keys", keys.map(Value::from)),
        ] {
            if let Some(value) = value {
                body[name] = value;
            }
        }

        body
    }
}
