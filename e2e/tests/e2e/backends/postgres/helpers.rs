//! Helpers of these tests: running backends, requests, and a process that holds a key.

use std::{
    sync::{Arc, Mutex, mpsc},
    thread,
    time::Duration,
};

use pawl_backends::{
    Scope,
    postgres::{Credentials, Postgres, PostgresConfig, PostgresMode},
};
use pawl_e2e::server::{
    Program,
    holder::Holder,
    postgres::{PostgresServer, config},
    wire::Wire,
};
use pawl_lock::{
    Backend, BackendError, HoldId, Key, Owner, Ttl,
    backend::{
        AbandonRequest, AcquireRequest, AcquireResponse, BackendEvent, CallOutcome, ErrorCategory,
        EventHandler, HoldGrant, QueueEntry, ReleaseRequest, RenewRequest, RenewResponse,
    },
    lease::{LockMode, QueueOrder},
};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep, timeout},
};

pub(crate) const PATIENCE: Duration = Duration::from_secs(10);
pub(crate) const MODES: [PostgresMode; 2] = [PostgresMode::Advisory, PostgresMode::Row];
const SCOPE: &str = "test";

/// A running backend, with the events that it sent.
pub(crate) struct Sidecar {
    pub(crate) backend: Arc<Postgres>,
    recorder: Arc<Recorder>,
    _run: JoinSet<()>,
}

#[derive(Default)]
struct Recorder(Mutex<Vec<BackendEvent>>);

impl EventHandler for Recorder {
    fn notify(&self, event: BackendEvent) {
        self.0.lock().unwrap().push(event);
    }
}

impl Sidecar {
    pub(crate) fn at(server: &PostgresServer, mode: PostgresMode) -> Self {
        Self::with(config(&server.url(), mode, &scope()))
    }

    /// A sidecar whose calls wait for a row that [`lock_row`] locks.
    pub(crate) fn patient(server: &PostgresServer, mode: PostgresMode) -> Self {
        let mut config = config(&server.url(), mode, &scope());
        config.ttl = config.max_ttl;
        Self::with(config)
    }

    pub(crate) fn with(config: PostgresConfig) -> Self {
        let backend = Arc::new(Postgres::new(config));
        let recorder = Arc::new(Recorder::default());
        let mut run = JoinSet::new();
        run.spawn(backend.clone().run(recorder.clone()));
        Self {
            backend,
            recorder,
            _run: run,
        }
    }

    pub(crate) async fn take(&self, request: &AcquireRequest) -> HoldGrant {
        let start = Instant::now();
        loop {
            match timeout(PATIENCE, self.backend.acquire(request)).await {
                Ok(Ok(AcquireResponse::Granted(granted))) => return granted,
                other => assert!(start.elapsed() < PATIENCE, "not granted: {other:?}"),
            }
            sleep(Duration::from_millis(5)).await;
        }
    }

    pub(crate) async fn is_busy(&self, request: &AcquireRequest) -> bool {
        matches!(
            self.backend.acquire(request).await,
            Ok(AcquireResponse::Busy(_))
        )
    }

    /// Renews, and repeats the call after an error, because the connection may have to be opened again.
    pub(crate) async fn renew(
        &self,
        request: &AcquireRequest,
        granted: HoldGrant,
    ) -> RenewResponse {
        let start = Instant::now();
        loop {
            match self.backend.renew(&renewal(request, granted)).await {
                Ok(renewed) => return renewed,
                Err(error) => assert!(start.elapsed() < PATIENCE, "{error}"),
            }
            sleep(Duration::from_millis(5)).await;
        }
    }

    pub(crate) async fn wait_for(&self, matches: impl Fn(&BackendEvent) -> bool) {
        let start = Instant::now();
        while !self.recorder.0.lock().unwrap().iter().any(&matches) {
            assert!(start.elapsed() < PATIENCE, "the event was not received");
            sleep(Duration::from_millis(2)).await;
        }
    }

    pub(crate) fn has_lost_a_session(&self) -> bool {
        let events = self.recorder.0.lock().unwrap();
        events
            .iter()
            .any(|event| matches!(event, BackendEvent::SessionLost { .. }))
    }
}

pub(crate) fn scope() -> Scope {
    Scope::with_prefix(SCOPE).unwrap()
}

pub(crate) const EXTENDED: RenewResponse = RenewResponse::Extended {
    wanted: None,
    token: None,
    valid_for: None,
};

/// A configuration that connects as the superuser.
pub(crate) fn at(url: &str, mode: PostgresMode) -> PostgresConfig {
    config(url, mode, &scope())
}

pub(crate) fn as_user(
    mut config: PostgresConfig,
    user: &'static str,
    password: &'static str,
) -> PostgresConfig {
    config.credentials = Arc::new(move || {
        Ok(Credentials {
            username: Some(user.to_owned()),
            password: Some(password.to_owned()),
        })
    });
    config
}

pub(crate) fn key(name: &str) -> Key {
    Key::try_new(name).unwrap()
}

