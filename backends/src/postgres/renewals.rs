//! Renewals. The first one of an exclusive hold writes its row, and puts it on the *heartbeat* of this sidecar for its ttl. From then on
//! one beat extends all such holds that ask at the same moment.
//!
//! A heartbeat that could not be extended never beats again. Another one begins, and each hold moves to it at its next renewal, if it
//! has not ended. So neither a locked row of a heartbeat nor a new epoch costs a hold that the server still has.

use std::{
    collections::{BTreeSet, HashMap, HashSet},
    sync::Arc,
};

use futures::future::join_all;
use pawl_lock::{
    BackendError, Instant, Ttl,
    backend::{RenewRequest, RenewResponse},
    lease::LockMode,
};
use serde_json::{Value, json};
use tokio::{sync::Mutex, time::sleep};
use tokio_postgres::types::Type;

use super::{
    calls::{Call, Refused, Verdict},
    connection::Param,
    errors::Failure,
    held::Heartbeat,
    key::{stored, stored_owner},
    open::Link,
};
use crate::{batcher, batcher::Batcher};

/// The maximum number of rows in a statement. Its answer fits into the server's buffer, as that of [`holds`](super::holds).
const MAX_JOINED: usize = 100;
/// How often a renewal asks again for a locked row, within [`Common::lock_wait`](super::common::Common::lock_wait).
const LOCKED_PAUSES: u32 = 8;

/// The heartbeat that beat, and those of its holds that another sidecar waits for; `None` if that may be any.
type Beat = Arc<(Heartbeat, Option<HashSet<String>>)>;

/// The heartbeat for each ttl, and when it ends without a beat. Locked during a beat.
type Heartbeats = Mutex<HashMap<Ttl, (Heartbeat, Instant)>>;

/// Renews holds over one connection.
pub(super) struct Renewals {
    link: Link,
    heartbeats: Arc<Heartbeats>,
    beats: Batcher<Ttl, Result<Beat, BackendError>>,
    rows: Batcher<(Ttl, Value), Result<Verdict, BackendError>>,
}

impl Renewals {
    pub(super) fn new(link: Link) -> Self {
        Self {
            link,
            heartbeats: Arc::default(),
            beats: Batcher::new(usize::MAX),
            rows: Batcher::new(MAX_JOINED),
        }
    }

    pub(super) async fn renew(
        &self,
        request: &RenewRequest,
    ) -> Result<RenewResponse, BackendError> {
        let common = &self.link.dial().common;
        self.link.note(request.ttl.as_duration());
        if request.mode == LockMode::Shared || request.needs_new_token || request.is_confirming {
            return self.renew_row(request, None).await;
        }
        let (link, heartbeats) = (self.link.clone(), Arc::clone(&self.heartbeats));
        let send = move |ttls: Vec<_>| async move { beat_all(&link, &heartbeats, &ttls).await };
        let beat = self.beats.submit(request.ttl, send).await;
        let (heartbeat, wanted) = &*beat.ok_or_else(BackendError::timeout)??;
        let is_wanted = wanted
            .as_ref()
            .is_none_or(|wanted| !wanted.is_empty() && wanted.contains(&request.hold.to_string()));
        let by_heartbeat = common
            .held
            .is_extended_by(*heartbeat, request, common.now());
        let by_heartbeat = by_heartbeat.then_some(RenewResponse::Extended {
            token: None,
            wanted: None,
            valid_for: None,
        });
        match by_heartbeat {
            Some(extended) if !is_wanted => Ok(extended),
            // The row names the waiter. If it is locked, the beat is enough.
            _ => Box::pin(self.renew_row(request, Some(*heartbeat)))
                .await
                .or_else(|error| by_heartbeat.ok_or(error)),
        }
    }

