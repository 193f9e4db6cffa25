//! Times the cycles of several lock clients.

use std::error::Error;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use pawl_client::Client;
use tokio::time::{Instant, sleep};

use crate::bare::BareClient;

/// A client of one kind.
pub(crate) enum Locker {
    Pawl(Client),
    Bare(BareClient),
    #[cfg(feature = "rslock")]
    Rslock(rslock::LockManager),
}

impl Locker {
    pub(crate) async fn open(kind: &str, address: &str) -> Result<Self, Box<dyn Error>> {
        Ok(match kind {
            "pawl" => Self::Pawl(Client::builder().url(format!("http://{address}")).build()?),
            "bare" => Self::Bare(BareClient::connect(address).await?),
            #[cfg(feature = "rslock")]
            "rslock" => Self::Rslock(rslock::LockManager::new(vec![format!("redis://{address}")])),
            _ => return Err(format!("this build has no such kind of client: {kind}").into()),
        })
    }

    /// Returns the median µs of an acquire, of a release, and of both.
    pub(crate) async fn cycles(
        &mut self,
        count: usize,
        think: Duration,
        hold: Duration,
    ) -> Result<[f64; 3], Box<dyn Error>> {
        let mut acquires = Vec::new();
        let mut releases = Vec::new();
        let mut totals = Vec::new();

        for _ in 0..count {
            let key = fresh_key();
            pause(think).await;

            let start = Instant::now();
            let (acquire, released_at) = self
                .with_lock(&key, async {
                    let acquire = start.elapsed();
                    pause(hold).await;
                    (acquire, Instant::now())
                })
                .await?;
            let release = released_at.elapsed();

            acquires.push(acquire);
            releases.push(release);
            totals.push(acquire + release);
        }
        Ok([acquires, releases, totals].map(median_micros))
    }

    async fn with_lock<T>(
        &mut self,
        key: &str,
        work: impl Future<Output = T>,
    ) -> Result<T, Box<dyn Error>> {
        let output;
        match self {
            Self::Pawl(locks) => {
                let lease = locks.lock(key).await?;
                output = work.await;
                lease.release().await?;
            }
            Self::Bare(client) => {
                let lease_id = client.lock(key).await?;
                output = work.await;
                client.release(&lease_id).await?;
            }
            #[cfg(feature = "rslock")]
            Self::Rslock(locks) => {
                let lock = locks.lock(key, Duration::from_secs(10)).await?;
                output = work.await;
                locks.unlock(&lock).await;
            }
        }
        Ok(output)
    }
}

fn fresh_key() -> String {
    static NEXT: AtomicU64 = AtomicU64::new(0);
    let number = NEXT.fetch_add(1, Ordering::Relaxed);
    format!("fresh/{}/{number}", std::process::id())
}

/// A timer of zero would still wait for the next millisecond.
async fn pause(duration: Duration) {
    if !duration.is_zero() {
        sleep(duration).await;
    }
}

fn median_micros(mut times: Vec<Duration>) -> f64 {
    times.sort_unstable();
    times[times.len() / 2].as_secs_f64() * 1e6
}
