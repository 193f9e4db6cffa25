//! The rules between fields: CEL for the API server, and the same verdict for readers without one.
//!
//! A rule is written once, from [conditions](condition) that know their CEL text. An interpreter of CEL is not used, because it
//! would make the sidecar too large (`docs/development/decisions/12-no-cel-interpreter.md`). One table of cases tests that both
//! forms agree.

pub(crate) mod condition;
pub(crate) mod registry;

use std::ops::RangeInclusive;

use kube::core::{Reason, Rule as CelRule};
use serde_json::Value;

use crate::ApiDuration;
use condition::{At, Condition, Test, has, millis};

/// Finds the positions that break a rule.
type Faults = dyn Fn(&Value) -> Vec<String>;

/// One rule of an object.
pub(crate) struct Rule {
    /// The field at fault, relative to the object: `retry.max`. Empty for the whole object.
    field: &'static str,
    cel: String,
    message: String,
    reason: Reason,
    /// The positions at fault, relative to `field`: empty for the field itself, `[2].url` for an entry of a list.
    faults: Box<Faults>,
}

impl Rule {
    pub(crate) fn new(
        field: &'static str,
        condition: Condition,
        message: impl Into<String>,
    ) -> Self {
        let Condition { cel, holds } = condition;
        let faults = move |value: &Value| Vec::from_iter((!holds(value)).then(String::new));
        Self::with_faults(field, cel, message, faults)
    }

    /// A rule that reports which entries of a list are at fault. The API server reports only the list, because a rule
    /// of the definition cannot name an index.
    pub(crate) fn with_faults(
        field: &'static str,
        cel: impl Into<String>,
        message: impl Into<String>,
        faults: impl Fn(&Value) -> Vec<String> + 'static,
    ) -> Self {
        Self {
            field,
            cel: cel.into(),
            message: message.into(),
            reason: Reason::FieldValueInvalid,
            faults: Box::new(faults),
        }
    }

    /// Every text at a position passes a test.
    pub(crate) fn texts(at: At, test: Test, message: &str) -> Self {
        Self::with_faults(at.field(), at.cel(&test), message, move |value| {
            at.failing(&test, value)
        })
    }

    /// A duration is in a range of milliseconds, if it is present.
    pub(crate) fn within(field: &'static str, range: RangeInclusive<u64>) -> Self {
        let [least, most] = [*range.start(), *range.end()].map(ApiDuration::from_millis);
        let cel = format!(
            "(duration(self.{field}) >= duration('{least}') && duration(self.{field}) <= duration('{most}'))"
        );
        let is_within =
            move |value: &Value| millis(value, field).is_some_and(|time| range.contains(&time));
        let condition = !has(field) | Condition::new(cel, is_within);
        Self::new(
            field,
            condition,
            format!("must be between {least} and {most}"),
        )
    }

    /// Exactly one of these fields is present.
    pub(crate) fn one_of<const N: usize>(fields: [&'static str; N]) -> Self {
        let counts = fields.map(|field| format!("(has(self.{field}) ? 1 : 0)"));
        let count = move |value: &Value| {
            fields
                .iter()
                .filter(|field| !value[field].is_null())
                .count()
        };
        let condition =
            Condition::new(counts.join(" + ") + " == 1", move |value| count(value) == 1);
        Self::new(
            "",
            condition,
            format!("must have exactly one of {}", fields.join(", ")),
        )
    }

    /// Marks the value as valid on its own, but forbidden in combination with others.
    pub(crate) fn forbidden(mut self) -> Self {
        self.reason = Reason::FieldValueForbidden;
        self
    }

    /// The entry of `x-kubernetes-validations`.
    pub(crate) fn into_cel(self) -> CelRule {
        let rule = CelRule::new(self.cel)
            .message(self.message.as_str())
            .reason(self.reason);
        match self.field {
            "" => rule,
            field => rule.field_path(format!(".{field}")),
        }
    }
}
