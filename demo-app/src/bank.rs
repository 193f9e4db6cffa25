//! `pawl-demo bank`: a service that reads a balance, waits, and then writes the new balance.
//!
//! [`server`] routes each request to a handler in [`api`], which turns it into an [`operation`].
//! [`execute`] runs the operation in one of four lock modes. [`problem`] is the only module that
//! maps errors to HTTP statuses.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, atomic::AtomicU64};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

use crate::clock::{self, BootInstant};
use crate::error::{CommandError, command_error, usage_error};
use crate::locks::LockProvider;
use crate::retry::retry_with_timeout;
use crate::store::{BankStore, StoreError, StoreOptions};

mod api;
mod execute;
mod extract;
pub mod limits;
mod metrics;
pub mod mode;
mod operation;
mod options;
mod overview;
mod page;
mod problem;
mod report;
mod response;
mod server;
mod timeline;

use mode::LockMode;
pub use options::BankOptions;

/// What a process serves the bank's routes for.
#[derive(Debug, Clone, Copy)]
enum BankRole {
    /// It makes deductions, and reports them.
    Replica,
    /// It only shows the replicas of `race --serve`, which change their mode every `phase_time`.
    RacePage { phase_time: Duration },
}

/// The state of one replica, which all its requests share.
struct Bank {
    role: BankRole,
    store: BankStore,
    mode: LockMode,
    /// Whether writes carry fencing tokens.
    fencing: bool,
    /// The sidecar client. It is present only in the `sidecar` lock mode.
    locks: Option<LockProvider>,
    /// Why the sidecar granted no locks at its last check.
    lock_obstacle: Mutex<Option<String>>,
    /// The pause between reading the balance and writing it (`--think`). It stands in for an
    /// application's work, and makes concurrent requests overlap.
    think_time: Duration,
    /// How long the `optimistic` lock mode keeps retrying.
    retry_timeout: Duration,
    /// The name of this replica.
    replica: String,
    /// The URL of this replica, for the live page.
    url: String,
    started_at: BootInstant,
    /// The number of requests that are currently stalled by `X-Simulate-Delay`.
    delayed: AtomicU64,
    /// The number of deductions by result, which is `applied` or a problem's code.
    deductions: Mutex<BTreeMap<&'static str, u64>>,
}

/// Runs a bank until `stop` is cancelled, and then waits for pending requests to finish.
pub async fn run(options: &BankOptions, stop: &CancellationToken) -> Result<(), CommandError> {
    let Some(opened) = stop.run_until_cancelled(open(options)).await else {
        return Ok(());
    };
    let (bank, listener) = opened?;
    tracing::info!(
        replica = bank.replica,
        url = bank.url,
        mode = bank.mode.name(),
        fencing = bank.fencing,
        "the bank has started"
    );

    timeline::record_first_sample(&bank).await;

    tokio::join!(
        server::serve(listener, server::all_routes(), &bank, stop),
        report::publish_loop(&bank, stop),
        stop.run_until_cancelled(report::check_backend_loop(&bank)),
    );

    timeline::record_last_sample(&bank).await;

    // Stop the sidecar last, because pending requests need it to release their locks.
    if let Some(locks) = &bank.locks {
        locks.close().await;
    }
    tracing::info!("the bank has stopped");
    Ok(())
}

/// Serves the live page for the replicas of `store` until `stop` is cancelled. This bank publishes
/// no report, so it does not count as a replica. It takes no lock, so it accepts no writes.
///
/// The page tells its reader that the replicas change their mode every `phase_time`.
pub async fn serve_page(
    address: SocketAddr,
    store: &str,
    phase_time: Duration,
    stop: &CancellationToken,
) -> Result<(), CommandError> {
    let listener = TcpListener::bind(address).await;
    let listener = listener.map_err(command_error(format!("cannot listen on {address}")))?;

    let store_options = StoreOptions {
        schema: options::DEFAULT_SCHEMA.to_owned(),
        ca_file: None,
    };
    let store = BankStore::open(store, &store_options).await;

    let bank = Bank {
        role: BankRole::RacePage { phase_time },
        store: store.map_err(command_error("cannot open the store"))?,
        mode: LockMode::None,
        fencing: false,
        locks: None,
        lock_obstacle: Mutex::default(),
        think_time: Duration::ZERO,
        retry_timeout: Duration::ZERO,
        replica: "pawl-demo race".to_owned(),
        url: format!("http://{address}"),
        started_at: clock::now(),
        delayed: AtomicU64::new(0),
        deductions: Mutex::default(),
    };
    server::serve(listener, server::read_routes(), &Arc::new(bank), stop).await;
    Ok(())
}

/// Binds the address, connects to the sidecar and opens the store.
async fn open(options: &BankOptions) -> Result<(Arc<Bank>, TcpListener), CommandError> {
    let mode = options.lock_mode();
    let store_options = options.store_options()?;
    if options.lock_mode.is_none() && mode == LockMode::None {
        tracing::warn!(
            "payments are not protected by a lock; set USE_REDIS_LOCK=true, PAWL_URL or LOCK_MODE"
        );
    }

    let listen_error = || command_error(format!("cannot listen on {}", options.listen_address()));
    let listener = TcpListener::bind(options.listen_address()).await;
    let listener = listener.map_err(listen_error())?;
    let address = listener.local_addr().map_err(listen_error())?;

    let replica = options.replica_name(address.port());
    let locks = match mode {
        LockMode::Sidecar => Some(options.locks.open(&replica).await?),
        _ => None,
    };

    let is_unreachable = |error: &StoreError| matches!(error, StoreError::Unreachable(_));
    let open_store = async || BankStore::open(&options.store, &store_options).await;
    let store = retry_with_timeout(options.store_connect_timeout, is_unreachable, open_store).await;
    let store = store.map_err(|error| match error {
        StoreError::InvalidUrl => usage_error("--store")(error),
        StoreError::CaFile(_) => usage_error("--store-ca")(error),
        _ => CommandError::Failed(error.to_string()),
    })?;

    let advertised = options.advertise.clone();
    let bank = Bank {
        role: BankRole::Replica,
        store,
        mode,
        fencing: options.fencing(),
        locks,
        lock_obstacle: Mutex::default(),
        think_time: options.think,
        retry_timeout: options.locks.lock_wait.max(Duration::from_secs(1)),
        replica,
        url: advertised.unwrap_or_else(|| format!("http://{address}")),
        started_at: clock::now(),
        delayed: AtomicU64::new(0),
        deductions: Mutex::default(),
    };
    Ok((Arc::new(bank), listener))
}
