//! Lets the next holder of a key write first.
//!
//! A caller that releases a contended key and requests it again would write its queue entry just
//! when the first waiter writes its hold. If the entry won, the key would stay idle for one more
//! write. Nothing but speed depends on this.

use std::{borrow::Cow, pin::pin, time::Duration};

use pawl_lock::{Instant, backend::AcquireRequest, lease::QueueOrder};

use super::{LocalState, RecordName};

/// For how long after a record has changed its first waiter is expected to write.
const MAX_WAIT: Duration = Duration::from_millis(20);

impl LocalState {
    /// Waits while the request could only queue behind a waiter that is about to take the key.
    /// Returns the request with its new age, so that the wait does not cost its position.
    pub(in crate::cas) async fn yield_to_next_holder<'a>(
        &self,
        request: &'a AcquireRequest,
    ) -> Cow<'a, AcquireRequest> {
        let start = self.clock.now();
        if !self.expects_next_holder(request, start) {
            return Cow::Borrowed(request);
        }

        let mut timeout = pin!(self.clock.sleep_until(start.saturating_add(MAX_WAIT)));
        loop {
            let changed = self.record_changed.notified();
            if !self.expects_next_holder(request, start) {
                break;
            }
            tokio::select! {
                biased;
                () = &mut timeout => break,
                () = changed => {}
            }
        }

        let mut request = request.clone();
        if let Some(entry) = &mut request.queue_entry {
            entry.age += self.clock.now().saturating_since(start);
        }
        Cow::Owned(request)
    }

    fn expects_next_holder(&self, request: &AcquireRequest, now: Instant) -> bool {
        if request.queue_entry.is_none() || request.order != QueueOrder::Fifo {
            return false;
        }

        let key = &request.key;
        let state = self.state();
        let is_reserved_for_others = state.cache.get(key).is_some_and(|cached| {
            let mut claims = cached.record.claims.iter();
            claims.len() > 0 && claims.all(|claim| !claim.is_held() && claim.id != request.hold)
        });

        is_reserved_for_others
            && state
                .cache
                .was_received_since(key, now.saturating_sub(MAX_WAIT))
            && state.watches.is_watched(&RecordName::Lock(key.clone()))
    }
}
