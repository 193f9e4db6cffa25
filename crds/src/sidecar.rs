//! `spec.sidecar`: settings of the sidecar beside the application.

use std::borrow::Cow;
use std::fmt;

use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::{Deserialize, Deserializer, Serialize, de};

use crate::pattern::is_match;
use crate::rule::Rule;
use crate::rule::condition::{Condition, get, has, member};

/// Which processes of the pod may call the lock API.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub enum Auth {
    /// Every process of the pod.
    #[default]
    None,
    /// Callers with the pod's bearer token.
    Token,
}

/// Settings of the sidecar.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct Sidecar {
    /// Which callers may use the lock API: None (every process of the pod) or Token (callers with the pod's bearer
    /// token, which is mounted in memory into the application's containers). Only calls for this policy need it.
    /// Default None.
    pub auth: Auth,
    /// Resources of the sidecar's container. Absent: the operator's default. A pod that is bound to several policies
    /// gets the largest value of each amount; the pod's own annotation takes precedence.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub resources: Option<Resources>,
}

/// Resources as in a container.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct Resources {
    /// Amounts that the scheduler reserves.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub requests: Option<ResourceAmounts>,
    /// Amounts that the container may not exceed. Renewals need processor time, so a low limit on cpu can cause lost
    /// leases.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub limits: Option<ResourceAmounts>,
}

pub(crate) fn rules() -> Vec<Rule> {
    // A field path allows a hyphen only in brackets. So the message names that amount.
    vec![
        fits("requests.cpu", "", "cpu"),
        fits("requests.memory", "", "memory"),
        fits("requests", "ephemeral-storage ", "ephemeral-storage"),
    ]
}

/// The request of a resource is within its limit.
fn fits(field: &'static str, subject: &str, name: &str) -> Rule {
    let (request, limit) = (format!("requests.{name}"), format!("limits.{name}"));
    let absent = !has("requests") | !has("limits") | !has(&request) | !has(&limit);
    let message = format!("{subject}must not be more than {limit}");
    let [less, more] = [&request, &limit].map(|path| format!("quantity(string({}))", member(path)));
    let within = Condition::new(format!("{less}.compareTo({more}) <= 0"), move |value| {
        let micros = |path| Some(Quantity::deserialize(get(value, path)).ok()?.micros());
        micros(&request) <= micros(&limit)
    });
    Rule::new(field, absent | within, message)
}

/// Amounts of the resources that a sidecar uses.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct ResourceAmounts {
    /// Processor time, as a Kubernetes quantity such as 10m or 0.5.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cpu: Option<Quantity>,
    /// Memory, as a Kubernetes quantity such as 32Mi.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub memory: Option<Quantity>,
    /// Space on the node's disk, as a Kubernetes quantity such as 64Mi. The sidecar writes only its log there. A pod
    /// that exceeds its limit is evicted.
    #[serde(rename = "ephemeral-storage", skip_serializing_if = "Option::is_none")]
    pub ephemeral_storage: Option<Quantity>,
}

/// A Kubernetes quantity, as it was written. A number is read as its text.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct Quantity(String);

impl Quantity {
    /// Digits, at most one decimal point, and a suffix that is valid for containers. No sign, no exponent.
    pub(crate) const PATTERN: &'static str = "^[0-9]{1,12}([.][0-9]{1,3})?(m|k|M|G|Ki|Mi|Gi)?$";

    /// The text of the quantity.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Whether the schema accepts the quantity.
    pub fn is_valid(&self) -> bool {
        is_match(Self::PATTERN, &self.0)
    }

    /// The value in millionths; 0 for a text that the schema does not accept.
    pub fn micros(&self) -> u128 {
        let digits = self.0.trim_end_matches(|c: char| c.is_ascii_alphabetic());
        let (whole, fraction) = digits.split_once('.').unwrap_or((digits, ""));
        let micros: u128 = format!("{whole}{fraction:0<6}").parse().unwrap_or_default();
        match &self.0[digits.len()..] {
            "m" => micros / 1_000,
            "k" => micros * 1_000,
            "M" => micros * 1_000_000,
            "G" => micros * 1_000_000_000,
            "Ki" => micros << 10,
            "Mi" => micros << 20,
            "Gi" => micros << 30,
            _ => micros,
        }
    }
}

impl<'de> Deserialize<'de> for Quantity {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Text;
        impl de::Visitor<'_> for Text {
            type Value = Quantity;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a quantity such as 10m or 32Mi")
            }

            fn visit_str<E: de::Error>(self, text: &str) -> Result<Quantity, E> {
                Ok(Quantity(text.to_owned()))
            }

            fn visit_u64<E: de::Error>(self, number: u64) -> Result<Quantity, E> {
                Ok(Quantity(number.to_string()))
            }
        }
        deserializer.deserialize_any(Text)
    }
}

impl JsonSchema for Quantity {
    fn inline_schema() -> bool {
        true
    }

    fn schema_name() -> Cow<'static, str> {
        "Quantity".into()
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        // Stated explicitly, because the derive would make it nullable, and null means absent in policies.
        json_schema!({
            "nullable": false,
            "x-kubernetes-int-or-string": true,
            "pattern": Self::PATTERN,
            "maxLength": 24,
            "minimum": 0,
            "maximum": 999_999_999_999_i64,
        })
    }
}
