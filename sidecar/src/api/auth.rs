//! The policy or the lease that a call names, if the caller may use it: policies with `sidecar.auth: Token` require the
//! pod's bearer token.

use std::rc::Rc;

use super::{Api, error::ApiError};
use crate::engine::{EngineError, LeaseId, Policy};

impl Api {
    /// The policy of this name.
    pub(super) fn policy(
        &self,
        name: &str,
        authorization: Option<&[u8]>,
    ) -> Result<Rc<Policy>, ApiError> {
        let policy = self.engine.policy(name)?;
        if policy.requires_token() {
            self.check_token(authorization)?;
        }
        Ok(policy)
    }

    /// The lease with this id. An id that leads to no lease has nothing to protect.
    pub(super) fn lease(
        &self,
        id: &str,
        authorization: Option<&[u8]>,
    ) -> Result<LeaseId, ApiError> {
        let id = LeaseId::parse(id).ok_or(EngineError::UnknownLease)?;
        if self.engine.lease_requires_token(&id) {
            self.check_token(authorization)?;
        }
        self.engine.named(&id);
        Ok(id)
    }

    fn check_token(&self, authorization: Option<&[u8]>) -> Result<(), ApiError> {
        let token = self.token.as_ref().ok_or(ApiError::NoToken)?;
        let text = authorization.map(|bytes| str::from_utf8(bytes).unwrap_or_default());
        Err(ApiError::Unauthorized(
            match text.map(|text| text.split_once(' ')) {
                None => "the request has no Authorization: Bearer",
                Some(Some((scheme, presented))) if scheme.eq_ignore_ascii_case("bearer") => {
                    if token.matches(presented.trim_start_matches(' ')) {
                        return Ok(());
                    }
                    "the bearer token does not match"
                }
                Some(_) => "the Authorization is not a bearer token",
            },
        ))
    }
}
