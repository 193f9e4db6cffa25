//! Measures for how long the bank makes no payment after each event in the page's table.

use std::{thread, time::Duration};

use pawl_e2e::{
    bank::{BankReport, LoadedBank},
    chart::{read_file, repo_root},
    server::postgres::PostgresServer,
    stalls::StallMeter,
};
use tokio::time::sleep;

use super::{PAGE, default_spec, end_pause, short_pause_spec, start_primary, url, wait_for_pause};

/// The `lease.maxTtl` that the page recommends.
const SHORT_MAX_TTL: Duration = Duration::from_secs(10);
/// How much the server's start and the sidecars' reconnects may add to the pause.
const MAX_OVERHEAD: Duration = Duration::from_secs(9);

#[derive(Clone, Copy, Debug, PartialEq)]
enum ServerEvent {
    Restart,
    Crash,
    SynchronousPromotion,
    AsynchronousPromotion,
    PromotionWithShortTtl,
    PromotionWithEndedPause,
}

/// The events in the order of the page's table.
const EVENTS: [ServerEvent; 6] = [
    ServerEvent::Restart,
    ServerEvent::Crash,
    ServerEvent::SynchronousPromotion,
    ServerEvent::AsynchronousPromotion,
    ServerEvent::PromotionWithShortTtl,
    ServerEvent::PromotionWithEndedPause,
];

/// Causes an event, and returns the server that is the primary afterwards.
async fn cause<'a>(
    event: ServerEvent,
    [primary, standby]: [&'a PostgresServer; 2],
    bank: &LoadedBank,
) -> &'a PostgresServer {
    match event {
        ServerEvent::Restart => {
            primary.stop();
            primary.launch();
            return primary;
        }
        ServerEvent::Crash => {
            primary.crash_and_restart();
            return primary;
        }
        // This standby misses the last payments and locks.
        ServerEvent::AsynchronousPromotion => standby.stop_replication(),
        _ => primary.require_synchronous_standby(),
    }

    bank.wait_for_more_payments().await;
    primary.crash();
    let all_leases_expired = sleep(SHORT_MAX_TTL);
    standby.promote();

    if event == ServerEvent::PromotionWithEndedPause {
        all_leases_expired.await;
        wait_for_pause(&bank.sidecars[0]).await;
        end_pause(standby);
    }
    standby
}

/// Checks the leases and the books, and returns what the callers have observed.
///
/// The callers run on a worker thread, because operations on a server block.
#[tokio::main(flavor = "multi_thread", worker_threads = 1)]
async fn measure_outage(event: ServerEvent) -> BankReport {
    let primary = start_primary();
    let standby = primary.start_streaming_standby();
    let url = url(&[&primary, &standby]);
    let spec = match event {
        ServerEvent::PromotionWithShortTtl | ServerEvent::PromotionWithEndedPause => {
            short_pause_spec(&url)
        }
        _ => default_spec(&url),
    };

    let bank = LoadedBank::start(&url, &spec).await;
    let survivor = cause(event, [&primary, &standby], &bank).await;
    bank.wait_for_more_payments().await;

    let report = bank.finish(|sql| survivor.sql(sql)).await;
    println!("{event:?}: {report:.1?}");
    assert_eq!(
        report.missing_payments > 0,
        event == ServerEvent::AsynchronousPromotion
    );
    report
}

/// Returns the second column of the page's table.
fn documented_pauses() -> Vec<Duration> {
    let page = read_file(&repo_root().join(PAGE));
    let seconds = |line: &str| {
        line.split('|')
            .nth(2)?
            .trim()
            .strip_suffix(" s")?
            .parse()
            .ok()
    };
    page.lines()
        .filter_map(seconds)
        .map(Duration::from_secs)
        .collect()
}

#[test]
#[ignore = "waits for the default pause of 105 s"]
fn each_event_stops_payments_for_its_documented_pause() {
    let pauses = documented_pauses();
    assert_eq!(pauses.len(), EVENTS.len());

    let check = |event, pause: Duration| {
        let stalls = StallMeter::start();
        let report = measure_outage(event);
        let max_outage = pause + MAX_OVERHEAD + stalls.total();
        assert!(
            report.time_without_new_holds >= pause,
            "{event:?}: {report:?}"
        );
        assert!(report.outage < max_outage, "{event:?}: {report:?}");
    };

    // The short cases run one after another, while the long ones wait for their pauses to end.
    let cases = EVENTS.into_iter().zip(pauses);
    let (long, short): (Vec<_>, Vec<_>) = cases.partition(|(_, pause)| *pause > SHORT_MAX_TTL);
    thread::scope(|scope| {
        for (event, pause) in long {
            scope.spawn(move || check(event, pause));
        }
        for (event, pause) in short.into_iter().rev() {
            check(event, pause);
        }
    });
}
