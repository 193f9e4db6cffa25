//! Several servers in a URL: they must be one cluster, and its primary serves.
//!
//! Drivers take the first server that accepts writes. That is not enough for a lock, because a former primary that was started
//! again accepts writes too, and so does a server of another cluster. So each connect asks all servers for the identifier of
//! their cluster and for their timeline. A promotion begins a new timeline, so the primary is the writable server on the newest
//! one. The newest timeline is remembered, so that a former primary is also refused while the new one is down.
//!
//! A connection outlives a promotion if the former primary does. So the periodic check connects anew, also if the URL names one server,
//! and closes the connections to a former primary. The pause after a promotion is longer than the time between two checks.
//!
//! The first call at a new primary begins a new epoch: see `schema/epochs.sql`.

use std::{sync::Arc, time::Duration};

use futures::{StreamExt as _, stream::FuturesUnordered};
use pawl_crds::conditions::reasons;
use pawl_lock::backend::Finding;
use tokio::time::{Instant, timeout_at};
use tokio_postgres::Row;

use super::{
    common::Common,
    connect::{self, Connected},
    connection::Connection,
    errors::{Failure, Refusal},
    history::{History, Member},
};

/// How long the other servers may take to answer after the first one that accepts writes, and after the first one that does
/// not. Both are shorter than a connect may take as a whole.
const AFTER_PRIMARY: Duration = Duration::from_millis(500);
const AFTER_STANDBY: Duration = Duration::from_secs(2);

struct Reached {
    server: usize,
    result: Result<(Member, Connected), Failure>,
}

/// Connects to the server of the URL, or to the primary if the URL names several servers.
pub(super) async fn connect(common: &Common) -> Result<Connected, Failure> {
    if let [_] = common.config.endpoint.servers() {
        return connect_to(common, 0).await;
    }
    let (mut failure, mut met) = (None, Vec::new());
    for answer in ask(common).await {
        match answer.result {
            Ok(member) => met.push(member),
            Err(error) => failure = failure.or(Some(error)),
        }
    }
    if let (true, Some(failure)) = (met.is_empty(), failure) {
        return Err(failure);
    }
    let members: Vec<Member> = met.iter().map(|(member, _)| *member).collect();
    let primary = common.history.find_primary(&members)?;
    Ok(met.swap_remove(primary).1)
}

async fn connect_to(common: &Common, server: usize) -> Result<Connected, Failure> {
    connect::connect(common, &common.config.endpoint.servers()[server]).await
}

/// Asks all servers, each over a new connection. The slowest are left out once a faster one answered.
async fn ask(common: &Common) -> Vec<Reached> {
    let mut asked: FuturesUnordered<_> = (0..common.config.endpoint.servers().len())
        .map(|server| async move {
            Reached {
                server,
                result: meet(common, server).await,
            }
        })
        .collect();
    let mut answers = Vec::with_capacity(asked.len());
    let mut until: Option<Instant> = None;
    loop {
        let next = match until {
            None => asked.next().await,
            Some(until) => timeout_at(until, asked.next()).await.unwrap_or(None),
        };
        let Some(answer) = next else {
            return answers;
        };
        if let Ok((member, _)) = &answer.result {
            let patience = if member.is_writable {
                AFTER_PRIMARY
            } else {
                AFTER_STANDBY
            };
            let end = Instant::now() + patience;
            until = Some(until.map_or(end, |until| until.min(end)));
        }
        answers.push(answer);
    }
}

async fn meet(common: &Common, server: usize) -> Result<(Member, Connected), Failure> {
    let connected = connect_to(common, server).await?;
    let rows = connected.client.query_typed(MEMBER, &[]).await?;
    Ok((read_member(&rows)?, connected))
}

/// A server's report about itself. A standby knows its timeline by its last restart point, and by its connection to the primary if
/// the role may see that.
const MEMBER: &str = "SELECT (SELECT system_identifier FROM pg_control_system()), \
     CASE WHEN pg_is_in_recovery() \
          THEN greatest((SELECT timeline_id FROM pg_control_checkpoint()), \
                        (SELECT received_tli FROM pg_stat_wal_receiver))::int8 \
          ELSE ('x' || left(pg_walfile_name(pg_current_wal_lsn()), 8))::bit(32)::int8 END, \
     (extract(epoch FROM pg_postmaster_start_time()) * 1000000)::int8, \
     NOT (pg_is_in_recovery() OR current_setting('transaction_read_only') = 'on')";

fn read_member(rows: &[Row]) -> Result<Member, Failure> {
    let row = rows.first().ok_or(Failure::Protocol("no member"))?;
    Ok(Member {
        system: row.try_get(0)?,
        timeline: row.try_get(1)?,
        started_us: row.try_get(2)?,
        is_writable: row.try_get(3)?,
    })
}

/// Asks all servers again, over new connections, and closes the connections to a primary that was replaced.
pub(super) async fn check(common: &Common, connections: &[Arc<Connection>]) -> Vec<Finding> {
    let servers = common.config.endpoint.servers();
    let (mut members, mut findings) = (Vec::new(), Vec::new());
    for Reached { server, result } in ask(common).await {
        match result {
            Ok((member, _)) => members.push(member),
            Err(failure) if servers.len() > 1 => findings.push(Finding {
                reason: reasons::NODES_DOWN,
                is_fatal: false,
                message: format!(
                    "the server {} cannot take over from the primary: {failure}",
                    servers[server]
                ),
            }),
            // Only calls decide whether a single server is down.
            Err(_) => {}
        }
    }
    // A single name may be given to another cluster on purpose, so it is compared with the connections alone.
    let single = History::default();
    let history = match servers {
        [_] => &single,
        _ => &common.history,
    };
    match history.find_primary(&members) {
        Ok(_) | Err(Refusal::Replaced { .. }) => {}
        Err(Refusal::NoPrimary) => return findings,
        Err(refusal) => {
            findings.push(split(true, refusal.to_string()));
            return findings;
        }
    }
    for connection in connections {
        let rows = connection.query(MEMBER).await.unwrap_or_default();
        let Ok(member) = read_member(&rows) else {
            continue;
        };
        if history.is_replaced(member) {
            // The next connect finds the primary, or says why there is none.
            connection.discard();
            members.push(member);
        }
    }
    if members
        .iter()
        .any(|member| member.is_writable && history.is_replaced(*member))
    {
        let message = "a former primary still accepts writes, and sidecars that cannot reach the new one get locks from it: stop \
                       it, or make it a standby of the new primary";
        findings.push(split(false, message.to_owned()));
    }
    findings
}

fn split(is_fatal: bool, message: String) -> Finding {
    Finding {
        reason: reasons::CLUSTER_SPLIT,
        is_fatal,
        message,
    }
}
