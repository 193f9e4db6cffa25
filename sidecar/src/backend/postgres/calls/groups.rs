//! The calls for several keys at once.

use pawl_lock::backend::{Granted, ReleaseRequest, RenewRequest};
use tokio_postgres::{Row, types::Type};

use super::{Attempt, Caller, Calls, get, read_token};
use crate::backend::postgres::{
    errors::Failure,
    key::{stored, stored_owner},
};

impl Calls {
    /// Requests exclusive holds, and returns those that were granted, with their indices. All others must be requested alone.
    pub(in crate::backend::postgres) async fn acquire_all(
        &self,
        caller: Caller<'_>,
        attempts: &[Attempt],
    ) -> Result<Vec<(usize, Granted)>, Failure> {
        let requests: Vec<_> = attempts.iter().map(|attempt| &attempt.request).collect();
        let keys = texts(&requests, |request| stored(&request.key).into_owned());
        let holds = texts(&requests, |request| request.hold.to_string());
        let owners = texts(&requests, |request| {
            stored_owner(&request.owner).into_owned()
        });
        let idles: Vec<bool> = requests.iter().map(|request| request.may_idle).collect();
        let ttls = requests
            .iter()
            .map(|request| i64::from(request.ttl.as_millis()));
        let ttls_ms: Vec<i64> = ttls.collect();
        // That of the first attempt to end. If it is too late, all are requested alone, and only that one is refused.
        let first = attempts.iter().map(|attempt| attempt.not_after).min();
        let not_after = first.map_or(0, |first| caller.live.server_clock.at(first));
        let rows = caller
            .live
            .rows(
                &self.acquire_all,
                &[
                    (&caller.scope, Type::TEXT),
                    (&keys, Type::TEXT_ARRAY),
                    (&holds, Type::TEXT_ARRAY),
                    (&ttls_ms, Type::INT8_ARRAY),
                    (&owners, Type::TEXT_ARRAY),
                    (&idles, Type::BOOL_ARRAY),
                    (&caller.channel, Type::TEXT),
                    (&not_after, Type::INT8),
                    (&caller.session(), Type::TEXT),
                ],
            )
            .await?;
        let granted = |row: &Row| {
            let granted = Granted {
                token: read_token(get(row, "granted_token")?)?,
                previous: None,
                session: caller.session_number(),
                valid_for: None,
                wanted: None,
            };
            Ok((index(row, "place")?, granted))
        };
        rows.iter().map(granted).collect()
    }

    /// Releases exclusive holds, and returns the indices of those that it released. All others must be released alone.
    pub(in crate::backend::postgres) async fn release_all(
        &self,
        caller: Caller<'_>,
        requests: &[ReleaseRequest],
    ) -> Result<Vec<usize>, Failure> {
        let keys = texts(requests, |request| stored(&request.key).into_owned());
        let holds = texts(requests, |request| request.hold.to_string());
        let rows = caller
            .live
            .rows(
                &self.release_all,
                &[
                    (&caller.scope, Type::TEXT),
                    (&keys, Type::TEXT_ARRAY),
                    (&holds, Type::TEXT_ARRAY),
                    (&caller.session(), Type::TEXT),
                ],
            )
            .await?;
        rows.iter().map(|row| index(row, "release_locks")).collect()
    }

    /// Extends exclusive holds, and returns the indices of those that it extended. All others must be requested alone.
    pub(in crate::backend::postgres) async fn renew_all(
        &self,
        caller: Caller<'_>,
        requests: &[RenewRequest],
    ) -> Result<Vec<usize>, Failure> {
        let ttls = requests
            .iter()
            .map(|request| i64::from(request.ttl.as_millis()));
        let ttls: Vec<i64> = ttls.collect();
        let rows = caller
            .live
            .rows(
                &self.renew_all,
                &[
                    (&caller.scope, Type::TEXT),
                    (
                        &texts(requests, |request| stored(&request.key).into_owned()),
                        Type::TEXT_ARRAY,
                    ),
                    (
                        &texts(requests, |request| request.hold.to_string()),
                        Type::TEXT_ARRAY,
                    ),
                    (&ttls, Type::INT8_ARRAY),
                    (
                        &texts(requests, |request| {
                            stored_owner(&request.owner).into_owned()
                        }),
                        Type::TEXT_ARRAY,
                    ),
                    (&caller.session(), Type::TEXT),
                ],
            )
            .await?;
        rows.iter().map(|row| index(row, "renew_locks")).collect()
    }
}

fn texts<Q>(requests: &[Q], text: impl Fn(&Q) -> String) -> Vec<String> {
    requests.iter().map(text).collect()
}

/// Reads the place of a request in the arrays of a call, which counts from 1.
fn index(row: &Row, column: &str) -> Result<usize, Failure> {
    let place: i64 = get(row, column)?;
    usize::try_from(place - 1).map_err(|_| Failure::Protocol("a place"))
}
