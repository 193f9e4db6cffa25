//! The four lock modes: none, a lock of the sidecar, a lock of the database, or a comparison of versions.

use std::time::Duration;

use super::{Caller, Decide, Guards, LockUse, Receipt, Subject, Teller, as_ms, as_token, release};
use crate::bank::problem::BankError;
use crate::clock;
use crate::locks::Locks;
use crate::pawl::{Lease, Terms};

/// The lease's time to live for a request with `X-Simulate-Delay`, unless `LOCK_TTL` says otherwise.
const STOPPED_TTL: Duration = Duration::from_secs(1);

impl Teller {
    /// `none`: writers are not isolated. With fencing on, the store assigns a token, because there is no lock that
    /// would, and a write is refused if another request started later.
    pub(super) async fn unlocked(
        &self,
        subject: &Subject,
        caller: Caller,
        decide: &Decide,
    ) -> Result<Receipt, BankError> {
        let mut own = Vec::new();
        if self.fencing && caller.token.is_none() {
            if let Some(user_id) = &subject.user_id {
                own.extend(self.store.draw_for_account(user_id).await?);
            }
            if let Some(order) = &subject.order {
                own.extend(self.store.draw_for_order(order).await?);
            }
        }
        let guards = Guards::new(subject, &own, caller.token);
        self.read_think_write(subject, caller.delay, decide, guards, None)
            .await
    }

    /// Reads, waits and writes without protection, both without a lock and under the sidecar's.
    async fn read_think_write(
        &self,
        subject: &Subject,
        delay: Duration,
        decide: &Decide,
        guards: Guards,
        lease: Option<&Lease>,
    ) -> Result<Receipt, BankError> {
        self.present(subject, guards).await?;
        let account = match &subject.user_id {
            Some(user_id) => self.store.account(user_id).await?,
            None => None,
        };
        let order = match &subject.order {
            Some(order) => self.store.order(order).await?,
            None => None,
        };
        self.log_read(account.as_ref(), order.as_ref());
        let effect = decide(account.as_ref(), order.as_ref())?;
        tokio::time::sleep(self.think).await;
        if lease.is_some_and(|lease| !lease.is_held()) {
            return Err(BankError::LockLost);
        }
        self.stall(delay).await;
        let (change, receipt) = self.change(account, order, effect, guards);
        let outcome = self.store.apply(change.clone()).await?;
        self.settle(&change, &outcome, receipt)
    }

    /// Presents the tokens to the fence before the read.
    async fn present(&self, subject: &Subject, guards: Guards) -> Result<(), BankError> {
        let shown = |tokens: crate::store::Tokens| tokens.own.or(tokens.caller).is_some();
        let account = subject.user_id.as_deref().zip(Some(guards.account));
        let order = subject.order.as_deref().zip(Some(guards.order));
        let (account, order) = (
            account.filter(|(_, tokens)| shown(*tokens)),
            order.filter(|(_, tokens)| shown(*tokens)),
        );
        if account.is_some() || order.is_some() {
            self.store.present(account, order).await?;
        }
        Ok(())
    }

    /// `sidecar`: acquire, work, release. The release is sent whatever the outcome of the work.
    pub(super) async fn under_a_lock(
        &self,
        Locks { pawl, terms, .. }: &Locks,
        subject: &Subject,
        delay: Duration,
        decide: &Decide,
    ) -> Result<Receipt, BankError> {
        let keys = subject.keys();
        let keys: Vec<&str> = keys.iter().map(String::as_str).collect();
        let terms = Self::terms_for(terms.clone(), delay);
        let lease = pawl.acquire_if_reachable(&keys, &terms).await?;
        let own: Vec<i64> = if self.fencing {
            lease
                .tokens()
                .iter()
                .copied()
                .filter_map(as_token)
                .collect()
        } else {
            Vec::new()
        };
        let guards = Guards::new(subject, &own, None);
        let outcome = self
            .read_think_write(subject, delay, decide, guards, Some(&lease))
            .await;
        let held_until = clock::now().min(lease.deadline);
        let lost = release(pawl, &lease).await;
        let waited_ms = as_ms(lease.waited);
        let lock = LockUse {
            fencing_token: lease.token(),
            waited_ms,
            held_from: lease.since,
            held_until,
            lost,
        };
        outcome.map(|receipt| Receipt {
            waited_ms,
            lock: Some(lock),
            ..receipt
        })
    }

    /// The terms of a lock. A delay simulates a process that is stopped after it has acquired its lock, so its lease is
    /// not renewed, unless `LOCK_RENEW` says otherwise.
    fn terms_for(terms: Terms, delay: Duration) -> Terms {
        if delay.is_zero() {
            return terms;
        }
        Terms {
            ttl: terms.ttl.or(Some(STOPPED_TTL)),
            auto_renew: terms.auto_renew.or(Some(false)),
            ..terms
        }
    }

    /// `row`: the database locks the rows until the transaction ends.
    pub(super) async fn in_a_transaction(
        &self,
        subject: &Subject,
        caller: Caller,
        decide: &Decide,
    ) -> Result<Receipt, BankError> {
        let asked = clock::now();
        let locked = self
            .store
            .lock(subject.user_id.as_deref(), subject.order.as_deref())
            .await?;
        let waited_ms = as_ms(asked.elapsed());
        self.log_read(locked.account(), locked.order());
        let effect = decide(locked.account(), locked.order())?;
        tokio::time::sleep(self.think).await;
        self.stall(caller.delay).await;
        let (account, order) = (locked.account().cloned(), locked.order().cloned());
        let guards = Guards::new(subject, &[], caller.token);
        let (change, receipt) = self.change(account, order, effect, guards);
        let outcome = locked.apply(change.clone()).await?;
        let receipt = Receipt {
            waited_ms,
            ..receipt
        };
        self.settle(&change, &outcome, receipt)
    }

    /// `optimistic`: repeats everything until the rows did not change between the read and the write.
    pub(super) async fn until_unchanged(
        &self,
        subject: &Subject,
        caller: Caller,
        decide: &Decide,
    ) -> Result<Receipt, BankError> {
        let guards = Guards {
            unchanged: true,
            ..Guards::new(subject, &[], caller.token)
        };
        let (asked, mut tries, mut delay) = (clock::now(), 0, caller.delay);
        loop {
            let began = clock::now();
            tries += 1;
            match self
                .read_think_write(subject, delay, decide, guards, None)
                .await
            {
                Err(BankError::Reopened) if asked.elapsed() < self.patience => {
                    let keys = subject.keys().join(" ");
                    tracing::info!(instance = %self.replica, keys, tries, "changed by another since the read; trying again");
                    // The delay applies only to the first attempt.
                    delay = Duration::ZERO;
                    // Full jitter, so that the losers of one round do not collide again in the next.
                    let pause = rand::random_range(0..=self.think.as_micros().max(1000));
                    tokio::time::sleep(Duration::from_micros(u64::try_from(pause).unwrap_or(1000)))
                        .await;
                }
                Err(BankError::Reopened) => return Err(BankError::Contended { tries }),
                other => {
                    let waited_ms = as_ms(began.since(asked));
                    return other.map(|receipt| Receipt {
                        waited_ms,
                        tries,
                        ..receipt
                    });
                }
            }
        }
    }
}