pub(crate) fn ttl(ttl: Duration) -> Ttl {
    Ttl::try_new(ttl).unwrap()
}

/// A try-lock whose ttl does not expire during a test.
pub(crate) fn attempt(name: &str) -> AcquireRequest {
    AcquireRequest {
        key: key(name),
        hold: HoldId::from_bits(rand::random()),
        mode: LockMode::Exclusive,
        ttl: ttl(Duration::from_secs(60)),
        order: QueueOrder::Fifo,
        queue_entry: None,
        lock_delay: Duration::ZERO,
        may_idle: false,
        owner: Owner::try_new("somebody").unwrap(),
    }
}

pub(crate) fn waiting(name: &str) -> AcquireRequest {
    AcquireRequest {
        queue_entry: Some(QueueEntry {
            age: Duration::ZERO,
            ttl: Duration::from_secs(60),
            sequence: 0,
        }),
        ..attempt(name)
    }
}

pub(crate) fn renewal(request: &AcquireRequest, granted: HoldGrant) -> RenewRequest {
    RenewRequest {
        needs_new_token: false,
        is_confirming: false,
        key: request.key.clone(),
        hold: request.hold,
        mode: request.mode,
        token: granted.token,
        ttl: request.ttl,
        owner: request.owner.clone(),
    }
}

pub(crate) fn release(request: &AcquireRequest, granted: HoldGrant) -> ReleaseRequest {
    ReleaseRequest {
        remaining_min_hold: Duration::ZERO,
        key: request.key.clone(),
        hold: request.hold,
        mode: request.mode,
        token: granted.token,
        next: None,
    }
}

pub(crate) fn abandonment(request: &AcquireRequest) -> AbandonRequest {
    AbandonRequest {
        key: request.key.clone(),
        hold: request.hold,
        mode: request.mode,
        ttl: request.ttl,
    }
}

pub(crate) const HOLDER: &str = env!("CARGO_BIN_EXE_postgres-holder");

pub(crate) fn holder(server: &PostgresServer, mode: &str, name: &str, ttl: Duration) -> Holder {
    holder_at(&server.url(), mode, name, ttl)
}

pub(crate) fn holder_at(url: &str, mode: &str, name: &str, ttl: Duration) -> Holder {
    let program = Program {
        name: HOLDER,
        install: "cargo build --workspace --bins",
    };
    let ttl = ttl.as_millis().to_string();
    Holder::start(program, [url, mode, SCOPE, name, &ttl])
}

/// A holder whose packets to the server pass through `wire`.
pub(crate) fn far_holder(
    wire: &Wire,
    server: &PostgresServer,
    name: &str,
    ttl: Duration,
) -> Holder {
    let program = Program {
        name: "ip",
        install: "apt-get install iproute2",
    };
    let (url, ttl) = (server.url(), ttl.as_millis().to_string());
    let arguments = [&*url, "Advisory", SCOPE, name, &ttl];
    Holder::start(program, wire.far(HOLDER).into_iter().chain(arguments))
}

/// A sidecar whose runtime is blocked: its connections stay open, but it neither reads nor writes.
pub(crate) struct Stopped {
    go_on: mpsc::Sender<()>,
    thread: thread::JoinHandle<Vec<RenewResponse>>,
}

impl Stopped {
    /// Acquires these keys with their ttls, then blocks the runtime.
    pub(crate) fn holding(config: PostgresConfig, keys: &[(&str, Duration)]) -> Self {
        let requests: Vec<AcquireRequest> = keys
            .iter()
            .map(|(name, lasts)| AcquireRequest {
                ttl: ttl(*lasts),
                ..attempt(name)
            })
            .collect();
        let (holds, held) = mpsc::channel();
        let (go_on, goes_on) = mpsc::channel();
        let thread = thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()
                .unwrap();
            let mut grants = Vec::new();
            let sidecar = runtime.block_on(async {
                let sidecar = Sidecar::with(config);
                for request in &requests {
                    grants.push(sidecar.take(request).await);
                }
                // Its session shows the holds meanwhile.
                sleep(Duration::from_millis(200)).await;
                sidecar
            });
            holds.send(()).unwrap();
            // The runtime polls no task until the next `block_on`.
            goes_on.recv().unwrap();
            runtime.block_on(async {
                let mut renewed = Vec::new();
                for (request, granted) in requests.iter().zip(grants) {
                    renewed.push(sidecar.renew(request, granted).await);
                }
                renewed
            })
        });
        held.recv().expect("it takes the keys");
        Self { go_on, thread }
    }

    /// Resumes the runtime, and returns the result of one renewal for each hold.
    pub(crate) fn renews(self) -> Vec<RenewResponse> {
        self.go_on.send(()).unwrap();
        self.thread.join().expect("it is answered")
    }
}

/// Waits until a condition holds.
pub(crate) async fn until(what: &str, is_so: impl Fn() -> bool) {
    let start = Instant::now();
    while !is_so() {
        assert!(start.elapsed() < PATIENCE, "{what}");
        sleep(Duration::from_millis(5)).await;
    }
}

