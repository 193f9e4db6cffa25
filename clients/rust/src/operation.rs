//! The four operations, and their options.

use std::fmt::Display;
use std::marker::PhantomData;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use tracing::warn;

use crate::acquire::{PolicyWatch, acquire, acquire_with_retries};
use crate::client::Client;
use crate::clock::MAX_DURATION;
use crate::error::{Error, RunError};
use crate::lease::{Lease, OuterLease};
use crate::request::{AcquireKind, AcquireRequest, QueueCallback, Wait};

/// How long `lead` pauses before it campaigns again.
const CAMPAIGN_DELAY: Duration = Duration::from_secs(1);

/// Marks an [`Acquire`] from [`Client::lock`].
#[derive(Debug, Clone)]
pub enum Lock {}

/// Marks an [`Acquire`] from [`Client::try_lock`].
#[derive(Debug, Clone)]
pub enum TryLock {}

/// Marks an [`Acquire`] from [`Client::once`].
#[derive(Debug, Clone)]
pub enum Once {}

/// Marks an [`Acquire`] from [`Client::lead`].
#[derive(Debug, Clone)]
pub enum Lead {}

/// An operation of a [`Client`] that has not started yet. Set its options, and then await it, or
/// call `run` for a job or a leader. Durations are rounded up to milliseconds.
///
/// # Errors
/// - [`Error::Invalid`] if a key or an option is refused.
/// - [`Error::Unavailable`] if an outage outlasts [`retry_for`](crate::ClientBuilder::retry_for).
/// - [`Error::Lost`] if the grant has expired when it arrives.
///
/// # Cancel safety
/// Dropping the future of a wait leaves the queue, and releases a grant that was on its way. No
/// lock is left behind, but the position in the queue is lost. To keep it across the iterations of
/// a `select!` loop, create the future outside of the loop, with [`IntoFuture::into_future`].
#[derive(Debug, Clone)]
#[must_use = "nothing is acquired until this is awaited or run"]
pub struct Acquire<Op> {
    client: Client,
    request: AcquireRequest,
    operation: PhantomData<Op>,
}

/// The result of [`Client::once`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OnceOutcome<T> {
    /// This call ran the work, which returned this value, and marked the job as done.
    Ran(T),
    /// An earlier run has succeeded, so the work did not run.
    AlreadyDone,
}

impl<Op> Acquire<Op> {
    pub(crate) fn new(client: Client, request: AcquireRequest) -> Self {
        Self {
            client,
            request,
            operation: PhantomData,
        }
    }

    /// Sets the policy of the key. Default: the client's policy.
    pub fn policy(mut self, name: impl Into<String>) -> Self {
        self.request.policy = name.into();
        self
    }

    /// Sets the name that other callers see. Default: the name of the pod.
    pub fn owner(mut self, name: impl Into<String>) -> Self {
        self.request.owner = Some(name.into());
        self
    }

    /// Sets how long the lease lasts if the sidecar cannot renew it. Default: set by the policy.
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.request.ttl = Some(ttl);
        self
    }

    /// Limits the lease's whole life. Default: set by the policy.
    pub fn max_hold(mut self, duration: Duration) -> Self {
        self.request.max_hold = Some(duration);
        self
    }

    /// Sets how long after the grant nobody else gets the key, even after a release.
    pub fn min_hold(mut self, duration: Duration) -> Self {
        self.request.min_hold = Some(duration);
        self
    }

    /// Sets how long before its deadline the lease is reported as lost, which is the time that the
    /// work has to stop. It must be at most half of the ttl. Default: a tenth of the ttl, or a
    /// fifth of [`max_hold`](Self::max_hold) if that is less.
    pub fn margin(mut self, margin: Duration) -> Self {
        self.request.margin = Some(margin);
        self
    }

    /// Calls `callback` whenever the sidecar reports the caller's position in the queue. The first
    /// position is 1. The callback must not block.
    pub fn on_queued(mut self, callback: impl Fn(u64) + Send + Sync + 'static) -> Self {
        self.request.on_queued = Some(QueueCallback(Arc::new(callback)));
        self
    }

    fn limit_wait(mut self, limit: Duration) -> Self {
        self.request.wait = if limit > MAX_DURATION {
            Wait::Unlimited
        } else {
            Wait::For(limit)
        };
        self
    }
}

/// An operation that can be [nested](Acquire::reentrant): [`Lock`] or [`TryLock`].
pub trait Nestable {}

impl Nestable for Lock {}
impl Nestable for TryLock {}

