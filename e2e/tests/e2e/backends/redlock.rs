//! Faults of Redlock nodes, as the backend `redlock` shows them, on real servers.

use std::{sync::Arc, time::Duration};

use pawl_backends::{
    Scope,
    redlock::{Redlock, RedlockConfig},
};
use pawl_e2e::server::{
    free_port,
    redis::RedisServer,
    redlock::{RedisNodes, uptime},
};
use pawl_kit::clock::Clock;
use pawl_lock::{
    Backend, BackendError, BackendToken, Deadline, FencingToken, HoldId, Key, Namespace, Owner,
    PolicyName, Ttl,
    backend::{
        AbandonRequest, AbandonResponse, AcquireRequest, AcquireResponse, CallOutcome, FenceResult,
        HoldGrant, ReleaseRequest, RenewRequest, RenewResponse,
    },
    lease::{LockMode, QueueOrder},
    profile::BackendProfile,
};
use tokio::time::{Instant, sleep};

mod clocks;
mod contenders;
mod quorum;

/// The timeout for one node, and the tolerance for a busy machine.
const NODE_TIMEOUT: Duration = Duration::from_millis(500);
const SLACK: Duration = Duration::from_millis(400);
const PATIENCE: Duration = Duration::from_secs(20);

async fn backend(urls: Vec<String>, max_ttl: Duration) -> Arc<Redlock> {
    configured(RedlockConfig {
        max_ttl: Ttl::try_new(max_ttl).unwrap(),
        ..RedlockConfig::new(urls)
    })
    .await
}

async fn configured(config: RedlockConfig) -> Arc<Redlock> {
    let namespace = Namespace::try_new("faults").unwrap();
    let scope = Scope::of(&namespace, &PolicyName::try_new("redlock").unwrap());
    let config = RedlockConfig {
        node_timeout: Some(NODE_TIMEOUT),
        ..config
    };
    let backend = Redlock::new(config, scope, rand::random(), Clock::system()).unwrap();
    // Opens the connections before the first call.
    drop(backend.check().await);
    Arc::new(backend)
}

fn attempt(ttl: Duration) -> AcquireRequest {
    AcquireRequest {
        key: Key::try_new("key/a").unwrap(),
        hold: HoldId::from_bits(rand::random()),
        mode: LockMode::Exclusive,
        ttl: Ttl::try_new(ttl).unwrap(),
        order: QueueOrder::Any,
        queue_entry: None,
        lock_delay: Duration::ZERO,
        may_idle: false,
        owner: Owner::try_new("somebody").unwrap(),
    }
}

async fn ask(backend: &Redlock, request: &AcquireRequest) -> Result<AcquireResponse, BackendError> {
    Backend::acquire(backend, request).await
}

async fn take(backend: &Redlock, request: &AcquireRequest) -> HoldGrant {
    match ask(backend, request).await {
        Ok(AcquireResponse::Granted(granted)) => granted,
        other => panic!("it is not granted: {other:?}"),
    }
}

async fn let_go(backend: &Redlock, of: &AcquireRequest, granted: HoldGrant) -> bool {
    let release = ReleaseRequest {
        remaining_min_hold: Duration::ZERO,
        key: of.key.clone(),
        hold: of.hold,
        mode: of.mode,
        token: granted.token,
        next: None,
    };
    let released = Backend::release(backend, &release).await;
    released.unwrap().was_owner
}

async fn renew(backend: &Redlock, of: &AcquireRequest, granted: HoldGrant) -> RenewResponse {
    let renew = RenewRequest {
        needs_new_token: false,
        is_confirming: false,
        key: of.key.clone(),
        hold: of.hold,
        mode: of.mode,
        token: granted.token,
        ttl: of.ttl,
        owner: of.owner.clone(),
    };
    backend.renew(&renew).await.unwrap()
}

/// The name of the lock on a node.
fn name() -> String {
    "pawl:redlock:{faults/redlock|key/a}".to_owned()
}

fn is_there(node: &RedisServer) -> bool {
    let head: Option<String> = node.run(&["GET", &name()]);
    head.is_some_and(|head| head.ends_with("somebody"))
}

/// Makes a node remember a token of the free key.
fn set_token(node: &RedisServer, token: u64) {
    let _: String = node.run(&["SET", &name(), &format!("pawl1 {token} -")]);
}

async fn until(what: &str, mut is_so: impl FnMut() -> bool) {
    let start = Instant::now();
    while !is_so() {
        assert!(start.elapsed() < PATIENCE, "not so: {what}");
        sleep(Duration::from_millis(10)).await;
    }
}

fn nobody() -> String {
    format!("redis://127.0.0.1:{}", free_port())
}

