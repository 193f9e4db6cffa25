//! Renews holds. The first renewal writes the key's record, which attaches the hold to this
//! process's heartbeat. Later renewals usually need only a beat, which is one write of that
//! heartbeat's record.

use std::{sync::Arc, time::Duration};

use pawl_lock::{
    BackendError, Instant,
    backend::{BackendEvent, RenewRequest, RenewResponse},
    record::{RecordCodec as _, heartbeat::HeartbeatRecord},
};

use super::{
    CasBackend,
    store::{ConditionalWrite, RecordName, Store, WriteResult},
};

/// The maximum number of beats per ttl. Renewals between two beats rely on the earlier one.
const MAX_BEATS_PER_TTL: u32 = 10;

impl<S: Store> CasBackend<S> {
    /// Extends a hold, and reports a request to break one of its leases, which a watch may have
    /// missed.
    pub(super) async fn renew_claim(
        &self,
        request: &RenewRequest,
    ) -> Result<RenewResponse, BackendError> {
        let response = self.extend_claim(request).await?;

        let note = self.local.break_note(&request.key, request.hold);
        if note.is_some_and(|note| note.is_request()) {
            let key = request.key.clone();
            self.local.sink.send(BackendEvent::BreakRequested { key });
        }
        Ok(response)
    }

    async fn extend_claim(&self, request: &RenewRequest) -> Result<RenewResponse, BackendError> {
        let key = &request.key;
        let hold = request.hold;
        let ttl = request.ttl.as_duration();
        let started_at = self.now();

        if !S::IS_LOCAL {
            self.store.record_renewal(ttl);
            // Record this before any write, because a write whose response is lost may still attach
            // the hold to the heartbeat.
            self.local.record_renewal_start(key, hold, ttl);
            self.refresh_if_stale(request).await?;

            // The heartbeat is checked again after the beat, because it may have been retired in
            // the meantime, in which case the beat belonged to its successor.
            if let Some(ttl) = self.local.heartbeat_ttl(request)
                && let Some(sent_at) = self.send_beat(ttl).await?
                && self.local.heartbeat_ttl(request).is_some()
            {
                // The floor matters only to writes.
                let context = self.decision_context(0);
                return Ok(RenewResponse::Extended {
                    remote_waiter: self.local.blocked_waiter(key, request.mode, context),
                    token: None,
                    valid_for: Some(ttl.saturating_sub(started_at.saturating_since(sent_at))),
                });
            }

            // The write below can only attach the hold to a heartbeat that is beating. If the first
            // beat finds the heartbeat retired, the second one starts a new heartbeat.
            if !request.bypasses_heartbeat && self.send_beat(ttl).await?.is_none() {
                self.send_beat(ttl).await?;
            }
        }

        let (response, revision) = self
            .update_record(key, |update| update.renew(request))
            .await?;
        match response {
            RenewResponse::NotOwner if S::IS_LOCAL => self.local.forget_claim(key, hold),
            RenewResponse::NotOwner => self.local.record_release(key, hold),
            RenewResponse::Extended { .. } => self.local.record_renewal_write(key, hold, revision),
        }
        Ok(response)
    }

    /// Reads the record if it has not been received from the server for three fifths of the ttl,
    /// because somebody may have deleted it without the watch noticing. With a reliable watch, any
    /// cached record is recent enough.
    ///
    /// A hold with a break note is read for each renewal, because a second request often follows.
    async fn refresh_if_stale(&self, request: &RenewRequest) -> Result<(), BackendError> {
        let name = RecordName::Lock(request.key.clone());
        let since = if self.store.has_reliable_watch(&name) {
            Instant::default()
        } else if self.local.break_note(&request.key, request.hold).is_some() {
            self.now()
        } else {
            self.now().saturating_sub(request.ttl.as_duration() / 5 * 3)
        };

        if !self.local.was_received_since(&request.key, since) {
            self.read_snapshot(&request.key, &name).await?;
        }
        Ok(())
    }

    /// Extends all holds that refer to this process's heartbeat for `ttl`, and returns when the
    /// beat was sent. A recent beat is reused.
    ///
    /// Returns `None` if the heartbeat was silent for too long or was stopped. Its holds must then
    /// be written one by one.
    async fn send_beat(&self, ttl: Duration) -> Result<Option<Instant>, BackendError> {
        let reusable_since = self.now().saturating_sub(ttl / MAX_BEATS_PER_TTL);
        let mutex = Arc::clone(self.beat_mutexes.lock().entry(ttl).or_default());
        let _guard = mutex.lock().await;

        let last_beat = self
            .local
            .with_heartbeats(|heartbeats| heartbeats.last_beat_at(ttl));
        if last_beat >= Some(reusable_since) {
            return Ok(last_beat);
        }

        let mut is_alive = true;
        while is_alive {
            let now = self.now();
            let wall_ms = self.store.wall_clock_ms();
            let random = (self.local.random)();
            let beat_write = self
                .local
                .with_heartbeats(|heartbeats| heartbeats.prepare_beat(ttl, now, wall_ms, random));
            let Some(beat_write) = beat_write else {
                return Ok(None);
            };

            let name = RecordName::Heartbeat(beat_write.id);
            let write = ConditionalWrite {
                name: &name,
                value: beat_write.record.encode(),
                version: beat_write.version.as_ref(),
                floor: self.store.floor().await?,
                is_grant: true,
                lock: None,
            };
            let current = match self.store.write(write).await? {
                WriteResult::Applied(version) => {
                    self.local.with_heartbeats(|heartbeats| {
                        heartbeats.record_beat(&beat_write, version, now);
                    });
                    return Ok(Some(now));
                }
                WriteResult::ConflictWith(current) => current,
                WriteResult::Conflict => self.store.read(&name).await?,
            };

            // The write conflicted. Retry if the cause was an earlier beat whose response was lost.
            let found = current.and_then(|stored| {
                let beat = HeartbeatRecord::parse(&stored.value).ok()?;
                Some((beat, stored.version))
            });
            is_alive = self
                .local
                .with_heartbeats(|heartbeats| heartbeats.handle_conflict(&beat_write, found, now));
        }
        Ok(None)
    }
}
