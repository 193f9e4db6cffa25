//! The policy or the lease that a call names, if the caller may use it: policies with `sidecar.auth: Token` require the
//! pod's bearer token.

use std::rc::Rc;

use super::{Failure, Frontend};
use crate::engine::{EngineError, LeaseId, Policy};

/// The value of a call's `authorization`, if it has one: a header or metadata, depending on the protocol. Never shown.
#[derive(Clone, Copy)]
pub(crate) struct Credentials<'a>(pub(crate) Option<&'a [u8]>);

impl Frontend {
    /// The policy of this name.
    ///
    /// # Errors
    /// Those of [`crate::engine::Engine::policy`], [`Failure::Unauthorized`], and [`Failure::NoToken`] if there is no token
    /// to compare with.
    pub(crate) fn policy(
        &self,
        name: &str,
        credentials: Credentials<'_>,
    ) -> Result<Rc<Policy>, Failure> {
        let policy = self.engine.policy(name)?;
        if policy.requires_token() {
            self.check_token(credentials)?;
        }
        Ok(policy)
    }

    /// The lease with this id. An id that leads to no lease has nothing to protect.
    ///
    /// # Errors
    /// [`EngineError::UnknownLease`] for a text that is no id, [`Failure::Unauthorized`], and [`Failure::NoToken`].
    pub(crate) fn lease(&self, id: &str, credentials: Credentials<'_>) -> Result<LeaseId, Failure> {
        let id = LeaseId::parse(id).ok_or(EngineError::UnknownLease)?;
        if self.engine.lease_requires_token(&id) {
            self.check_token(credentials)?;
        }
        self.engine.named(&id);
        Ok(id)
    }

    fn check_token(&self, Credentials(presented): Credentials<'_>) -> Result<(), Failure> {
        let token = self.token.as_ref().ok_or(Failure::NoToken)?;
        let Some(presented) = presented else {
            let problem = "the request has no Authorization: Bearer";
            return Err(Failure::Unauthorized(problem));
        };
        let presented = std::str::from_utf8(presented).unwrap_or_default();
        match presented.split_once(' ') {
            Some((scheme, presented)) if scheme.eq_ignore_ascii_case("bearer") => {
                if token.matches(presented.trim_start_matches(' ')) {
                    Ok(())
                } else {
                    Err(Failure::Unauthorized("the bearer token does not match"))
                }
            }
            _ => Err(Failure::Unauthorized(
                "the Authorization is not a bearer token",
            )),
        }
    }
}