/// L1: with two of five nodes down or hanging, all calls succeed at the speed of the others.
#[tokio::test]
async fn two_of_five_nodes_down_have_no_effect() {
    let nodes = RedisNodes::start(5);
    let a = backend(nodes.urls(), Duration::from_millis(100)).await;
    let b = backend(nodes.urls(), Duration::from_millis(100)).await;
    nodes[1].kill();
    nodes[4].pause();
    let mut last = None;
    let start = Instant::now();
    for _ in 0..10 {
        let hold = attempt(Duration::from_secs(60));
        let granted = take(&a, &hold).await;
        assert!(Some(granted.token) > last);
        last = Some(granted.token);
        assert!(matches!(
            renew(&a, &hold, granted).await,
            RenewResponse::Extended { .. }
        ));
        let other = attempt(Duration::from_secs(60));
        assert!(matches!(
            ask(&b, &other).await,
            Ok(AcquireResponse::Busy(_)) | Err(_)
        ));
        assert!(let_go(&a, &hold, granted).await);
    }
    // Only the refusals among the forty calls may have waited for the hanging node.
    assert!(
        start.elapsed() < 10 * (NODE_TIMEOUT + SLACK),
        "{:?}",
        start.elapsed()
    );
    let token = FencingToken::try_new(9).unwrap();
    let key = Key::try_new("key/a").unwrap();
    assert_eq!(a.fence(&key, token).await.unwrap(), FenceResult::Newest);
    let findings = b.check().await.unwrap();
    assert!(
        findings
            .iter()
            .any(|found| found.reason == "NodesDown" && !found.is_fatal),
        "{findings:?}"
    );
    nodes[4].resume();
}

/// L1: a grant that arrives after its validity has passed is not used, even if all nodes agree.
#[tokio::test]
async fn a_late_grant_is_released() {
    let nodes = RedisNodes::start(3);
    let (clock, hand) = Clock::manual();
    let namespace = Namespace::try_new("faults").unwrap();
    let scope = Scope::of(&namespace, &PolicyName::try_new("redlock").unwrap());
    let config = RedlockConfig {
        max_ttl: Ttl::MIN,
        node_timeout: Some(PATIENCE),
        ..RedlockConfig::new(nodes.urls())
    };
    let a = Redlock::new(config, scope, 1, clock).unwrap();
    drop(a.check().await);
    let hold = attempt(Duration::from_secs(60));
    let mut call = Box::pin(ask(&a, &hold));
    assert!(futures::poll!(&mut call).is_pending());
    hand.advance(Deadline::validity(hold.ttl));
    let error = call.await.unwrap_err();
    assert_eq!(error.outcome(), CallOutcome::NotApplied, "{error}");
    until("nothing is left", || !nodes.iter().any(is_there)).await;
}

/// L2: with three of five nodes down or hanging, a call fails within the timeout of one node, and leaves nothing on the
/// others.
#[tokio::test]
async fn three_of_five_nodes_down_are_an_error_at_once() {
    let nodes = RedisNodes::start(5);
    let a = backend(nodes.urls(), Duration::from_millis(100)).await;
    nodes[0].kill();
    nodes[1].pause();
    nodes[2].pause();
    let hold = attempt(Duration::from_secs(60));
    let start = Instant::now();
    let error = ask(&a, &hold).await.unwrap_err();
    let took = start.elapsed();
    assert!(took < NODE_TIMEOUT + SLACK, "{took:?}");
    assert_eq!(error.outcome(), CallOutcome::Unknown, "{error}");
    assert!(!is_there(&nodes[3]) && !is_there(&nodes[4]));
    // The hanging node executes the call when it resumes, and then the compensation.
    nodes[1].resume();
    nodes[2].resume();
    sleep(Duration::from_millis(100)).await;
    until("partial keys are deleted", || {
        !nodes[1..].iter().any(is_there)
    })
    .await;
    let start = Instant::now();
    while !matches!(
        ask(&a, &attempt(Duration::from_secs(60))).await,
        Ok(AcquireResponse::Granted(_))
    ) {
        assert!(start.elapsed() < SLACK * 5, "it is not free after the heal");
    }
}

/// L2: a call that was cancelled while servers hung never results in a hold, once its abandonment is settled.
#[tokio::test]
async fn an_attempt_at_hung_servers_is_settled_by_a_majority() {
    let nodes = RedisNodes::start(5);
    let a = backend(nodes.urls(), Duration::from_millis(100)).await;
    let abandon = |of: &AcquireRequest| AbandonRequest {
        key: of.key.clone(),
        hold: of.hold,
        mode: of.mode,
        ttl: of.ttl,
    };
    for node in &nodes[..3] {
        node.pause();
    }
    let hold = attempt(Duration::from_secs(60));
    ask(&a, &hold).await.unwrap_err();
    let unsettled = a.abandon(&abandon(&hold)).await.unwrap();
    assert_eq!(unsettled, AbandonResponse::Unsettled, "two are no majority");
    nodes[0].resume();
    let start = Instant::now();
    while a.abandon(&abandon(&hold)).await.unwrap() != AbandonResponse::Settled {
        assert!(start.elapsed() < PATIENCE);
    }
    nodes[1].resume();
    nodes[2].resume();
    let b = backend(nodes.urls(), Duration::from_millis(100)).await;
    take(&b, &attempt(Duration::from_secs(60))).await;
}

