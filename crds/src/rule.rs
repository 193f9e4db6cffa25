//! Validation rules that go beyond the schema's bounds. Each rule exists as CEL (Common Expression
//! Language) for the API server, and as Rust for code that validates a policy without an API
//! server.
//!
//! A rule is written once, from [conditions](condition) that provide both forms. There is no CEL
//! interpreter, because it would make the sidecar too large
//! (`docs/development/decisions.md`). A table of test cases checks that the
//! two forms agree.

pub(crate) mod condition;
mod cross_section;
pub(crate) mod registry;

use std::ops::RangeInclusive;

use kube::core::{Reason, Rule as CelRule};
use serde_json::Value;

use crate::ApiDuration;
use condition::{RuleCondition, StringField, StringTest, has, millis_at};

/// Returns the positions in an object that violate a rule, relative to the rule's field: an empty
/// string for the field itself, or a suffix such as `[2].url` for a list entry.
type ViolationFinder = dyn Fn(&Value) -> Vec<String>;

/// A validation rule for one object in the spec.
pub(crate) struct ValidationRule {
    /// The field that violations are reported on, relative to the object, such as `retry.max`.
    /// Empty for the object as a whole.
    field: &'static str,
    cel: String,
    message: String,
    reason: Reason,
    find_violations: Box<ViolationFinder>,
}

impl ValidationRule {
    /// Creates a rule that reports `message` on `field` unless `condition` holds.
    pub(crate) fn new(
        field: &'static str,
        condition: RuleCondition,
        message: impl Into<String>,
    ) -> Self {
        let RuleCondition { cel, evaluate } = condition;
        // The only possible violation is on the field itself, whose position is the empty string.
        let find_violations =
            move |value: &Value| Vec::from_iter((!evaluate(value)).then(String::new));
        Self::with_finder(field, cel, message, find_violations)
    }

    /// Creates a rule whose Rust form can report individual list entries. The API server reports
    /// only the list, because the field path of a CEL rule cannot contain an index.
    pub(crate) fn with_finder(
        field: &'static str,
        cel: impl Into<String>,
        message: impl Into<String>,
        find_violations: impl Fn(&Value) -> Vec<String> + 'static,
    ) -> Self {
        Self {
            field,
            cel: cel.into(),
            message: message.into(),
            reason: Reason::FieldValueInvalid,
            find_violations: Box::new(find_violations),
        }
    }

    /// Creates a rule that every string in `field` passes `test`.
    pub(crate) fn all_strings(field: StringField, test: StringTest, message: &str) -> Self {
        Self::with_finder(field.name(), field.to_cel(&test), message, move |value| {
            field.failing_positions(&test, value)
        })
    }

    /// Creates a rule that the duration in `field`, if present, is within a range of milliseconds.
    pub(crate) fn duration_within(field: &'static str, range: RangeInclusive<u64>) -> Self {
        let min = ApiDuration::from_millis(*range.start());
        let max = ApiDuration::from_millis(*range.end());

        let cel = format!(
            "(duration(self.{field}) >= duration('{min}') && duration(self.{field}) <= duration('{max}'))"
        );
        let is_within =
            move |value: &Value| millis_at(value, field).is_some_and(|time| range.contains(&time));
        let condition = !has(field) | RuleCondition::new(cel, is_within);

        Self::new(field, condition, format!("must be between {min} and {max}"))
    }

    /// Creates a rule that exactly one of `fields` is present.
    pub(crate) fn exactly_one_of<const N: usize>(fields: [&'static str; N]) -> Self {
        let cel_terms = fields.map(|field| format!("(has(self.{field}) ? 1 : 0)"));
        let count = move |value: &Value| {
            fields
                .iter()
                .filter(|field| !value[field].is_null())
                .count()
        };
        let condition = RuleCondition::new(cel_terms.join(" + ") + " == 1", move |value| {
            count(value) == 1
        });

        Self::new(
            "",
            condition,
            format!("must have exactly one of {}", fields.join(", ")),
        )
    }

    /// Reports violations as forbidden rather than invalid: the value may be well-formed, but is
    /// not allowed here.
    pub(crate) fn forbidden(mut self) -> Self {
        self.reason = Reason::FieldValueForbidden;
        self
    }

    /// Converts the rule to an entry of `x-kubernetes-validations`.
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
