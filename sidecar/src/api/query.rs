//! Strict parsing of query strings. Only a few verbs have parameters.

use pawl_lock::name::percent;
use serde::de::DeserializeOwned;

use super::body::excerpt;

/// Why a query string is invalid.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("invalid query string: {}", excerpt(.0))]
pub struct QueryError(String);

/// Parses a query string into one of the types in [`fields`](super::fields).
///
/// # Errors
/// Fails for a parameter that is unknown, repeated or invalid.
pub fn parse<T: DeserializeOwned>(text: &str) -> Result<T, QueryError> {
    // The parser of forms would silently repair invalid escapes.
    percent::decode(text).map_err(|error| QueryError(error.to_string()))?;

    let parameters = serde_urlencoded::Deserializer::new(form_urlencoded::parse(text.as_bytes()));
    serde_path_to_error::deserialize(parameters).map_err(|error| QueryError(error.to_string()))
}