/// L3: A holds at {1,2,3}, and 3 restarts without data. B, which reaches only {3,4,5}, is refused until 3 has been
/// running for maxTtl, which is after the end of A's hold.
#[tokio::test]
async fn a_node_that_restarted_empty_does_not_count_at_first() {
    let max_ttl = Duration::from_secs(4);
    let nodes = RedisNodes::start(5);
    until("all have been up for long enough", || {
        nodes.iter().all(|node| uptime(node) > 6)
    })
    .await;
    let urls = nodes.urls();
    let of_a = [&urls[0], &urls[1], &urls[2], &nobody(), &nobody()].map(Clone::clone);
    let of_b = [&nobody(), &nobody(), &urls[2], &urls[3], &urls[4]].map(Clone::clone);
    let a = backend(of_a.to_vec(), max_ttl).await;
    let b = backend(of_b.to_vec(), max_ttl).await;
    let hold = attempt(max_ttl);
    let asked = Instant::now();
    let first = take(&a, &hold).await;
    let over = asked + Deadline::validity(hold.ttl);
    nodes[2].kill();
    nodes[2].start_again();
    assert!(!is_there(&nodes[2]), "it is empty");
    let mut refused = 0;
    let second = loop {
        match ask(&b, &attempt(max_ttl)).await {
            Ok(AcquireResponse::Granted(granted)) => break granted,
            other => {
                refused += 1;
                if let Err(error) = other {
                    assert!(!error.to_string().is_empty());
                }
            }
        }
        assert!(asked.elapsed() < PATIENCE, "it never counts again");
        sleep(Duration::from_millis(20)).await;
    };
    assert!(Instant::now() >= over, "two believe");
    assert!(refused > 10, "only {refused} tries");
    assert!(second.token > first.token);
    assert!(uptime(&nodes[2]) >= max_ttl.as_secs());
}

/// Two nodes have different numbers. The second phase writes one token to a majority, and the next one is larger.
#[tokio::test]
async fn tokens_that_differ_are_raised_to_one() {
    let nodes = RedisNodes::start(3);
    let ahead = 4_000_000_000_000_u64;
    set_token(&nodes[0], ahead);
    set_token(&nodes[1], ahead + 7);
    let urls = nodes.urls();
    let a = backend(urls.clone(), Duration::from_millis(100)).await;
    let mut last = 0;
    for round in 0..6 {
        // A different node is down each time, so that majorities overlap in only one node.
        nodes[round % 3].pause();
        let hold = attempt(Duration::from_secs(60));
        let granted = take(&a, &hold).await;
        assert!(granted.token.get() > last, "{} after {last}", granted.token);
        let previous = granted.previous.map_or(0, BackendToken::get);
        assert!(previous >= last, "{previous} is reported after {last}");
        last = granted.token.get();
        let_go(&a, &hold, granted).await;
        nodes[round % 3].resume();
    }
    assert!(last > ahead);
}

/// The cost of a cold cycle: one script call on each node for each of its two calls.
#[tokio::test]
async fn a_cold_cycle_is_two_commands_a_node() {
    let nodes = RedisNodes::start(5);
    let a = backend(nodes.urls(), Duration::from_millis(100)).await;
    let warm = attempt(Duration::from_secs(60));
    let granted = take(&a, &warm).await;
    let_go(&a, &warm, granted).await;
    // The first call of each script fails and is repeated with its text, which on a slow node may happen after the
    // cycle. The check uses the third script.
    until("every node has the three scripts", || {
        nodes.iter().all(|node| node.calls("eval") >= 3)
    })
    .await;
    for node in nodes.iter() {
        let _: String = node.run(&["CONFIG", "RESETSTAT"]);
    }
    for n in 0..50 {
        let hold = AcquireRequest {
            key: Key::try_new(&format!("fresh/{n}")).unwrap(),
            ..attempt(Duration::from_secs(60))
        };
        let granted = take(&a, &hold).await;
        assert!(let_go(&a, &hold, granted).await);
    }
    for node in nodes.iter() {
        let expected = 50 * BackendProfile::REDLOCK.round_trips as u64;
        until("all calls have arrived", || {
            node.calls("evalsha") >= expected
        })
        .await;
        assert_eq!((node.calls("evalsha"), node.calls("eval")), (expected, 0));
        assert_eq!(node.calls("publish"), 0);
    }
}
