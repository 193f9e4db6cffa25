//! The conditions that rules are made of. Each one has its CEL text, and evaluates itself on JSON.
//!
//! A path such as `backend.redlock` is relative to the object that the rule belongs to, which is `self` in CEL.

use std::ops::{BitOr, Not};

use serde_json::Value;

use crate::{ApiDuration, pattern::is_match};

/// A condition on an object whose defaults are filled in. `a | b` and `!a` combine conditions.
pub(crate) struct Condition {
    pub(super) cel: String,
    pub(super) holds: Box<dyn Fn(&Value) -> bool>,
}

impl Condition {
    pub(crate) fn new(cel: impl Into<String>, holds: impl Fn(&Value) -> bool + 'static) -> Self {
        let (cel, holds) = (cel.into(), Box::new(holds));
        Self { cel, holds }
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
        let cel = if self.cel.contains(' ') {
            format!("!({})", self.cel)
        } else {
            format!("!{}", self.cel)
        };
        Self::new(cel, move |value| !(self.holds)(value))
    }
}

/// The value at a path; `null` if it is absent.
pub(crate) fn get<'a>(value: &'a Value, path: &str) -> &'a Value {
    path.split_terminator('.')
        .fold(value, |value, name| &value[name])
}

/// The duration at a path, in milliseconds.
pub(crate) fn millis(value: &Value, path: &str) -> Option<u64> {
    let duration = get(value, path).as_str()?.parse().ok();
    duration.map(ApiDuration::as_millis)
}

/// A path in CEL, which does not allow a hyphen in a name.
pub(crate) fn member(path: &str) -> String {
    format!("self.{}", path.replace('-', "__dash__"))
}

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

/// A test of one text.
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
    pub(crate) fn cel(&self, subject: &str) -> String {
        let (method, argument) = match self {
            Self::Matches(pattern) => ("matches", pattern.as_str()),
            Self::StartsWith(start) => ("startsWith", *start),
            Self::Contains(part) => ("contains", *part),
            Self::Not(test) => return format!("!{}", test.cel(subject)),
        };
        let literal = argument.replace('\\', "\\\\").replace('\'', "\\'");
        format!("{subject}.{method}('{literal}')")
    }

    fn passes(&self, text: &str) -> bool {
        match self {
            Self::Matches(pattern) => is_match(pattern, text),
            Self::StartsWith(start) => text.starts_with(start),
            Self::Contains(part) => text.contains(part),
            Self::Not(test) => !test.passes(text),
        }
    }
}

/// The position of texts.
#[derive(Clone, Copy)]
pub(crate) enum At {
    /// A required string.
    One(&'static str),
    /// A string that may be absent.
    Optional(&'static str),
    /// Each string of a list.
    Each(&'static str),
    /// One string of each object in a list.
    EachIn(&'static str, &'static str),
}

impl At {
    /// Every text at this position passes the test.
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

    /// The positions of the texts that fail the test, relative to the field.
    pub(super) fn failing(self, test: &Test, value: &Value) -> Vec<String> {
        let field = &value[self.field()];
        let entries = field
            .as_array()
            .map_or(std::slice::from_ref(field), Vec::as_slice);
        let failing = entries.iter().enumerate().filter_map(|(index, entry)| {
            let (position, text) = match self {
                Self::One(_) | Self::Optional(_) => (String::new(), entry),
                Self::Each(_) => (format!("[{index}]"), entry),
                Self::EachIn(_, name) => (format!("[{index}].{name}"), &entry[name]),
            };
            (!test.passes(text.as_str()?)).then_some(position)
        });
        failing.collect()
    }
}
