//! Strict parsing of query strings. Only the two `DELETE` verbs and the lists have parameters.

use std::time::Duration;

use pawl_lock::Key;

use super::{
    body::parse_duration,
    route::{ApiVerb, decode_key},
};

/// The parsed query string of a request. It has the parameters of all verbs, but only those of the
/// request's verb can be set.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct RequestQuery {
    /// `done`: whether a release marks its `once` run as done.
    pub is_done: bool,
    /// `keep`: how long that run counts as done.
    pub keep: Option<Duration>,
    /// `gaveUp`: whether the owner releases because the lease's deadline was near.
    pub has_given_up: bool,
    /// `wait`: how long forgetting a mark may wait for the key.
    pub wait: Option<Duration>,
    /// `key`: the only key that a list covers, with its permits.
    pub key: Option<Key>,
}

/// Why a query string is invalid. The messages never repeat the input.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum QueryError {
    /// The request has a query string, but its verb accepts none.
    #[error("this call has no query parameters")]
    UnexpectedQuery,
    /// The verb does not accept one of the parameters.
    #[error("a query parameter is not known; known are {}", .0.parameters().join(", "))]
    UnknownParameter(ApiVerb),
    /// A parameter appears twice.
    #[error("the query parameter {0} is given twice")]
    DuplicateParameter(&'static str),
    /// A parameter has an invalid value. Holds its name and a phrase that follows it in the
    /// message.
    #[error("the query parameter {0} {1}")]
    InvalidValue(&'static str, String),
    /// A release has `keep`, but does not mark its run as done.
    #[error("the query parameter keep needs done=true")]
    KeepWithoutDone,
    /// A release reports a loss, but also marks its run as done.
    #[error("the query parameter gaveUp cannot be combined with done=true")]
    GaveUpWithDone,
}

impl RequestQuery {
    /// Parses the query string of a request for `verb`.
    ///
    /// # Errors
    /// Returns a [`QueryError`] for the first problem found.
    pub fn parse(text: &str, verb: ApiVerb) -> Result<Self, QueryError> {
        let mut query = Self::default();
        if text.is_empty() {
            return Ok(query);
        } else if verb.parameters().is_empty() {
            return Err(QueryError::UnexpectedQuery);
        }

        let mut seen = Vec::new();
        for parameter in text.split('&') {
            let (name, value) = parameter.split_once('=').unwrap_or((parameter, ""));
            let known = verb.parameters().iter().find(|known| **known == name);
            let name = *known.ok_or(QueryError::UnknownParameter(verb))?;

            if seen.contains(&name) {
                return Err(QueryError::DuplicateParameter(name));
            }
            seen.push(name);

            query
                .set_parameter(name, value)
                .map_err(|problem| QueryError::InvalidValue(name, problem))?;
        }

        if query.keep.is_some() && !query.is_done {
            return Err(QueryError::KeepWithoutDone);
        }
        if query.has_given_up && query.is_done {
            return Err(QueryError::GaveUpWithDone);
        }
        Ok(query)
    }

    /// Parses and stores one parameter. The error is the phrase for [`QueryError::InvalidValue`].
    fn set_parameter(&mut self, name: &str, value: &str) -> Result<(), String> {
        let boolean = || value.parse().map_err(|_| "is neither true nor false");
        match name {
            "done" => self.is_done = boolean()?,
            "gaveUp" => self.has_given_up = boolean()?,
            "keep" => self.keep = Some(parse_duration(&value.into())?),
            "wait" => self.wait = Some(parse_duration(&value.into())?),
            "key" => self.key = Some(decode_key(value).map_err(|_| "is not a valid key")?),
            _ => unreachable!("every parameter of every verb is handled above"),
        }

        Ok(())
    }
}
