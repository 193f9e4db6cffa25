//! `POST /v1/locks/{policy}/{key}` and `POST /v1/locks/{policy}`: acquire one key, or several, all or none.

use std::rc::Rc;

use pawl_kit::telemetry::RequestTrace;

use super::{
    Api,
    checked::Request,
    error::ApiError,
    path,
    reply::Caller,
    step::Step,
    stream::Stream,
    terms::{self, Terms},
    waiting::Waiting,
};
use crate::{
    engine::{Keys, Options, Policy},
    frontend::{Ended, RequestKey},
};

/// One key.
pub(super) fn one(
    api: &Rc<Api>,
    request: &Request<'_>,
    policy: &str,
    key: &str,
    trace: RequestTrace,
) -> Step {
    let asked = (|| {
        let policy = admit(api, request, policy)?;
        let key = path::key(key)?;
        let terms = terms::of_one(request)?;
        Asked::new(api, request, policy, Keys::One(key), terms)
    })();
    begin(api, asked, false, trace)
}

/// Several keys.
pub(super) fn several(
    api: &Rc<Api>,
    request: &Request<'_>,
    policy: &str,
    trace: RequestTrace,
) -> Step {
    let asked = (|| {
        let policy = admit(api, request, policy)?;
        let (keys, terms) = terms::of_several(request)?;
        Asked::new(api, request, policy, Keys::Several(keys), terms)
    })();
    begin(api, asked, true, trace)
}

fn admit(api: &Api, request: &Request<'_>, policy: &str) -> Result<Rc<Policy>, ApiError> {
    request.check_no_query()?;
    Ok(api.frontend.policy(policy, request.credentials())?)
}

/// An acquire as its request describes it.
struct Asked<'a> {
    policy: Rc<Policy>,
    keys: Keys,
    ask: Options,
    /// The end of the process that the lease is to be bound to.
    process: Option<Ended>,
    key: Option<RequestKey<'a>>,
    is_stream: bool,
}

impl<'a> Asked<'a> {
    fn new(
        api: &Api,
        request: &Request<'a>,
        policy: Rc<Policy>,
        keys: Keys,
        Terms { ask, is_bound }: Terms,
    ) -> Result<Self, ApiError> {
        let process = is_bound.then(|| api.frontend.process(request.socket));
        Ok(Self {
            policy,
            keys,
            ask,
            process: process.transpose()?,
            key: request.key()?,
            is_stream: wants_stream(request),
        })
    }
}

fn begin(
    api: &Rc<Api>,
    asked: Result<Asked<'_>, ApiError>,
    is_several: bool,
    trace: RequestTrace,
) -> Step {
    let caller = Caller {
        is_several,
        ..Caller::now(api)
    };
    let Asked {
        policy,
        keys,
        ask,
        process,
        key,
        is_stream,
    } = match asked {
        Ok(asked) => asked,
        Err(error) => return Step::done(Err(error), trace),
    };
    match (is_stream, key) {
        (false, None) => match api.engine().begin(&policy, keys, ask) {
            Ok(pending) => Step::Acquire(Waiting {
                pending,
                process,
                caller,
                trace,
            }),
            Err(error) => Step::done(Err(error.into()), trace),
        },
        (false, Some(key)) => {
            let begun = api
                .frontend
                .acquire_once(&key, (policy, keys, ask), process);
            Step::keyed(api, begun, caller, trace, true)
        }
        (true, None) => {
            // The connection shows the owner's life, and ends with the process.
            drop(process);
            let ask = Options {
                attached: true,
                ..ask
            };
            match api.engine().begin(&policy, keys, ask) {
                Ok(pending) => Step::Stream(Box::new(Stream::hold(pending, caller, trace))),
                Err(error) => Step::done(Err(error.into()), trace),
            }
        }
        (true, Some(_)) => {
            let problem =
                "an event stream has no Idempotency-Key: the lease lives as long as its connection";
            Step::done(Err(ApiError::Parameter(problem)), trace)
        }
    }
}

/// Whether the caller wants the lease as an event stream.
fn wants_stream(request: &Request<'_>) -> bool {
    let accept = request.head.headers.accept.unwrap_or_default();
    accept.split(|byte| *byte == b',').any(|range| {
        let kind = range.split(|byte| *byte == b';').next().unwrap_or_default();
        kind.trim_ascii().eq_ignore_ascii_case(b"text/event-stream") && !is_refused(range)
    })
}

/// Whether a media range has the weight zero, which means "not this" (RFC 9110, 12.4.2).
fn is_refused(range: &[u8]) -> bool {
    range.split(|byte| *byte == b';').skip(1).any(|parameter| {
        let weight = parameter.trim_ascii();
        let weight = weight
            .strip_prefix(b"q=")
            .or_else(|| weight.strip_prefix(b"Q="));
        weight.is_some_and(|weight| {
            weight.first() == Some(&b'0') && weight.iter().all(|byte| matches!(byte, b'0' | b'.'))
        })
    })
}
