//! Renews holds. The first renewal writes the key's record, which attaches the hold to this
//! process's heartbeat. Later renewals only need a beat.

use std::{sync::Arc, time::Duration};

use pawl_lock::{
    BackendError, Instant,
    backend::{RenewRequest, RenewResponse},
    record::{RecordCodec as _, heartbeat::HeartbeatRecord},
};

use super::{
    CasBackend,
    store::{ConditionalWrite, RecordName, Store, WriteResult},
};

/// The maximum number of beats per ttl. Renewals between two beats rely on the earlier one.
const BEATS: u32 = 10;

impl<S: Store> CasBackend<S> {
    pub(super) async fn renew_claim(
        &self,
        request: &RenewRequest,
    ) -> Result<RenewResponse, BackendError> {
        let key = &request.key;
        let hold = request.hold;
        let ttl = request.ttl.as_duration();
        let asked = self.now();

        if !S::IS_LOCAL {
            self.store.note_ttl(ttl);
            // Record this before any write, because a write whose response is lost may still attach
            // the hold to the heartbeat.
            self.cache.renews(key, hold, ttl);
            self.read_if_old(request).await?;

            // The heartbeat is checked again after the beat, because it may have been retired in
            // the meantime, in which case the beat belonged to its successor.
            if let Some(ttl) = self.cache.heartbeat_of(request)
                && let Some(sent) = self.beat(ttl).await?
                && self.cache.heartbeat_of(request).is_some()
            {
                return Ok(RenewResponse::Extended {
                    wanted: self.cache.wanted(key, request.mode, self.moment(0)),
                    token: None,
                    valid_for: Some(ttl.saturating_sub(asked.saturating_since(sent))),
                });
            }

            // The write below can only attach the hold to a heartbeat that is beating. If the first
            // beat finds the heartbeat retired, the second one starts a new heartbeat.
            if !request.is_confirming && self.beat(ttl).await?.is_none() {
                self.beat(ttl).await?;
            }
        }

        let (renewed, revision) = self.change(key, |draft| draft.renew(request)).await?;
        match renewed {
            RenewResponse::NotOwner if S::IS_LOCAL => self.cache.leaves(key, hold),
            RenewResponse::NotOwner => self.cache.releases(key, hold),
            RenewResponse::Extended { .. } => self.cache.renewed(key, hold, revision),
        }
        Ok(renewed)
    }

    /// Reads the record if it has not been received from the server for three fifths of the ttl.
    /// Somebody may have deleted it without the watch noticing. With a reliable watch, any cached
    /// record is recent enough.
    async fn read_if_old(&self, request: &RenewRequest) -> Result<(), BackendError> {
        let name = RecordName::Lock(request.key.clone());
        let since = if self.store.misses_no_change(&name) {
            Instant::default()
        } else {
            self.now().saturating_sub(request.ttl.as_duration() / 5 * 3)
        };

        if !self.cache.was_shown(&request.key, since) {
            let _turn = self.turn().await;
            self.read(&request.key, &name).await?;
        }
        Ok(())
    }

    /// Extends all holds that refer to this process's heartbeat for `ttl`, and returns when the
    /// beat was sent. A recent beat is reused.
    ///
    /// Returns `None` if the heartbeat was silent for too long or was stopped. Its holds must then
    /// be written one by one.
    async fn beat(&self, ttl: Duration) -> Result<Option<Instant>, BackendError> {
        let recently = self.now().saturating_sub(ttl / BEATS);
        let gate = Arc::clone(self.beating.lock().entry(ttl).or_default());
        let _turn = gate.lock().await;

        let last = self
            .cache
            .heartbeats(|heartbeats| heartbeats.last_beat(ttl));
        if last >= Some(recently) {
            return Ok(last);
        }

        let mut is_alive = true;
        while is_alive {
            let now = self.now();
            let wall = self.store.wall_clock_ms();
            let random = (self.cache.random)();
            let next = self
                .cache
                .heartbeats(|heartbeats| heartbeats.beat(ttl, now, wall, random));
            let Some(next) = next else {
                return Ok(None);
            };

            let name = RecordName::Heartbeat(next.id);
            let put = ConditionalWrite {
                name: &name,
                value: next.beat.encode(),
                version: next.version.as_ref(),
                floor: self.store.floor().await?,
                is_grant: true,
                lock: None,
            };
            let current = match self.store.write(put).await? {
                WriteResult::Done(version) => {
                    self.cache
                        .heartbeats(|heartbeats| heartbeats.beaten(&next, version, now));
                    return Ok(Some(now));
                }
                WriteResult::Found(current) => current,
                WriteResult::Changed => self.store.read(&name).await?,
            };

            // The write conflicted. Retry if the cause was an earlier beat whose response was lost.
            let found = current.and_then(|stored| {
                let beat = HeartbeatRecord::parse(&stored.value).ok()?;
                Some((beat, stored.version))
            });
            is_alive = self
                .cache
                .heartbeats(|heartbeats| heartbeats.was_refused(&next, found, now));
        }
        Ok(None)
    }
}
