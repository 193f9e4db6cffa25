//! `--serve`: serves the live page after the race, and generates traffic on two accounts, one with
//! a lock and one without.

use std::net::{SocketAddr, TcpListener};
use std::time::Duration;

use futures::future::{join_all, try_join};
use tokio_util::sync::CancellationToken;

use super::banks::ReplicaGroup;
use super::environment::RaceEnvironment;
use crate::bank::mode::LockMode;
use crate::error::CommandError;

/// The initial balance of the two accounts.
const INITIAL_BALANCE: i64 = 20_000;
/// An account is reset when its balance falls below this.
const MIN_BALANCE: i64 = 1000;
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

/// Runs three replicas for each account until `stop` is cancelled. The first replica without a lock
/// serves the page.
pub(super) async fn run(
    env: &RaceEnvironment<'_>,
    page_address: SocketAddr,
    stop: &CancellationToken,
) -> Result<(), CommandError> {
    let think_time = env.options.think.max(MIN_THINK_TIME);
    let unlocked = ReplicaGroup::start(
        env,
        LockMode::None,
        think_time,
        &[Some(page_address), None, None],
    )
    .await?;
    let locked = ReplicaGroup::start(env, LockMode::Sidecar, think_time, &[None; 3]).await?;
    env.print_progress(&format!(
        "the live page is at http://{page_address}/ until Ctrl-C"
    ));

    let traffic = try_join(
        generate_traffic(&unlocked, "unlocked"),
        generate_traffic(&locked, "locked"),
    );
    let result = stop.run_until_cancelled(traffic).await;

    tokio::join!(unlocked.supervisor.stop(), locked.supervisor.stop());
    result.transpose().map(drop)
}

/// Deducts from an account on all replicas concurrently, and resets the account whenever it is
/// nearly empty.
async fn generate_traffic(banks: &ReplicaGroup, user: &str) -> Result<(), CommandError> {
    let replicas = &banks.replicas;
    loop {
        replicas[0].open_account(user, INITIAL_BALANCE).await?;
        while replicas[0].fetch_account(user).await?.balance >= MIN_BALANCE {
            let amount = || rand::random_range(20..=200);
            join_all(replicas.iter().map(|bank| bank.deduct(user, amount()))).await;
            tokio::time::sleep(ROUND_INTERVAL).await;
        }
    }
}
