//! The side that applications are served on, apart from the protocol that they speak.
//!
//! A listener, such as the HTTP API, turns bytes into calls of [`Frontend`] and their results into bytes. Everything that
//! all listeners have to do alike is here: they find the policy or the lease that a call names and check its token
//! ([`auth`]), do a repeated call once ([`idempotency`]), and give up a grant that does not reach its caller ([`delivery`]).
//!
//! # Must not depend on
//! HTTP, or any other protocol.

use std::{rc::Rc, time::Duration};

use crate::{
    engine::{Engine, EngineError, Keys, LeaseId, LeaseInfo, Options, Policy},
    token::Token,
    transport::Socket,
};

pub(crate) use auth::Credentials;
pub(crate) use delivery::{Delivery, Outcome};
pub use failure::Failure;
pub(crate) use idempotency::RequestKey;
pub use process::ProcessError;
pub(crate) use process::{Ended, Processes};

mod auth;
mod delivery;
mod failure;
mod idempotency;
mod process;

/// A call with an Idempotency-Key that is under way, or was done before.
pub(crate) type Begun = idempotency::Begun<Outcome, Delivery>;
type Replays = idempotency::Replays<Outcome, Delivery>;

/// What all listeners share. See the [module](self).
#[derive(Debug)]
pub(crate) struct Frontend {
    pub(crate) engine: Engine,
    /// The token that policies with `sidecar.auth: Token` require.
    token: Option<Token>,
    replays: Rc<Replays>,
    processes: Processes,
}

impl Frontend {
    pub(crate) fn new(engine: Engine, token: Option<Token>) -> Self {
        Self {
            replays: Replays::new(engine.clock().clone()),
            processes: Processes::new(),
            engine,
            token,
        }
    }

    /// Hands a grant to its caller, and binds it to the caller's process if that was asked for. The lease is given up
    /// unless [`Delivery::done`] is called.
    pub(crate) fn deliver(&self, granted: &LeaseInfo, process: Option<Ended>) -> Rc<Delivery> {
        bind(&self.engine, granted, process);
        Delivery::new(&self.engine, granted.lease_id, None)
    }

    /// The end of the process at the other end of a connection, for [`Frontend::deliver`].
    pub(crate) fn process(&self, socket: &Socket) -> Result<Ended, Failure> {
        Ok(self.processes.watch(socket)?)
    }

    /// Acquires once for all callers with this key.
    pub(crate) fn acquire_once(
        &self,
        key: &RequestKey<'_>,
        (policy, keys, ask): (Rc<Policy>, Keys, Options),
        process: Option<Ended>,
    ) -> Result<Begun, Failure> {
        let engine = self.engine.clone();
        self.replays.begin(key, |ticket| async move {
            let granted = engine.acquire(&policy, keys, ask).await?;
            bind(&engine, &granted, process);
            let delivery = Delivery::new(&engine, granted.lease_id, Some(ticket));
            Ok((Outcome::Granted(Rc::new(granted)), Some(delivery)))
        })
    }

    /// Renews once for all callers with this key.
    pub(crate) fn renew_once(
        &self,
        key: &RequestKey<'_>,
        id: LeaseId,
        ttl: Option<Duration>,
    ) -> Result<Begun, Failure> {
        let engine = self.engine.clone();
        self.replays.begin(key, |_| async move {
            engine.renew(&id, ttl).await?;
            Ok((Outcome::Renewed(id), None))
        })
    }

    /// Releases once for all callers with this key.
    pub(crate) fn release_once(
        &self,
        key: &RequestKey<'_>,
        id: LeaseId,
        confirm: bool,
    ) -> Result<Begun, Failure> {
        let engine = self.engine.clone();
        self.replays.begin(key, |_| async move {
            engine.release(&id, confirm).await?;
            Ok((Outcome::Released, None))
        })
    }

    /// A grant that is answered again, with the time that is left now. An error if the lease has ended (law 3). `delivery`
    /// is that of callers without an answer, if there are any.
    pub(crate) fn granted_again(
        &self,
        granted: &LeaseInfo,
        delivery: Option<Rc<Delivery>>,
    ) -> Result<(LeaseInfo, Rc<Delivery>), EngineError> {
        let granted = self.engine.lease(&granted.lease_id)?;
        let delivery = delivery.unwrap_or_else(|| Delivery::again(&self.engine, granted.lease_id));
        Ok((granted, delivery))
    }
}

fn bind(engine: &Engine, granted: &LeaseInfo, process: Option<Ended>) {
    if let Some(ended) = process {
        // An error means that the lease has ended already.
        let _ = engine.release_when(&granted.lease_id, ended);
    }
}