/// Waits until the server has exactly this many advisory locks.
pub(crate) async fn until_locks(server: &PostgresServer, count: usize) {
    let start = Instant::now();
    while locks(server) != count {
        let held = "SELECT pid, mode, objid FROM pg_locks WHERE locktype = 'advisory'";
        assert!(start.elapsed() < PATIENCE, "{:?}", server.sql(held));
        sleep(Duration::from_millis(5)).await;
    }
}

/// Keeps the row of a key locked for a second, as a slow call does. The thread ends after it is unlocked.
pub(crate) async fn lock_row(
    server: &Arc<PostgresServer>,
    key: &Key,
) -> thread::JoinHandle<Vec<String>> {
    let locked = format!(
        "BEGIN; SELECT 'locked' FROM pawl.locks WHERE key = '{key}' FOR UPDATE; \
         DO $$ BEGIN PERFORM pg_sleep(60); EXCEPTION WHEN query_canceled THEN NULL; END $$; SELECT pg_sleep(1); COMMIT"
    );
    let locker = Arc::clone(server);
    let locker = thread::spawn(move || locker.sql(&locked));
    // The second begins when the lock is seen, because a busy machine may need as long to start `psql`.
    let is_locked = "SELECT count(pg_cancel_backend(pid)) FROM pg_stat_activity \
                     WHERE wait_event = 'PgSleep' AND query LIKE 'BEGIN%'";
    while server.sql(is_locked) != ["1"] {
        sleep(Duration::from_millis(10)).await;
    }
    locker
}

/// The statement of an exclusive acquire as a sidecar makes it. It answers `granted`, `busy`, or the error.
pub(crate) fn acquire_sql(key: &str, hold: u32, age: &str) -> String {
    let first = format!("'s', '{key}', '{hold:032}', 60000, false, 'me', 'c', 9000000000000000");
    format!(
        "SELECT FROM pawl.enter_epoch(60000) OFFSET 1; \
         SELECT coalesce(a ->> 'error', CASE WHEN a -> 'token' IS NULL THEN 'busy' ELSE 'granted' END) FROM (SELECT \
         coalesce(pawl.acquire_free({first}), pawl.acquire_any({first}, false, true, {age}, 60000, 0))::json AS a) call;"
    )
}

/// Runs `call` while another transaction has made `change`, and commits that when the call waits for it.
pub(crate) fn during(server: &PostgresServer, change: &str, call: &str) -> Vec<String> {
    let wait = "DO $$ BEGIN FOR n IN 1..1000 LOOP EXIT WHEN EXISTS (SELECT FROM pg_locks WHERE NOT granted); \
                PERFORM set_config('application_name', 'changed', true), pg_sleep(0.01); END LOOP; END $$;";
    thread::scope(|scope| {
        scope.spawn(|| server.sql(&format!("BEGIN; {change} {wait} COMMIT")));
        let changed = "SELECT count(*) FROM pg_stat_activity WHERE application_name = 'changed'";
        while server.sql(changed) != ["1"] {
            thread::sleep(Duration::from_millis(10));
        }
        server.sql(call)
    })
}

/// The number of advisory locks on the server.
pub(crate) fn locks(server: &PostgresServer) -> usize {
    let count = server.sql("SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND granted");
    count[0].parse().expect("it is a number")
}

pub(crate) async fn take(backend: &Postgres, request: &AcquireRequest) -> HoldGrant {
    match backend.acquire(request).await {
        Ok(AcquireResponse::Granted(granted)) => granted,
        other => panic!("not granted: {other:?}"),
    }
}

pub(crate) async fn let_go(backend: &Postgres, request: &AcquireRequest, granted: HoldGrant) {
    let released = backend.release(&release(request, granted)).await;
    assert!(released.expect("it is answered").was_owner);
}

/// Acquires, renews and releases a key, and checks that a second acquire is refused meanwhile.
pub(crate) async fn works(config: PostgresConfig) {
    let [a, b] = [(); 2].map(|()| Postgres::new(config.clone()));
    let request = attempt("works");
    let granted = take(&a, &request).await;
    let busy = b.acquire(&attempt("works")).await;
    assert!(matches!(busy, Ok(AcquireResponse::Busy(_))), "{busy:?}");
    assert_eq!(
        a.renew(&renewal(&request, granted)).await.unwrap(),
        EXTENDED
    );
    let_go(&a, &request, granted).await;
    let next = attempt("works");
    let granted = take(&b, &next).await;
    let_go(&b, &next, granted).await;
}

/// The error of an acquire that must fail without an effect.
pub(crate) async fn fails(config: PostgresConfig, category: ErrorCategory) -> BackendError {
    let backend = Postgres::new(config);
    let error = backend
        .acquire(&attempt("k"))
        .await
        .expect_err("it cannot work");
    assert_eq!(
        (error.category(), error.outcome()),
        (category, CallOutcome::NotApplied),
        "{error}"
    );
    error
}
