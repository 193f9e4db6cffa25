//! Replies: an answer, and the grant that it delivers.

use std::rc::Rc;

use pawl_kit::telemetry::RequestTrace;
use pawl_lock::Instant;

use super::{Api, error::ApiError, response::Response, view};
use crate::{
    engine::LeaseInfo,
    frontend::{Delivery, Outcome},
};

/// An answer, and the grant that it delivers.
pub(super) struct Reply {
    pub(super) answer: Response,
    pub(super) delivery: Option<Rc<Delivery>>,
}

/// The result of a verb.
pub(super) type Verdict = Result<Reply, ApiError>;

/// The reply to a request, with the request's trace.
pub(super) struct TracedReply {
    pub(super) reply: Reply,
    pub(super) trace: RequestTrace,
}

/// The parts of a request that the answer to an acquire depends on.
#[derive(Clone, Copy, Debug)]
pub(super) struct Caller {
    /// The instant at which the request was complete. `waitedMs` counts from here.
    pub(super) asked: Instant,
    pub(super) is_several: bool,
}

impl Caller {
    /// The caller of a request that has just arrived, for a single lease.
    pub(super) fn now(api: &Api) -> Self {
        Self {
            asked: api.engine().clock().now(),
            is_several: false,
        }
    }
}

impl From<Response> for Reply {
    fn from(answer: Response) -> Self {
        Self {
            answer,
            delivery: None,
        }
    }
}

impl Reply {
    /// 200 with JSON.
    pub(super) fn json(body: Vec<u8>) -> Self {
        Response::json(body).into()
    }

    /// 204.
    pub(super) fn no_content() -> Self {
        Response::no_content().into()
    }

    /// A lease that was granted.
    pub(super) fn granted(
        api: &Api,
        granted: &LeaseInfo,
        delivery: Rc<Delivery>,
        caller: Caller,
    ) -> Self {
        let times = (caller.asked, api.engine().clock().now());
        Self {
            answer: Response::json(view::grant(granted, caller.is_several, times)),
            delivery: Some(delivery),
        }
    }

    /// The reply for one of several callers that share an outcome, with the current state of the lease (law 3).
    pub(super) fn of(
        api: &Api,
        outcome: &Outcome,
        delivery: Option<Rc<Delivery>>,
        caller: Caller,
    ) -> Verdict {
        Ok(match outcome {
            Outcome::Granted(granted) => {
                let (granted, delivery) = api.frontend.granted_again(granted, delivery)?;
                Self::granted(api, &granted, delivery, caller)
            }
            Outcome::Renewed(id) => Self::json(view::lease(
                &api.engine().lease(id)?,
                api.engine().clock().now(),
            )),
            Outcome::Released => Self::no_content(),
        })
    }
}

impl TracedReply {
    /// A verb's result as a reply.
    pub(super) fn new(verdict: Verdict, trace: RequestTrace) -> Self {
        let reply = verdict.unwrap_or_else(|error| error.response(trace.trace_id()).into());
        Self { reply, trace }
    }
}
