//! `--serve`: the live page after the race, with traffic on an account without a lock and on one with a lock.

use std::net::{SocketAddr, TcpListener};
use std::time::Duration;

use futures::future::{join_all, try_join};
use tokio_util::sync::CancellationToken;

use super::banks::Banks;
use super::stage::Stage;
use crate::bank::mode::LockMode;
use crate::error::CommandError;

/// The initial balance of the two accounts.
const BALANCE: i64 = 20_000;
/// Long enough for the page to show a lock while it is held.
const THINK: Duration = Duration::from_millis(200);
/// The pause between two rounds of deductions.
const PAUSE: Duration = Duration::from_millis(250);

/// Binds the page's address briefly, so that a port in use is reported before the race, and port 0 is resolved.
pub(super) fn check(address: SocketAddr) -> Result<SocketAddr, CommandError> {
    let bound = TcpListener::bind(address).and_then(|probe| probe.local_addr());
    bound.map_err(|error| {
        CommandError::Failed(format!(
            "the page cannot be served on {address}: {error}; name another address with --serve=IP:PORT"
        ))
    })
}

/// Runs three replicas for each account until `stop`. The first one serves the page.
pub(super) async fn run(
    stage: &Stage<'_>,
    page: SocketAddr,
    stop: &CancellationToken,
) -> Result<(), CommandError> {
    let think = stage.options.think.max(THINK);
    let unlocked = Banks::start(stage, LockMode::None, think, &[Some(page), None, None]).await?;
    let locked = Banks::start(stage, LockMode::Sidecar, think, &[None; 3]).await?;
    stage.say(&format!("the live page is at http://{page}/ until Ctrl-C"));
    let traffic = try_join(spend(&unlocked, "unlocked"), spend(&locked, "locked"));
    let outcome = stop.run_until_cancelled(traffic).await;
    tokio::join!(unlocked.supervisor.stop(), locked.supervisor.stop());
    outcome.transpose().map(drop)
}

/// Withdraws from an account on all replicas concurrently, and opens it again whenever it is nearly empty.
async fn spend(banks: &Banks, user: &str) -> Result<(), CommandError> {
    let replicas = &banks.replicas;
    loop {
        replicas[0].open(user, BALANCE).await?;
        while replicas[0].account(user).await?.balance >= 1000 {
            let amount = || rand::random_range(20..=200);
            join_all(replicas.iter().map(|bank| bank.deduct(user, amount()))).await;
            tokio::time::sleep(PAUSE).await;
        }
    }
}
