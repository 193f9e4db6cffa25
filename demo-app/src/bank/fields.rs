//! Parses and validates the fields of a request body.
//!
//! The body is parsed as a JSON object regardless of its media type, because `curl -d` declares it
//! as a form. An empty body is equivalent to `{}`, and a `null` field to an absent one. Each error
//! names the field and its valid values.

use std::fmt;

use serde::de::{Deserializer, Error, MapAccess, Visitor};
use serde_json::{Map, Value};

use super::limits::MAX_AMOUNT;
use super::operation::{StatusTransition, TRANSITIONS};
use super::problem::BankError;
use crate::store::DEFAULT_USER_ID;

/// The top-level fields of a JSON request body.
#[derive(Debug, Default)]
pub(super) struct RequestFields(Map<String, Value>);

impl RequestFields {
    pub(super) fn parse(body: &[u8]) -> Result<Self, BankError> {
        if body.trim_ascii().is_empty() {
            return Ok(Self::default());
        }

        let mut json = serde_json::Deserializer::from_slice(body);
        let fields = json.deserialize_map(Self::default());
        let fields = fields.and_then(|fields| json.end().map(|()| fields));

        fields.map_err(|error| match error.classify() {
            serde_json::error::Category::Data => BankError::Invalid(error.to_string()),
            _ => BankError::Malformed(format!("the body is not JSON: {error}")),
        })
    }

    /// Fails if the body has a field that is not listed in `known`.
    pub(super) fn reject_unknown(&self, known: &[&str]) -> Result<(), BankError> {
        match self.0.keys().find(|name| !known.contains(&name.as_str())) {
            Some(name) => Err(BankError::Invalid(format!(
                "`{name:.40}` is not a field of this request; write {}",
                known.join(", ")
            ))),
            None => Ok(()),
        }
    }

    /// Returns `userId`, or the default account if the field is absent.
    pub(super) fn user_id(&self) -> Result<String, BankError> {
        Ok(self
            .name("userId")?
            .unwrap_or_else(|| DEFAULT_USER_ID.to_owned()))
    }

    /// Returns a field that identifies an account or an order. It may be a string or a non-negative
    /// integer.
    pub(super) fn name(&self, field: &str) -> Result<Option<String>, BankError> {
        let parse_name = |value: &Value| match value.as_u64() {
            Some(number) => Ok(number.to_string()),
            None => check_name(field, value.as_str().unwrap_or_default()),
        };
        self.get(field).map(parse_name).transpose()
    }

    /// Returns a field that holds an amount of money, which must be an integer from `min` to
    /// [`MAX_AMOUNT`].
    pub(super) fn units(&self, field: &str, min: i64) -> Result<Option<i64>, BankError> {
        let parse_units = |value: &Value| value.as_i64().filter(|n| (min..=MAX_AMOUNT).contains(n));
        let expected = format!("a whole number of units from {min} to {MAX_AMOUNT}");
        self.parse_field(field, parse_units, &expected)
    }

    pub(super) fn status(&self) -> Result<Option<StatusTransition>, BankError> {
        let parse_status = |value: &Value| TRANSITIONS.into_iter().find(|(name, _)| value == name);
        let expected = format!("one of {}", TRANSITIONS.map(|(name, _)| name).join(", "));
        self.parse_field("status", parse_status, &expected)
    }

    /// Parses an optional field. `expected` describes the valid values, for the error message.
    fn parse_field<T>(
        &self,
        field: &str,
        parse: impl Fn(&Value) -> Option<T>,
        expected: &str,
    ) -> Result<Option<T>, BankError> {
        let invalid = || BankError::Invalid(format!("{field}: write {expected}"));
        let parsed = self.get(field).map(|v| parse(v).ok_or_else(invalid));
        parsed.transpose()
    }

    fn get(&self, field: &str) -> Option<&Value> {
        self.0.get(field).filter(|value| !value.is_null())
    }
}

/// Unlike serde's own map visitor, this one rejects duplicate fields.
impl<'de> Visitor<'de> for RequestFields {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON object")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<Self, A::Error> {
        while let Some((name, value)) = map.next_entry::<String, _>()? {
            if self.0.insert(name.clone(), value).is_some() {
                return Err(A::Error::custom(format!("{name:.40}: write it once")));
            }
        }
        Ok(self)
    }
}

/// Checks that the name of an account or an order is safe to use in paths and lock keys. `label`
/// identifies the name in the error message.
pub(super) fn check_name(label: &str, name: &str) -> Result<String, BankError> {
    let is_allowed = |b: u8| b.is_ascii_alphanumeric() || b"._-".contains(&b);
    if (1..=64).contains(&name.len()) && name.bytes().all(is_allowed) && name != "." && name != ".."
    {
        return Ok(name.to_owned());
    }

    let message = format!("{label}: write 1 to 64 of A-Z a-z 0-9 . _ -");
    Err(BankError::Invalid(message))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses a body and validates all its fields. Returns the user id and the amount.
    fn read(body: &str) -> Result<(String, Option<i64>), BankError> {
        let fields = RequestFields::parse(body.as_bytes())?;
        fields.reject_unknown(&["userId", "amount", "status"])?;
        fields.status()?;
        Ok((fields.user_id()?, fields.units("amount", 1)?))
    }

    #[test]
    fn names_may_be_strings_or_numbers_and_fields_are_optional() {
        for (body, user, amount) in [
            ("", "1", None),
            (" \n", "1", None),
            (r#"{"userId":null}"#, "1", None),
            (r#"{"userId":7,"amount":1}"#, "7", Some(1)),
            (r#"{"userId":"a.b_c-9","status":"paid"}"#, "a.b_c-9", None),
            (r#"{"amount":1000000000000}"#, "1", Some(MAX_AMOUNT)),
        ] {
            assert_eq!(read(body).unwrap(), (user.to_owned(), amount), "{body}");
        }
    }

    #[test]
    fn names_are_safe_in_paths_and_keys() {
        assert!(check_name("userId", &"x".repeat(64)).is_ok());
        for invalid in ["", ".", "..", "a/b", "a b", "é", "a\0", &"x".repeat(65)] {
            assert!(check_name("userId", invalid).is_err(), "{invalid:?}");
        }
    }

    #[test]
    fn errors_name_the_field() {
        for (body, expected) in [
            (
                r#"{"ammount":1}"#,
                "`ammount` is not a field of this request; write userId, amount, status",
            ),
            (r#"{"amount":1,"amount":2}"#, "amount: write it once"),
            (r#"{"amount":"100"}"#, "amount: write a whole number"),
            (r#"{"amount":1.5}"#, "amount: write a whole number"),
            (r#"{"amount":0}"#, "units from 1 to"),
            (r#"{"amount":1000000000001}"#, "to 1000000000000"),
            (r#"{"userId":-1}"#, "userId: write"),
            (r#"{"userId":{"a":1}}"#, "userId: write"),
            (r#"{"status":"lost"}"#, "status: write one of pending, "),
            ("[1]", "a JSON object"),
            ("amount=100", "the body is not JSON"),
            ("{} {}", "the body is not JSON"),
        ] {
            let message = read(body).unwrap_err().to_string();
            assert!(message.contains(expected), "{body}: {message}");
        }
    }
}
