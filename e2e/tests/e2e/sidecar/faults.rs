//! Tests what a sidecar's callers observe when the server or the sidecar itself fails.

use std::time::Duration;

use pawl_e2e::{
    http::Stream,
    server::{
        proxy::{Fault, Proxy},
        redis::RedisServer,
    },
    sidecar::{POLICY, Sidecar},
    stalls::Stalls,
};
use rustix::process::Signal;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep, timeout};

use super::caller::{acquire, ask, call, on, redis, until};

/// How late an event may arrive on a busy machine.
const LATE: Duration = Duration::from_millis(500);

/// Acquires a key with an event stream.
async fn hold(sidecar: &Sidecar, key: &str) -> Stream {
    let connection = sidecar.connect().await.unwrap();
    connection.stream(&Sidecar::lock(key), "").await.unwrap()
}

/// Returns the name and the data of the stream's next event.
async fn event(stream: &mut Stream) -> (String, Value) {
    let next = timeout(Duration::from_secs(30), stream.next());
    let (name, data) = next.await.expect("an event arrives").unwrap().unwrap();
    (name, serde_json::from_str(&data).unwrap())
}

/// Reads events until `lost`. Returns that event's data, and how long after the last reported
/// expiry it arrived.
async fn lost(stream: &mut Stream) -> (Value, Duration) {
    let mut until = Instant::now();
    loop {
        let (name, data) = event(stream).await;
        if name == "lost" {
            return (data, until.elapsed());
        }

        let left = data["expiresInMs"].as_u64().unwrap();
        until = Instant::now() + Duration::from_millis(left);
    }
}

/// A callback that injects or removes a fault.
type Step<'a> = &'a dyn Fn();

/// The server hangs, or its responses are dropped. The holder receives `lost` by its deadline, and
/// the next holder gets a larger token.
#[tokio::test(flavor = "multi_thread")]
async fn a_holder_is_notified_of_the_loss_by_its_deadline() {
    let server = redis(&[]);
    let proxy = Proxy::start(server.port()).await;
    let url = format!("redis://127.0.0.1:{}", proxy.port());
    let sidecar = Sidecar::start(&on(&url)).await;

    let silences: [(&str, Step<'_>, Step<'_>); 2] = [
        ("hangs", &|| server.pause(), &|| server.resume()),
        ("swallowed", &|| proxy.set(Fault::SwallowAnswers), &|| {
            proxy.set(Fault::None);
            proxy.cut();
        }),
    ];
    for (key, begin, end) in silences {
        let mut stream = hold(&sidecar, key).await;
        let (name, grant) = event(&mut stream).await;
        assert_eq!(name, "granted");

        begin();
        let stalls = Stalls::from_now();
        let (told, late) = lost(&mut stream).await;
        assert_eq!(told["reason"], "expired", "{key}");
        assert!(
            late < LATE + stalls.sum(),
            "{key}: {late:?} after the last reported expiry"
        );

        let meanwhile = call(&sidecar, "POST", &Sidecar::lock("other"), "").await;
        assert_eq!(
            meanwhile.status, 503,
            "no grant on an unknown outcome: {meanwhile:?}"
        );

        end();
        let next = until(&sidecar, ("POST", &Sidecar::lock(key), ""), 200).await;
        let old = &grant["fencingToken"];
        let new = &next.body["fencingToken"];
        assert!(new.as_u64() > old.as_u64(), "{key}");

        let fence = format!("/v1/fences/{}/{key}", pawl_e2e::sidecar::POLICY);
        let present = |token: &Value| format!("{{\"fencingToken\":{token}}}");
        assert_eq!(
            call(&sidecar, "POST", &fence, &present(new)).await.status,
            200
        );
        assert_eq!(
            call(&sidecar, "POST", &fence, &present(old)).await.status,
            409
        );
    }
}

/// The server loses a lock, and another sidecar acquires it. The first owner finds out from its
/// confirmed release, and the lost hold is not passed on to the local waiter.
#[tokio::test(flavor = "multi_thread")]
async fn a_confirmed_release_tells_that_the_lock_was_gone() {
    let server = redis(&[]);
    let one = Sidecar::start(&on(&server.url())).await;
    let two = Sidecar::start(&on(&server.url())).await;
    let (lease, _) = acquire(&one, "job", "{\"ttl\":\"30s\"}").await;
    let next = ask(one.api, "POST", &Sidecar::lock("job"), "{\"wait\":\"20s\"}");

    let delete = "for _, key in ipairs(redis.call('KEYS', '*job*')) do redis.call('DEL', key) end";
    let _: () = server.run(&["EVAL", delete, "0"]);
    let (other, _) = acquire(&two, "job", "{\"ttl\":\"5s\"}").await;

    let release = format!("{lease}?confirm=true");
    for _ in 0..2 {
        let lost = call(&one, "DELETE", &release, "").await;
        assert_eq!(
            (lost.status, &lost.body["reason"]),
            (410, &"not_owner".into()),
            "{lost:?}"
        );
    }

    let shown = call(&two, "GET", &other, "").await;
    assert_eq!(
        shown.status, 200,
        "the second sidecar still has the lock: {shown:?}"
    );
    assert_eq!(call(&two, "DELETE", &other, "").await.status, 204);
    let next = next.answer().await;
    assert_eq!(next.status, 200, "{next:?}");
}