impl<Op: Nestable> Acquire<Op> {
    /// Shares `outer` if that is a lease of this key, and has not been released or dropped.
    /// Otherwise the acquire is an ordinary one.
    ///
    /// The new lease has the token and the loss of `outer`, whose times apply. The key is free when
    /// both have ended. Unlike clones, the inner leases of one outer lease exclude each other,
    /// unless they are shared. To nest deeper, pass the inner lease.
    ///
    /// An exclusive lease inside a shared one is [`Error::Invalid`], and so is `permits`.
    pub fn reentrant(mut self, outer: &Lease) -> Self {
        self.request.outer = Some(OuterLease::new(outer));
        self
    }
}

impl Acquire<Lock> {
    /// Limits the wait for a busy key. With zero, such a key is refused at once. The policy's
    /// `acquire.maxWait` does not apply.
    pub fn wait(self, limit: Duration) -> Self {
        self.limit_wait(limit)
    }

    /// Holds the key alongside other shared leases, and excludes only exclusive ones.
    pub fn shared(mut self) -> Self {
        self.request.is_shared = true;
        self
    }

    /// Lets up to `count` callers hold the key at once, from 1 to 64. Each gets its own
    /// [`Lease::permit`]. It needs a single key, and excludes `shared`.
    pub fn permits(mut self, count: u32) -> Self {
        self.request.permits = Some(count);
        self
    }
}

impl IntoFuture for Acquire<Lock> {
    type Output = Result<Lease, Error>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move { acquire(&self.client, &self.request).await })
    }
}

impl Acquire<TryLock> {
    /// Limits the whole call. Within the limit, the try waits out an outage, a queued writer and a
    /// dead holder, but never a live holder. With zero, it sends one request, and waits only for
    /// its response.
    pub fn timeout(mut self, limit: Duration) -> Self {
        self.request.timeout = Some(limit);
        self
    }

    /// Holds the key alongside other shared leases, and excludes only exclusive ones.
    pub fn shared(mut self) -> Self {
        self.request.is_shared = true;
        self
    }

    /// Lets up to `count` callers hold the key at once, from 1 to 64. Each gets its own
    /// [`Lease::permit`]. It needs a single key, and excludes `shared`.
    pub fn permits(mut self, count: u32) -> Self {
        self.request.permits = Some(count);
        self
    }
}

impl IntoFuture for Acquire<TryLock> {
    type Output = Result<Option<Lease>, Error>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send>>;

    fn into_future(mut self) -> Self::IntoFuture {
        self.request.kind = AcquireKind::Try;
        self.request.wait = Wait::For(Duration::ZERO);
        Box::pin(async move {
            match acquire(&self.client, &self.request).await {
                Err(refusal) if refusal.allows_skip() => Ok(None),
                result => result.map(Some),
            }
        })
    }
}

impl Acquire<Once> {
    /// Names this run of the job, for example by its scheduled time. Each name succeeds once,
    /// but a key remembers only its last 256. A tenant or a message therefore belongs in the key.
    pub fn occurrence(mut self, name: impl Into<String>) -> Self {
        self.request.occurrence = Some(name.into());
        self
    }

    /// Sets how long a success counts, if it stays among the key's last 256 occurrences. It is at
    /// most 400 days, and is required without an [`occurrence`](Self::occurrence).
    ///
    /// By default a success counts for a century. After 256 such runs within 15 minutes, a new one
    /// fails for a day, with the code `too_many_occurrences`.
    pub fn keep(mut self, duration: Duration) -> Self {
        self.request.keep = Some(duration);
        self
    }

    /// Limits the wait for another caller's run. By default there is no limit, and this call takes
    /// over if that run fails.
    pub fn wait(self, limit: Duration) -> Self {
        self.limit_wait(limit)
    }

    /// Fails with [`Error::Held`] instead of waiting for another caller's run.
    pub fn skip_if_held(mut self) -> Self {
        self.request.skip_if_held = true;
        if self.request.wait == Wait::Unlimited {
            self.request.wait = Wait::ForDeadHolder;
        }
        self
    }

