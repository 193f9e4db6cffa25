//! The bank: a service that reads a balance, waits, and writes.
//!
//! [`route`] passes a request to a verb in [`api`], which calls [`teller`] to read, wait and write in one of four lock
//! modes. Only [`problem`] maps errors to HTTP statuses.

use std::sync::Arc;
use std::time::Duration;

use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

use crate::error::{CommandError, failed};
use crate::patience::patiently;
use crate::store;

pub mod api;
pub mod checks;
mod fields;
pub mod limits;
pub mod metrics;
pub mod mode;
pub mod options;
mod page;
pub mod problem;
pub mod report;
mod response;
pub mod route;
pub mod server;
pub mod teller;

use mode::LockMode;
pub use options::Options;
use teller::Teller;

/// The state that all requests share.
#[derive(Debug)]
pub struct Bank {
    /// Reads, waits and writes.
    pub teller: Teller,
    /// The metrics.
    pub metrics: metrics::Metrics,
    /// The URL of this replica that the page shows.
    pub url: String,
}

/// Runs a bank until `stop`, and then until all pending requests are answered.
pub async fn run(options: &Options, stop: &CancellationToken) -> Result<(), CommandError> {
    let Some(opened) = stop.run_until_cancelled(open(options)).await else {
        return Ok(());
    };
    let (bank, listener) = opened?;
    tracing::info!(
        replica = bank.teller.replica,
        url = bank.url,
        mode = bank.teller.mode.name(),
        fencing = bank.teller.fencing,
        "the bank is open"
    );
    tokio::join!(
        server::serve(listener, bank.clone(), stop.clone()),
        report::keep_announcing(bank.clone(), stop.clone()),
    );
    // Only now, because pending requests need the sidecar to release their locks.
    if let Some(locks) = &bank.teller.locks {
        locks.close().await;
    }
    tracing::info!("the bank is closed");
    Ok(())
}

/// Binds the address, connects to the sidecar and opens the store.
async fn open(options: &Options) -> Result<(Arc<Bank>, TcpListener), CommandError> {
    let (mode, store_options) = (options.lock_mode(), options.store_options()?);
    if options.lock_mode.is_none() && mode == LockMode::None {
        tracing::warn!(
            "nothing keeps two payments apart: set USE_REDIS_LOCK=true, PAWL_URL or LOCK_MODE"
        );
    }
    let unbound = || failed(format!("cannot listen on {}", options.address()));
    let listener = TcpListener::bind(options.address()).await;
    let listener = listener.map_err(unbound())?;
    let address = listener.local_addr().map_err(unbound())?;
    let replica = options.replica(address.port());
    let locks = match mode {
        LockMode::Sidecar => Some(options.locks.open(&replica).await?),
        _ => None,
    };
    let is_away = |error: &store::StoreError| matches!(error, store::StoreError::Unreachable(_));
    let open = async || store::open(&options.store, &store_options).await;
    let store = patiently(options.store_patience, is_away, open).await;
    let store = store.map_err(|error| match error.category() {
        "config" => CommandError::Usage(error.to_string()),
        _ => CommandError::Failed(error.to_string()),
    })?;
    let teller = Teller {
        store,
        mode,
        fencing: options.fencing(),
        locks,
        think: options.think,
        patience: options.locks.lock_wait.max(Duration::from_secs(1)),
        replica,
        delayed: 0.into(),
    };
    let advertised = options.advertise.clone();
    let bank = Bank {
        teller,
        metrics: metrics::Metrics::new(),
        url: advertised.unwrap_or_else(|| format!("http://{address}")),
    };
    Ok((Arc::new(bank), listener))
}