    /// Extends the row of a hold, and moves it to a heartbeat. While the row is locked, the sidecar waits and asks again, because a call that
    /// waits at the server delays all others on its connection.
    async fn renew_row(
        &self,
        request: &RenewRequest,
        heartbeat: Option<Heartbeat>,
    ) -> Result<RenewResponse, BackendError> {
        let common = &self.link.dial().common;
        let row = json!({
            "key": stored(&request.key), "hold": request.hold.to_string(), "shared": request.mode == LockMode::Shared,
            "ttl_ms": request.ttl.as_millis(), "owner": stored_owner(&request.owner), "fresh": request.needs_new_token,
            "heartbeat": common.held.renews(request, common.now()), "next_heartbeat": heartbeat,
        });
        for _ in 0..LOCKED_PAUSES {
            let link = self.link.clone();
            let send = move |rows| async move { renew_rows(&link, rows).await };
            let verdict = self.rows.submit((request.ttl, row.clone()), send).await;
            let verdict = verdict.ok_or_else(BackendError::timeout)??;
            match verdict.error {
                Some(Refused::Locked) => sleep(common.lock_wait() / LOCKED_PAUSES).await,
                Some(_) => {
                    common.held.lost(request.hold);
                    return Ok(RenewResponse::NotOwner);
                }
                None => {
                    common
                        .held
                        .renewed(request, verdict.heartbeat, common.now());
                    return Ok(RenewResponse::Extended {
                        token: verdict.token().map_err(|failure| common.fail(failure))?,
                        wanted: verdict.wanted(),
                        valid_for: None,
                    });
                }
            }
        }
        Err(common.fail(Failure::Locked))
    }
}

/// Beats once for each ttl that occurs.
async fn beat_all(
    link: &Link,
    heartbeats: &Heartbeats,
    ttls: &[Ttl],
) -> Vec<Result<Beat, BackendError>> {
    let mut heartbeats = heartbeats.lock().await;
    let common = &link.dial().common;
    let now = common.now();
    let has_orphan = common.held.take_orphan(now);
    heartbeats.retain(|_, (_, until)| now < *until && !has_orphan);
    let different: BTreeSet<_> = ttls.iter().copied().collect();
    let beats = different.into_iter().map(|ttl| {
        let known = heartbeats.get(&ttl).map(|(heartbeat, _)| *heartbeat);
        async move { (ttl, beat(link, known, ttl).await) }
    });
    let beats: HashMap<_, _> = join_all(beats).await.into_iter().collect();
    for (ttl, beat) in &beats {
        let until = common.now().saturating_add(ttl.as_duration());
        heartbeats.extend(beat.iter().map(|beat| (*ttl, (beat.0, until))));
    }
    ttls.iter().map(|ttl| beats[ttl].clone()).collect()
}

async fn beat(link: &Link, known: Option<Heartbeat>, ttl: Ttl) -> Result<Beat, BackendError> {
    let params: &[Param<'_>] = &[
        (&known, Type::INT8),
        (&rand::random::<Heartbeat>(), Type::INT8),
        (&i64::from(ttl.as_millis()), Type::INT8),
    ];
    let asked = link.call(|connection| async move { connection.call(Call::Beat, params).await });
    Ok(Arc::new(asked.await?.response))
}

async fn renew_rows(link: &Link, rows: Vec<(Ttl, Value)>) -> Vec<Result<Verdict, BackendError>> {
    let (count, longest) = (
        rows.len(),
        rows.iter().map(|(ttl, _)| ttl.as_millis()).max(),
    );
    let longest: &[Param<'_>] = &[(&longest.map(i64::from), Type::INT8)];
    let rows: &Value = &rows.into_iter().map(|(_, row)| row).collect();
    let asked = link.call(|connection| async move {
        connection
            .for_all::<Vec<Verdict>>(Call::Renew, rows, longest)
            .await
    });
    match asked.await {
        Ok(asked) => asked.response.into_iter().map(Ok).collect(),
        Err(error) => batcher::for_each(error, count),
    }
}
