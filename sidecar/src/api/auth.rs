//! Authorizes access to the policy or lease that a request addresses. Policies with
//! `sidecar.auth: Token` require the pod's bearer token.

use std::rc::Rc;

use super::{ApiState, error::ApiError, route::ApiVerb};
use crate::engine::{EngineError, LeaseId, Policy};

impl ApiState {
    /// Looks up a policy by name, and checks the bearer token if the policy requires it.
    pub(super) fn authorize_policy(
        &self,
        verb: ApiVerb,
        name: &str,
        authorization: Option<&[u8]>,
    ) -> Result<Rc<Policy>, ApiError> {
        let policy = match (&self.dev_policies, verb) {
            (Some(policies), _) => policies.find(&self.engine, name)?,
            (None, ApiVerb::Inspect | ApiVerb::Overview | ApiVerb::Break | ApiVerb::Status) => {
                self.engine.find_policy_of_leases(name)?
            }
            (None, ApiVerb::Acquire | ApiVerb::AcquireMultiple | ApiVerb::Once) => {
                self.engine.find_policy_to_acquire(name)?
            }
            (None, _) => self.engine.find_policy(name)?,
        };
        if policy.requires_token() {
            self.check_token(authorization)?;
        }
        Ok(policy)
    }

    /// Parses a lease id, and checks the bearer token if the lease's policy requires it. An unknown
    /// id needs no token, because there is nothing to protect.
    pub(super) fn authorize_lease(
        &self,
        id: &str,
        authorization: Option<&[u8]>,
    ) -> Result<LeaseId, ApiError> {
        let id = LeaseId::parse(id).ok_or(EngineError::UnknownLease)?;
        if self.engine.lease_requires_token(&id) {
            self.check_token(authorization)?;
        }

        // A caller that knows the id must have read the grant.
        self.engine.record_acknowledgement(&id);
        Ok(id)
    }

    pub(super) fn check_token(&self, authorization: Option<&[u8]>) -> Result<(), ApiError> {
        let token = self.token.as_ref().ok_or(ApiError::TokenNotConfigured)?;
        let header = authorization.map(|bytes| str::from_utf8(bytes).unwrap_or_default());

        let problem = match header.map(|header| header.split_once(' ')) {
            None => "the Authorization header is missing; send a bearer token",
            Some(Some((scheme, presented))) if scheme.eq_ignore_ascii_case("bearer") => {
                if token.matches(presented.trim_start_matches(' ')) {
                    return Ok(());
                }
                "the bearer token does not match"
            }
            Some(_) => "the Authorization header does not contain a bearer token",
        };
        Err(ApiError::Unauthorized(problem))
    }
}
