//! A request of the API, whole.

use super::{
    error::ApiError,
    json::{self, BodyError},
};
use crate::{
    frontend::{Credentials, Failure, RequestKey},
    transport::Socket,
};

/// A request, whole.
#[derive(Clone, Copy, Debug)]
pub(super) struct Request<'a> {
    pub(super) head: &'a super::request::Request<'a>,
    pub(super) body: &'a [u8],
    /// The connection that it arrived on.
    pub(super) socket: &'a Socket,
}

impl<'a> Request<'a> {
    pub(super) const fn credentials(&self) -> Credentials<'a> {
        Credentials(self.head.headers.authorization)
    }

    /// The `Idempotency-Key`, if it has one.
    pub(super) fn key(&self) -> Result<Option<RequestKey<'a>>, Failure> {
        let head = self.head;
        let Some(key) = head.headers.idempotency_key else {
            return Ok(None);
        };
        let query = head.query;
        let request = [head.method, "\n", head.path, "\n", query, "\n"].map(str::as_bytes);
        RequestKey::try_new(key, &request, self.body).map(Some)
    }

    /// Checks that the body is declared as JSON.
    pub(super) fn check_json(&self) -> Result<(), ApiError> {
        if self.body.is_empty() {
            return Ok(());
        }
        let content_type = self.head.headers.content_type.unwrap_or_default();
        let mut parts = content_type
            .split(|byte| *byte == b';')
            .map(<[u8]>::trim_ascii);
        let is_json = parts
            .next()
            .is_some_and(|kind| kind.eq_ignore_ascii_case(b"application/json"));
        let is_utf8 = |parameter: &[u8]| {
            let charset = parameter.to_ascii_lowercase();
            !charset.starts_with(b"charset=")
                || matches!(&charset[..], b"charset=utf-8" | b"charset=\"utf-8\"")
        };
        if is_json && parts.all(is_utf8) {
            Ok(())
        } else {
            Err(ApiError::MediaType)
        }
    }

    /// Checks that there is no body, or an object without fields, which many clients send with every request.
    pub(super) fn check_empty(&self) -> Result<(), ApiError> {
        if self.body.is_empty() {
            return Ok(());
        }
        self.check_json()?;
        match json::fields(self.body, &[]) {
            Ok(_) => Ok(()),
            Err(BodyError::Unknown { .. }) => Err(ApiError::UnexpectedBody),
            Err(error) => Err(error.into()),
        }
    }

    /// Checks that there is no query.
    pub(super) fn check_no_query(&self) -> Result<(), ApiError> {
        match self.head.query {
            "" => Ok(()),
            _ => Err(ApiError::Parameter("this call has no query parameters")),
        }
    }
}
