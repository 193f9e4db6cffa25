//! `spec.sidecar`: settings of the sidecar that runs next to the application.

use std::borrow::Cow;
use std::fmt;

use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::{Deserialize, Deserializer, Serialize, de};

use crate::pattern::is_match;
use crate::rule::ValidationRule;
use crate::rule::condition::{RuleCondition, cel_path, has, value_at};

/// Which processes in the pod may call the lock API.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub enum AuthMode {
    /// Every process in the pod.
    #[default]
    None,
    /// Only callers that present the pod's bearer token.
    Token,
}

/// Settings of the sidecar: who may call it, and which resources its container gets.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct SidecarSpec {
    /// Which callers may use the lock API. None allows every process in the pod. Token requires the
    /// pod's bearer token, which is mounted into the application's containers from an in-memory
    /// volume. The token is required only for requests that use this policy. Default None.
    pub auth: AuthMode,
    /// Compute resources of the sidecar container, whose amounts are merged over the operator's
    /// defaults. A request without a limit removes the limit of that resource. If a pod is bound to
    /// several policies, it gets the largest value of each amount. The amounts in the pod's own
    /// annotation take precedence.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub resources: Option<SidecarResources>,
}

/// Resource requests and limits, in the same format as for a container.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct SidecarResources {
    /// Amounts that the scheduler reserves.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub requests: Option<ResourceAmounts>,
    /// Amounts that the container may not exceed. Renewals need CPU time, so a low `cpu` limit can
    /// cause leases to be lost.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub limits: Option<ResourceAmounts>,
}

pub(crate) fn rules() -> Vec<ValidationRule> {
    // A field path can contain a hyphen only in bracket notation, so the rule for
    // `ephemeral-storage` is reported on `requests` and names the resource in its message.
    vec![
        request_within_limit("requests.cpu", "", "cpu"),
        request_within_limit("requests.memory", "", "memory"),
        request_within_limit("requests", "ephemeral-storage ", "ephemeral-storage"),
    ]
}

/// Returns a rule that the request for `resource` does not exceed its limit. A violation is
/// reported on `field`, with `message_prefix` in front of the message.
fn request_within_limit(
    field: &'static str,
    message_prefix: &str,
    resource: &str,
) -> ValidationRule {
    let request = format!("requests.{resource}");
    let limit = format!("limits.{resource}");
    let message = format!("{message_prefix}must not exceed {limit}");

    let is_unset = !has("requests") | !has("limits") | !has(&request) | !has(&limit);

    let cel_quantity = |path: &str| format!("quantity(string({}))", cel_path(path));
    let cel = format!(
        "{}.compareTo({}) <= 0",
        cel_quantity(&request),
        cel_quantity(&limit)
    );
    let is_within_limit = RuleCondition::new(cel, move |value| {
        let amount = |path| {
            Some(
                Quantity::deserialize(value_at(value, path))
                    .ok()?
                    .as_millionths(),
            )
        };
        amount(&request) <= amount(&limit)
    });

    ValidationRule::new(field, is_unset | is_within_limit, message)
}

/// Amounts of the resources that a sidecar uses.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct ResourceAmounts {
    /// CPU, as a Kubernetes quantity such as 10m or 0.5.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cpu: Option<Quantity>,
    /// Memory, as a Kubernetes quantity such as 32Mi.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub memory: Option<Quantity>,
    /// Space on the node's disk, as a Kubernetes quantity such as 64Mi. The sidecar uses it only
    /// for its log. A pod that exceeds its limit is evicted.
    #[serde(rename = "ephemeral-storage", skip_serializing_if = "Option::is_none")]
    pub ephemeral_storage: Option<Quantity>,
}

/// A Kubernetes quantity in its original notation. An integer is converted to a string.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct Quantity(String);

impl Quantity {
    /// Matches digits with an optional fraction, and an optional suffix that is valid for container
    /// resources. Signs and exponents are not allowed.
    pub(crate) const PATTERN: &'static str = "^[0-9]{1,12}([.][0-9]{1,3})?(m|k|M|G|Ki|Mi|Gi)?$";

    /// Returns whether the quantity matches the schema's pattern. Deserialization does not check
    /// this.
    pub fn is_valid(&self) -> bool {
        is_match(Self::PATTERN, &self.0)
    }

    /// Returns the value in millionths of the base unit, so that quantities can be compared. The
    /// result is meaningful if [`Self::is_valid`] returns true, or if the API server has written
    /// the quantity. It saturates.
    pub fn as_millionths(&self) -> u128 {
        let suffix = self
            .0
            .trim_start_matches(|c: char| c.is_ascii_digit() || c == '.');
        let digits = &self.0[..self.0.len() - suffix.len()];
        let (whole, fraction) = digits.split_once('.').unwrap_or((digits, ""));
        let millionths: u128 = format!("{whole}{fraction:0<6}").parse().unwrap_or_default();

        let power = |suffixes: [&'static str; 6]| (1..).zip(suffixes).find(|(_, it)| *it == suffix);
        let (base, exponent): (u128, i32) = if suffix == "m" {
            (1_000, -1)
        } else if let Some((exponent, _)) = power(["k", "M", "G", "T", "P", "E"]) {
            (1_000, exponent)
        } else if let Some((exponent, _)) = power(["Ki", "Mi", "Gi", "Ti", "Pi", "Ei"]) {
            (1_024, exponent)
        } else {
            (
                10,
                suffix.trim_start_matches('e').parse().unwrap_or_default(),
            )
        };

        let factor = base.saturating_pow(exponent.unsigned_abs());
        if exponent < 0 {
            millionths / factor
        } else {
            millionths.saturating_mul(factor)
        }
    }

    /// Creates the quantity for a number of millionths, rounded down to thousandths.
    pub fn from_millionths(millionths: u128) -> Self {
        const ONE: u128 = 1_000_000;
        let units = [("Gi", ONE << 30), ("Mi", ONE << 20), ("", ONE)];
        let fits = |(_, size): &(_, u128)| millionths.is_multiple_of(*size);
        let (suffix, size) = match millionths {
            0 => ("", ONE),
            _ => units.into_iter().find(fits).unwrap_or(("m", ONE / 1_000)),
        };
        Self(format!("{}{suffix}", millionths / size))
    }
}

impl<'de> Deserialize<'de> for Quantity {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct QuantityVisitor;

        impl de::Visitor<'_> for QuantityVisitor {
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

        deserializer.deserialize_any(QuantityVisitor)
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
        // Set `nullable` explicitly, because the derive would otherwise make the field nullable. In
        // a policy, `null` means that the field is absent.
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
