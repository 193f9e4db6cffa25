//! The conditions from which validation rules are built. Each condition has a CEL expression, and
//! an equivalent Rust function that evaluates it on JSON.
//!
//! A path such as `backend.redlock` is relative to the object that the rule belongs to, which is
//! `self` in CEL.

use std::ops::{BitOr, Not};

use serde_json::Value;

use crate::{ApiDuration, pattern::is_match};

/// A condition on an object whose defaults have been applied. Combine conditions with `a | b` and
/// `!a`.
pub(crate) struct RuleCondition {
    pub(super) cel: String,
    pub(super) evaluate: Box<dyn Fn(&Value) -> bool>,
}

impl RuleCondition {
    pub(crate) fn new(cel: impl Into<String>, evaluate: impl Fn(&Value) -> bool + 'static) -> Self {
        Self {
            cel: cel.into(),
            evaluate: Box::new(evaluate),
        }
    }
}

impl BitOr for RuleCondition {
    type Output = Self;

    fn bitor(self, other: Self) -> Self {
        let cel = format!("{} || {}", self.cel, other.cel);
        Self::new(cel, move |value| {
            (self.evaluate)(value) || (other.evaluate)(value)
        })
    }
}

impl Not for RuleCondition {
    type Output = Self;

    fn not(self) -> Self {
        // An expression with a binary operator contains a space, and needs parentheses.
        let cel = if self.cel.contains(' ') {
            format!("!({})", self.cel)
        } else {
            format!("!{}", self.cel)
        };

        Self::new(cel, move |value| !(self.evaluate)(value))
    }
}

/// Returns the value at a dotted path, or `null` if there is none.
pub(crate) fn value_at<'a>(value: &'a Value, path: &str) -> &'a Value {
    path.split_terminator('.')
        .fold(value, |value, name| &value[name])
}

/// Returns the duration at `path` in milliseconds, or `None` if it is absent or invalid.
pub(crate) fn millis_at(value: &Value, path: &str) -> Option<u64> {
    let duration = value_at(value, path).as_str()?.parse().ok();
    duration.map(ApiDuration::as_millis)
}

/// Converts a path to a CEL expression. Hyphens are escaped, because CEL does not allow them in
/// identifiers.
pub(crate) fn cel_path(path: &str) -> String {
    format!("self.{}", path.replace('-', "__dash__"))
}

/// Returns the condition that the field at `path` is set.
pub(crate) fn has(path: impl Into<String>) -> RuleCondition {
    let path = path.into();
    RuleCondition::new(format!("has({})", cel_path(&path)), move |value| {
        !value_at(value, &path).is_null()
    })
}

pub(crate) fn equals(path: &'static str, text: &'static str) -> RuleCondition {
    RuleCondition::new(format!("self.{path} == '{text}'"), move |value| {
        value_at(value, path) == text
    })
}

pub(crate) fn not_equals(path: &'static str, text: &'static str) -> RuleCondition {
    RuleCondition::new(format!("self.{path} != '{text}'"), move |value| {
        value_at(value, path) != text
    })
}

pub(crate) fn not_longer_than(path: &'static str, other: &'static str) -> RuleCondition {
    let cel = format!("duration(self.{path}) <= duration(self.{other})");
    RuleCondition::new(cel, move |value| {
        millis_at(value, path) <= millis_at(value, other)
    })
}

pub(crate) fn not_shorter_than(path: &'static str, other: &'static str) -> RuleCondition {
    let cel = format!("duration(self.{path}) >= duration(self.{other})");
    RuleCondition::new(cel, not_longer_than(other, path).evaluate)
}

/// A test on a single string, named after the CEL function that implements it.
pub(crate) enum StringTest {
    Matches(String),
    StartsWith(&'static str),
    Contains(&'static str),
    Not(Box<Self>),
}

impl Not for StringTest {
    type Output = Self;

    fn not(self) -> Self {
        Self::Not(Box::new(self))
    }
}

impl StringTest {
    /// Returns the CEL expression that applies this test to the expression `subject`.
    pub(crate) fn to_cel(&self, subject: &str) -> String {
        let (method, argument) = match self {
            Self::Matches(pattern) => ("matches", pattern.as_str()),
            Self::StartsWith(prefix) => ("startsWith", *prefix),
            Self::Contains(part) => ("contains", *part),
            Self::Not(test) => return format!("!{}", test.to_cel(subject)),
        };

        let literal = argument.replace('\\', "\\\\").replace('\'', "\\'");
        format!("{subject}.{method}('{literal}')")
    }

    fn passes(&self, text: &str) -> bool {
        match self {
            Self::Matches(pattern) => is_match(pattern, text),
            Self::StartsWith(prefix) => text.starts_with(prefix),
            Self::Contains(part) => text.contains(part),
            Self::Not(test) => !test.passes(text),
        }
    }
}

/// Selects the strings in a field of an object, by the field's name.
#[derive(Clone, Copy)]
pub(crate) enum StringField {
    /// A required string.
    Required(&'static str),
    /// A string that may be absent.
    Optional(&'static str),
    /// Every string in a list.
    List(&'static str),
    /// Every string in a list that may be absent.
    OptionalList(&'static str),
    /// One string field of every object in a list. Holds the name of the list, then the name of
    /// that field.
    InList(&'static str, &'static str),
}

impl StringField {
    /// Returns the condition that every selected string passes `test`.
    pub(crate) fn all(self, test: StringTest) -> RuleCondition {
        RuleCondition::new(self.to_cel(&test), move |value| {
            self.failing_positions(&test, value).is_empty()
        })
    }

    pub(super) fn name(self) -> &'static str {
        let (Self::Required(field)
        | Self::Optional(field)
        | Self::List(field)
        | Self::OptionalList(field)
        | Self::InList(field, _)) = self;
        field
    }

    pub(super) fn to_cel(self, test: &StringTest) -> String {
        let field = cel_path(self.name());
        match self {
            Self::Required(_) => test.to_cel(&field),
            Self::Optional(_) => format!("!has({field}) || {}", test.to_cel(&field)),
            Self::List(_) => format!("{field}.all(x, {})", test.to_cel("x")),
            Self::OptionalList(name) => {
                format!("!has({field}) || {}", Self::List(name).to_cel(test))
            }
            Self::InList(_, name) => {
                format!("{field}.all(x, {})", test.to_cel(&format!("x.{name}")))
            }
        }
    }

    /// Returns the positions of the strings that fail `test`, relative to the field.
    pub(super) fn failing_positions(self, test: &StringTest, value: &Value) -> Vec<String> {
        let field = &value[self.name()];
        // Treat a single string as a list with one entry.
        let entries = field
            .as_array()
            .map_or(std::slice::from_ref(field), Vec::as_slice);

        entries
            .iter()
            .enumerate()
            .filter_map(|(index, entry)| {
                let (position, text) = match self {
                    Self::Required(_) | Self::Optional(_) => (String::new(), entry),
                    Self::List(_) | Self::OptionalList(_) => (format!("[{index}]"), entry),
                    Self::InList(_, name) => (format!("[{index}].{name}"), &entry[name]),
                };
                (!test.passes(text.as_str()?)).then_some(position)
            })
            .collect()
    }
}
