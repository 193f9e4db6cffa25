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
pub(crate) struct Condition {
    pub(super) cel: String,
    pub(super) holds: Box<dyn Fn(&Value) -> bool>,
}

impl Condition {
    pub(crate) fn new(cel: impl Into<String>, holds: impl Fn(&Value) -> bool + 'static) -> Self {
        Self {
            cel: cel.into(),
            holds: Box::new(holds),
        }
    }
}

impl BitOr for Condition {
    type Output = Self;

    fn bitor(self, other: Self) -> Self {
        let cel = format!("{} || {}", self.cel, other.cel);
        Self::new(cel, move |value| {
            (self.holds)(value) || (other.holds)(value)
        })
    }
}

impl Not for Condition {
    type Output = Self;

    fn not(self) -> Self {
        // An expression with a binary operator contains a space, and needs parentheses.
        let cel = if self.cel.contains(' ') {
            format!("!({})", self.cel)
        } else {
            format!("!{}", self.cel)
        };

        Self::new(cel, move |value| !(self.holds)(value))
    }
}

/// Returns the value at a dotted path, or `null` if there is none.
pub(crate) fn get<'a>(value: &'a Value, path: &str) -> &'a Value {
    path.split_terminator('.')
        .fold(value, |value, name| &value[name])
}

/// Returns the duration at `path` in milliseconds, or `None` if it is absent or invalid.
pub(crate) fn millis(value: &Value, path: &str) -> Option<u64> {
    let duration = get(value, path).as_str()?.parse().ok();
    duration.map(ApiDuration::as_millis)
}

/// Converts a path to a CEL expression. Hyphens are escaped, because CEL does not allow them in
/// identifiers.
pub(crate) fn member(path: &str) -> String {
    format!("self.{}", path.replace('-', "__dash__"))
}

/// Returns the condition that the field at `path` is set.
pub(crate) fn has(path: impl Into<String>) -> Condition {
    let path = path.into();
    Condition::new(format!("has({})", member(&path)), move |value| {
        !get(value, &path).is_null()
    })
}

pub(crate) fn is(path: &'static str, text: &'static str) -> Condition {
    Condition::new(format!("self.{path} == '{text}'"), move |value| {
        get(value, path) == text
    })
}

pub(crate) fn is_not(path: &'static str, text: &'static str) -> Condition {
    Condition::new(format!("self.{path} != '{text}'"), move |value| {
        get(value, path) != text
    })
}

pub(crate) fn not_longer(path: &'static str, other: &'static str) -> Condition {
    let cel = format!("duration(self.{path}) <= duration(self.{other})");
    Condition::new(cel, move |value| {
        millis(value, path) <= millis(value, other)
    })
}

pub(crate) fn not_shorter(path: &'static str, other: &'static str) -> Condition {
    let cel = format!("duration(self.{path}) >= duration(self.{other})");
    Condition::new(cel, not_longer(other, path).holds)
}

/// A test on a single string, named after the CEL function that implements it.
pub(crate) enum Test {
    Matches(String),
    StartsWith(&'static str),
    Contains(&'static str),
    Not(Box<Self>),
}

impl Not for Test {
    type Output = Self;

    fn not(self) -> Self {
        Self::Not(Box::new(self))
    }
}

impl Test {
    /// Returns the CEL expression that applies this test to the expression `subject`.
    pub(crate) fn cel(&self, subject: &str) -> String {
        let (method, argument) = match self {
            Self::Matches(pattern) => ("matches", pattern.as_str()),
            Self::StartsWith(prefix) => ("startsWith", *prefix),
            Self::Contains(part) => ("contains", *part),
            Self::Not(test) => return format!("!{}", test.cel(subject)),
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
pub(crate) enum At {
    /// A required string.
    One(&'static str),
    /// A string that may be absent.
    Optional(&'static str),
    /// Every string in a list.
    Each(&'static str),
    /// One string field of every object in a list. Holds the name of the list, then the name of
    /// that field.
    EachIn(&'static str, &'static str),
}

impl At {
    /// Returns the condition that every selected string passes `test`.
    pub(crate) fn all(self, test: Test) -> Condition {
        Condition::new(self.cel(&test), move |value| {
            self.failing(&test, value).is_empty()
        })
    }

    pub(super) fn field(self) -> &'static str {
        let (Self::One(field) | Self::Optional(field) | Self::Each(field) | Self::EachIn(field, _)) =
            self;
        field
    }

    pub(super) fn cel(self, test: &Test) -> String {
        let field = member(self.field());
        match self {
            Self::One(_) => test.cel(&field),
            Self::Optional(_) => format!("!has({field}) || {}", test.cel(&field)),
            Self::Each(_) => format!("{field}.all(x, {})", test.cel("x")),
            Self::EachIn(_, name) => format!("{field}.all(x, {})", test.cel(&format!("x.{name}"))),
        }
    }

    /// Returns the positions of the strings that fail `test`, relative to the field.
    pub(super) fn failing(self, test: &Test, value: &Value) -> Vec<String> {
        let field = &value[self.field()];
        // Treat a single string as a list with one entry.
        let entries = field
            .as_array()
            .map_or(std::slice::from_ref(field), Vec::as_slice);

        entries
            .iter()
            .enumerate()
            .filter_map(|(index, entry)| {
                let (position, text) = match self {
                    Self::One(_) | Self::Optional(_) => (String::new(), entry),
                    Self::Each(_) => (format!("[{index}]"), entry),
                    Self::EachIn(_, name) => (format!("[{index}].{name}"), &entry[name]),
                };
                (!test.passes(text.as_str()?)).then_some(position)
            })
            .collect()
    }
}