/// A caller disconnects while its acquire hangs. When the server resumes, the acquire is undone
/// immediately, so the next caller does not have to wait for the ttl.
#[tokio::test(flavor = "multi_thread")]
async fn an_acquire_that_hung_does_not_block_others_after_the_recovery() {
    let server = redis(&[]);
    let one = Sidecar::start(&on(&server.url())).await;
    let two = Sidecar::start(&on(&server.url())).await;
    let body = "{\"ttl\":\"30s\",\"wait\":\"20s\"}";

    server.pause();
    let asked = ask(one.api, "POST", &Sidecar::lock("k"), body);
    sleep(Duration::from_secs(1)).await;
    drop(asked);

    server.resume();
    let resumed_at = Instant::now();
    let stalls = Stalls::from_now();
    let next = call(&two, "POST", &Sidecar::lock("k"), body).await;
    assert_eq!(next.status, 200, "{next:?}");
    let took = resumed_at.elapsed();
    assert!(
        took < Duration::from_secs(1) + LATE + stalls.sum(),
        "the acquire took {took:?}"
    );
}

/// A restarted sidecar does not know the lease IDs from before it was killed. Their keys stay
/// locked until the reported expiry.
#[tokio::test(flavor = "multi_thread")]
async fn a_restarted_sidecar_adopts_nothing() {
    let server = redis(&[]);
    let spec = on(&server.url());
    let mut sidecar = Sidecar::start(&spec).await;
    let asked = Instant::now();
    let (lease, token) = acquire(&sidecar, "k", "{\"ttl\":\"4s\"}").await;

    sidecar.start_again().await;
    for (method, path) in [
        ("GET", lease.clone()),
        ("DELETE", lease.clone()),
        ("POST", format!("{lease}/renew")),
    ] {
        let answer = call(&sidecar, method, &path, "").await;
        assert_eq!(
            (answer.status, &answer.body["code"]),
            (404, &"unknown_lease".into())
        );
    }

    let (_, next) = acquire(&sidecar, "k", "{\"wait\":\"20s\"}").await;
    assert!(next > token);
    let after = asked.elapsed();
    assert!(
        after >= Duration::from_millis(3_900),
        "granted after {after:?}, before the reported expiry"
    );
}

/// A sidecar was paused for longer than the ttl. Once it resumes, it reports its leases as lost
/// right away, both in responses and on streams.
#[tokio::test(flavor = "multi_thread")]
async fn the_first_answer_after_a_stop_is_lost() {
    let server = redis(&[]);
    let sidecar = Sidecar::start(&on(&server.url())).await;
    let (lease, _) = acquire(&sidecar, "k", "").await;
    let mut stream = hold(&sidecar, "s").await;
    assert_eq!(event(&mut stream).await.0, "granted");

    sidecar.signal(Signal::STOP);
    let requests: Vec<_> = [
        ("GET", lease.clone()),
        ("POST", format!("{lease}/renew")),
        ("DELETE", lease),
    ]
    .map(|(method, path)| ask(sidecar.api, method, &path, ""))
    .into();
    sleep(Duration::from_millis(2_500)).await;
    sidecar.signal(Signal::CONT);

    for request in requests {
        let answer = request.answer().await;
        assert_eq!(
            (answer.status, &answer.body["code"]),
            (410, &"lease_lost".into())
        );
    }

    let mut next = event(&mut stream).await;
    while next.0 == "renewed" {
        // This event was sent before the pause, but is read only now.
        next = event(&mut stream).await;
    }
    assert_eq!(next.0, "lost");
}

/// Waits until `/readyz` lists exactly these concerns, each given as `[name, reason]`. Asserts that
/// the sidecar stays ready the whole time.
async fn until_ready_with(sidecar: &Sidecar, concerns: &[Value]) {
    let start = Instant::now();
    loop {
        let ready = ask(sidecar.admin, "GET", "/readyz", "").answer().await;
        assert_eq!(ready.status, 200, "{ready:?}");
        let told = ready.body["concerns"].as_array().unwrap().iter();
        let told = told.map(|concern| {
            let reason = concern["reason"].as_str().unwrap();
            json!([concern["name"], reason.split(": ").next()])
        });
        if told.eq(concerns.iter().cloned()) {
            return;
        }

        assert!(start.elapsed() < Duration::from_secs(40), "{ready:?}");
        sleep(Duration::from_millis(20)).await;
    }
}

/// A sidecar whose backend is down keeps running, stays ready, reports the failure, and recovers by
/// itself.
#[tokio::test(flavor = "multi_thread")]
async fn a_backend_that_is_down_at_startup_is_reported_and_reconnected() {
    let server: RedisServer = redis(&[]);
    server.kill();
    let sidecar = Sidecar::start(&on(&server.url())).await;

    let refused = call(&sidecar, "POST", &Sidecar::lock("k"), "").await;
    assert_eq!(refused.status, 503, "{refused:?}");
    assert!(refused.head.contains("\r\nretry-after: "), "{refused:?}");
    let live = ask(sidecar.admin, "GET", "/livez", "").answer().await;
    assert_eq!(live.status, 200);
    let concern = json!([format!("policy/{POLICY}"), "Unreachable"]);
    until_ready_with(&sidecar, &[concern]).await;
    let status = ask(sidecar.admin, "GET", "/status", "").answer().await.body;
    let policy = &status["policies"][0];
    assert!(
        policy.to_string().contains("Unavailable") || policy.to_string().contains("Unreachable"),
        "{policy}"
    );

    server.start_again();
    until(&sidecar, ("POST", &Sidecar::lock("k"), ""), 200).await;
    until_ready_with(&sidecar, &[]).await;
}