    /// Runs `work` under the lock unless the job is done, and marks the job if the work succeeds.
    /// The mark waits for the [nested](Acquire::reentrant) leases of the work.
    ///
    /// A loss does not cancel the work, because dropping a future does not stop what it has
    /// started. The work has to watch [`Lease::lost`], and should return once it has stopped.
    ///
    /// ```no_run
    /// # async fn send_report() -> std::io::Result<()> { Ok(()) }
    /// # async fn example(locks: pawl_client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// let job = locks.once("report").occurrence("2027-01-31");
    /// job.run(|lease| async move {
    ///     tokio::select! {
    ///         biased;
    ///         _ = lease.lost() => Ok(()),
    ///         result = send_report() => result,
    ///     }
    /// })
    /// .await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// - [`RunError::Work`] if the work fails, and [`RunError::Lost`] if the lease is lost, even if
    ///   the work then succeeds. In both cases the job is not marked, so it runs again.
    /// - [`RunError::Lock`] if the lock is not acquired. Its code is `not_marked` if the work
    ///   succeeded, but its mark is not confirmed within 10 s or by the lease's deadline.
    ///
    /// # Cancel safety
    /// Dropping the future drops the work, and leaves no mark unless the work had succeeded. Clones
    /// of the lease report a loss with the reason `cancelled`, and the key is freed when the last
    /// one is dropped.
    pub async fn run<T, E, Fut>(
        mut self,
        work: impl FnOnce(Lease) -> Fut,
    ) -> Result<OnceOutcome<T>, RunError<E>>
    where
        Fut: Future<Output = Result<T, E>>,
    {
        self.request.kind = AcquireKind::Once;
        let lease = match acquire(&self.client, &self.request).await {
            Err(error) if error.code() == "already_done" => return Ok(OnceOutcome::AlreadyDone),
            result => result?,
        };

        let _guard = lease.cancel_on_drop();
        match work(lease.clone()).await {
            Ok(value) => {
                lease.mark_and_release().await?;
                Ok(OnceOutcome::Ran(value))
            }
            failure => release_after(lease, failure).await.map(OnceOutcome::Ran),
        }
    }
}

impl Acquire<Lead> {
    /// Lets up to `count` callers lead at once, from 1 to 64. Each term gets a [`Lease::permit`],
    /// which may differ from that of the last term.
    pub fn permits(mut self, count: u32) -> Self {
        self.request.permits = Some(count);
        self
    }

    /// Lets a task of the current runtime renew each term's lease, instead of the sidecar. A leader
    /// whose process is stopped, or whose runtime is blocked, then loses its key after one ttl. One
    /// whose work merely hangs does not. A late or failed renewal is no loss before the deadline.
    ///
    /// A leader that wakes up may work beside its successor until its next [`Lease::check`], so the
    /// work needs [`Lease::token`].
    pub fn renew_by_client(mut self) -> Self {
        self.request.renew_by_client = true;
        self
    }

    /// Campaigns for the key, and runs `work` in each term.
    ///
    /// A loss does not cancel the work, which has to watch [`Lease::lost`]. The next campaign
    /// begins a second after the work has ended, and outlasts any outage. If the work ends while it
    /// still leads, the key is released and the work's result is returned.
    ///
    /// ```no_run
    /// # async fn schedule(token: u64) -> std::io::Result<()> { Ok(()) }
    /// # async fn example(locks: pawl_client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// let campaign = locks.lead("scheduler").run(|lease| async move {
    ///     tokio::select! {
    ///         biased;
    ///         _ = lease.lost() => Ok(()),
    ///         result = schedule(lease.token()) => result,
    ///     }
    /// });
    /// campaign.await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// [`RunError::Work`] if the work fails while it leads, and [`RunError::Lock`] if the key or an
    /// option is invalid. A loss, an outage, and the work's error after a loss are only logged. So
    /// is a missing policy, if the call has seen it before or the sidecar has none.
    ///
    /// # Cancel safety
    /// Drop the future to step down. That drops the work. Clones of the lease report a loss with
    /// the reason `cancelled`, and the key is freed when the last one is dropped.
    pub async fn run<T, E, Fut>(self, mut work: impl FnMut(Lease) -> Fut) -> Result<T, RunError<E>>
    where
        Fut: Future<Output = Result<T, E>>,
        E: Display,
    {
        self.request.validate()?;
        let mut policy = PolicyWatch::default();

        loop {
            let term = async {
                let lease = acquire_with_retries(&self.client, &self.request, &mut policy).await?;
                let _guard = lease.cancel_on_drop();
                let result = work(lease.clone()).await;
                release_after(lease, result).await
            };

            match term.await {
                Err(
                    error @ (RunError::Lost { .. } | RunError::Lock(Error::Unavailable { .. })),
                ) => {
                    warn!(keys = ?self.request.keys, %error, "retrying leader election");
                }
                Err(RunError::Lock(refusal)) if policy.is_missing(&refusal) => {
                    policy.warn(&self.request.keys, &refusal);
                }
                result => return result,
            }
            self.client.transport.clock().sleep(CAMPAIGN_DELAY).await;
        }
    }
}

/// Releases a lease whose work has ended, and combines the results of both.
async fn release_after<T, E>(lease: Lease, result: Result<T, E>) -> Result<T, RunError<E>> {
    match lease.release().await {
        Ok(()) => result.map_err(RunError::Work),
        Err(lost) => Err(RunError::Lost {
            lost,
            work_error: result.err(),
        }),
    }
}
