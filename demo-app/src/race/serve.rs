//! `--serve`: serves the live page after the race. Replicas without a lock and replicas with Pawl
//! take turns to pay from one account.

use std::net::{SocketAddr, TcpListener};
use std::time::Duration;

use futures::future::{join_all, try_join};
use tokio_util::sync::CancellationToken;

use super::banks::ReplicaGroup;
use super::environment::RaceEnvironment;
use crate::bank::{self, mode::LockMode};
use crate::clock;
use crate::error::CommandError;

/// The number of replicas in each phase.
const REPLICAS: usize = 3;
/// This is so large that the timeline leaves out the deposit, which would flatten its lines.
const INITIAL_BALANCE: i64 = 1_000_000;
const DEDUCTION_AMOUNT: i64 = 10;
/// The account is reset before a phase if its balance is below this. No phase pays out as much.
const MIN_BALANCE: i64 = 5000;
/// How long the replicas of one phase make payments.
const PAYMENT_TIME: Duration = Duration::from_secs(13);
/// How long they keep running afterwards, so that the timeline records their last payments. The
/// first sample of the next phase would otherwise have both modes.
const IDLE_TIME: Duration = Duration::from_secs(2);
/// The minimum pause between a replica's read and its write (`--think`). It is long enough for the
/// page to show a lock while it is held.
const MIN_THINK_TIME: Duration = Duration::from_millis(200);
/// The pause between two rounds of deductions.
const ROUND_INTERVAL: Duration = Duration::from_millis(250);

/// Binds the page's address briefly, to resolve port 0 and to report a port conflict before the
/// race starts.
pub(super) fn check_address(address: SocketAddr) -> Result<SocketAddr, CommandError> {
    let bound = TcpListener::bind(address).and_then(|probe| probe.local_addr());
    bound.map_err(|error| {
        CommandError::Failed(format!(
            "cannot serve the page on {address}: {error}; choose another address with \
             --serve=IP:PORT"
        ))
    })
}

/// Serves the page, and alternates between the two phases until `stop` is cancelled.
pub(super) async fn run(
    env: &RaceEnvironment<'_>,
    page_address: SocketAddr,
    stop: &CancellationToken,
) -> Result<(), CommandError> {
    // With a file of its own, the page does not show the race's accounts.
    let store = env.store("live.db");
    env.print_progress(&format!(
        "the live page is at http://{page_address}/ until Ctrl-C"
    ));

    let page = bank::serve_page(page_address, &store, PAYMENT_TIME + IDLE_TIME, stop);
    try_join(page, run_phases(env, &store, stop)).await?;
    Ok(())
}

async fn run_phases(
    env: &RaceEnvironment<'_>,
    store: &str,
    stop: &CancellationToken,
) -> Result<(), CommandError> {
    let think_time = env.options.think.max(MIN_THINK_TIME);
    let modes = [LockMode::None, LockMode::Sidecar].into_iter().cycle();

    for mode in modes {
        let start = ReplicaGroup::start(env, mode, think_time, store, REPLICAS);
        let Some(banks) = stop.run_until_cancelled(start).await.transpose()? else {
            break;
        };
        let traffic = generate_traffic(&banks, &env.name);
        let result = stop.run_until_cancelled(traffic).await;

        // The timeline shows the modes of all running replicas, so two groups must not overlap.
        banks.supervisor.stop().await;
        result.transpose()?;
    }
    Ok(())
}

/// Deducts from an account on all replicas concurrently, for one phase.
async fn generate_traffic(banks: &ReplicaGroup, user: &str) -> Result<(), CommandError> {
    let replicas = &banks.replicas;
    let account = replicas[0].fetch_account(user).await?;
    if account.deductions == 0 || account.balance < MIN_BALANCE {
        replicas[0].open_account(user, INITIAL_BALANCE).await?;
    }

    let started_at = clock::now();
    while started_at.elapsed() < PAYMENT_TIME {
        let deductions = replicas
            .iter()
            .map(|bank| bank.deduct(user, DEDUCTION_AMOUNT));
        join_all(deductions).await;
        tokio::time::sleep(ROUND_INTERVAL).await;
    }

    tokio::time::sleep(IDLE_TIME).await;
    Ok(())
}
