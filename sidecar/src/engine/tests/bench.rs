//! The harness for the engine's tests.

use std::{
    cell::Cell,
    collections::BTreeMap,
    future::Future,
    pin::Pin,
    rc::Rc,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    task::{Context, Poll, Waker},
    time::Duration,
};

use pawl_backends::memory::{Memory, MemoryStore};
use pawl_crds::Chosen;
use pawl_kit::{
    admin::{Readiness, StatusSource},
    clock::{Clock, ManualClockHandle},
    drain::Drain,
};
use pawl_lock::{
    Backend, BackendError, FencingToken, Key, Owner,
    backend::{
        AbandonRequest, AbandonResponse, AcquireRequest, AcquireResponse, BackendProfile,
        CallOutcome, ErrorCategory, EventHandler, FenceResult, Finding, KeyInspection, Mark,
        NewMark, ReleaseRequest, ReleaseResponse, RenewRequest, RenewResponse,
    },
};
use prometheus::{Registry, TextEncoder};
use tokio::{sync::Notify, task::LocalSet};

use crate::{
    engine::{
        AcquireOptions, Applied, BackendConfig, Config, Engine, EngineError, EngineFailure,
        LeaseInfo, Limits, OnTerm, OpenError, Opener, Origin, Policy, PolicySettings,
        ShutdownOptions, WaiterHandle,
    },
    metrics::{Metrics, Operation},
    policy,
};

/// How the scripted backend responds to a call.
#[derive(Clone, Debug, Default)]
pub(super) enum Answer {
    /// Forward the call to the memory backend.
    #[default]
    Pass,
    /// Never respond. The call has no effect.
    Silence,
    /// Forward the call once the gate is open.
    Late(Arc<Gate>),
    /// Forward the call, but never deliver its response.
    Swallow,
    /// Return an error. The call has no effect.
    Fail(ErrorCategory, CallOutcome),
}

/// Blocks calls until it is opened.
#[derive(Debug, Default)]
pub(super) struct Gate {
    open: AtomicBool,
    opened: Notify,
}

impl Gate {
    pub(super) fn open(&self) {
        self.open.store(true, Ordering::Relaxed);
        self.opened.notify_waiters();
    }

    async fn passed(&self) {
        while !self.open.load(Ordering::Relaxed) {
            self.opened.notified().await;
        }
    }
}

/// Controls how the backend of one sidecar responds, and counts its calls.
#[derive(Debug, Default)]
pub(super) struct Script {
    answers: Mutex<BTreeMap<&'static str, Answer>>,
    calls: [AtomicU64; Operation::ALL.len()],
    /// The findings that health checks return.
    pub(super) findings: Mutex<Vec<Finding>>,
}

impl Script {
    /// Sets how the backend responds to calls of one operation.
    pub(super) fn set(&self, operation: Operation, answer: Answer) {
        self.answers
            .lock()
            .unwrap()
            .insert(operation.as_str(), answer);
    }

    /// Sets how the backend responds to all calls.
    pub(super) fn set_all(&self, answer: &Answer) {
        for operation in Operation::ALL {
            self.set(operation, answer.clone());
        }
    }

    /// Returns the number of calls of an operation so far.
    pub(super) fn calls(&self, operation: Operation) -> u64 {
        self.calls[operation as usize].load(Ordering::Relaxed)
    }

    /// Counts a call, and runs or fails it as the script says.
    async fn play<T>(
        &self,
        operation: Operation,
        call: impl Future<Output = Result<T, BackendError>>,
    ) -> Result<T, BackendError> {
        self.calls[operation as usize].fetch_add(1, Ordering::Relaxed);

        let answer = self
            .answers
            .lock()
            .unwrap()
            .get(operation.as_str())
            .cloned();
        match answer.unwrap_or_default() {
            Answer::Pass => call.await,
            Answer::Silence => std::future::pending().await,
            Answer::Late(gate) => {
                gate.passed().await;
                call.await
            }
            Answer::Swallow => {
                let _ = call.await;
                std::future::pending().await
            }
            Answer::Fail(category, outcome) => {
                Err(BackendError::new(category, outcome, "scripted"))
            }
        }
    }
}

/// A memory backend whose calls go through a [`BackendScript`].
struct Scripted {
    script: Arc<Script>,
    memory: Arc<Memory>,
}

#[async_trait::async_trait]
impl Backend for Scripted {
    fn profile(&self) -> BackendProfile {
        self.memory.profile()
    }

    async fn acquire(&self, request: &AcquireRequest) -> Result<AcquireResponse, BackendError> {
        self.script
            .play(Operation::Acquire, self.memory.acquire(request))
            .await
    }

    async fn renew(&self, request: &RenewRequest) -> Result<RenewResponse, BackendError> {
        self.script
            .play(Operation::Renew, self.memory.renew(request))
            .await
    }

    async fn release(&self, request: &ReleaseRequest) -> Result<ReleaseResponse, BackendError> {
        self.script
            .play(Operation::Release, self.memory.release(request))
            .await
    }

    async fn abandon(&self, request: &AbandonRequest) -> Result<AbandonResponse, BackendError> {
        self.script
            .play(Operation::Abandon, self.memory.abandon(request))
            .await
    }

    async fn inspect(&self, key: &Key) -> Result<KeyInspection, BackendError> {
        self.script
            .play(Operation::Inspect, self.memory.inspect(key))
            .await
    }

    async fn fence(&self, key: &Key, token: FencingToken) -> Result<FenceResult, BackendError> {
        self.script
            .play(Operation::Fence, self.memory.fence(key, token))
            .await
    }

    async fn mark(&self, key: &Key, new: Option<NewMark>) -> Result<Option<Mark>, BackendError> {
        self.script
            .play(Operation::Mark, self.memory.mark(key, new))
            .await
    }

    async fn check(&self) -> Result<Vec<Finding>, BackendError> {
        let findings = self.script.findings.lock().unwrap().clone();
        self.script
            .play(Operation::Check, self.memory.check())
            .await?;
        Ok(findings)
    }

    fn run(
        self: Arc<Self>,
        events: Arc<dyn EventHandler>,
    ) -> Pin<Box<dyn Future<Output = ()> + Send>> {
        Arc::clone(&self.memory).run(events)
    }
}

/// Opens scripted memory backends, and refuses all other kinds.
#[derive(Debug)]
struct TestOpener {
    store: Rc<Store>,
    script: Arc<Script>,
}

/// The store that all sidecars of a test share. The wrapper exists to implement `Debug`.
struct Store(MemoryStore);

impl std::fmt::Debug for Store {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("SharedStore")
    }
}

impl Opener for TestOpener {
    fn open(&self, config: &BackendConfig) -> Result<Arc<dyn Backend>, OpenError> {
        match config.spec.chosen() {
            Some(Chosen::Memory(_)) => Ok(Arc::new(Scripted {
                script: Arc::clone(&self.script),
                memory: Arc::new(self.store.0.connect(&config.scope)),
            })),
            _ => Err(OpenError {
                reason: "SecretMissing",
                message: "only memory here".to_owned(),
            }),
        }
    }
}

/// The engine of one sidecar, with everything that a test needs to drive it. Clones share the same
/// engine.
#[derive(Clone)]
pub(super) struct Bench {
    pub(super) engine: Engine,
    pub(super) script: Arc<Script>,
    pub(super) registry: Registry,
    pub(super) readiness: Readiness,
    pub(super) drain: Drain,
    hand: Rc<ManualClockHandle>,
    store: Rc<Store>,
    ending: Rc<Cell<ShutdownOptions>>,
}

/// Builds the settings of a policy from its spec in YAML.
pub(super) fn settings(name: &str, spec: &str) -> PolicySettings {
    let text = format!(
        "apiVersion: pawl.dev/v1alpha1\nkind: LockPolicy\nmetadata: {{name: {name}}}\nspec: {spec}"
    );
    policy::settings(&pawl_crds::parse(&text).unwrap(), Origin::default()).unwrap()
}

pub(super) fn key(text: &str) -> Key {
    Key::try_new(text).unwrap()
}

/// Returns the options for an acquire that waits up to `seconds`.
pub(super) fn wait(seconds: u64) -> AcquireOptions {
    AcquireOptions {
        wait: Some(Duration::from_secs(seconds)),
        ..AcquireOptions::default()
    }
}

/// Polls a future once, and returns its output if it is ready.
pub(super) fn now<F: Future + Unpin>(future: &mut F) -> Option<F::Output> {
    match Pin::new(future).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(output) => Some(output),
        Poll::Pending => None,
    }
}

/// Lets all tasks run until they can make no more progress without the clock advancing. They all
/// run on this thread and do no I/O, so a fixed number of yields is enough.
pub(super) async fn turns() {
    for _ in 0..100 {
        tokio::task::yield_now().await;
    }
}

/// Runs a test against a running engine that has one policy, named `p`, with the given spec.
pub(super) fn on_bench<T: Future<Output = ()>>(spec: &str, test: impl FnOnce(Bench) -> T) {
    let bench = Bench::new(Limits::default());
    bench.apply(vec![settings("p", spec)]);
    bench.run(test);
}

impl Bench {
    pub(super) fn new(limits: Limits) -> Self {
        let (clock, hand) = Clock::manual();
        let store = Rc::new(Store(MemoryStore::new(clock.clone())));
        Self::with(limits, clock, Rc::new(hand), store)
    }

    /// Creates a second sidecar that shares the store and the clock with this one.
    pub(super) fn another(&self) -> Self {
        let clock = self.engine.clock().clone();
        Self::with(
            Limits::default(),
            clock,
            Rc::clone(&self.hand),
            Rc::clone(&self.store),
        )
    }

    fn with(limits: Limits, clock: Clock, hand: Rc<ManualClockHandle>, store: Rc<Store>) -> Self {
        let script = Arc::new(Script::default());
        let registry = Registry::new();
        let readiness = Readiness::new();
        let engine = Engine::new(Config {
            clock,
            identity: Owner::try_new("this-pod").unwrap(),
            limits,
            opener: Box::new(TestOpener {
                store: Rc::clone(&store),
                script: Arc::clone(&script),
            }),
            metrics: Metrics::register(&registry).unwrap(),
            readiness: readiness.clone(),
        });

        Self {
            engine,
            script,
            registry,
            readiness,
            drain: Drain::new(),
            hand,
            store,
            ending: Rc::default(),
        }
    }

    /// Starts the engine on a new runtime, and runs a test against it.
    pub(super) fn run<T: Future<Output = ()>>(&self, test: impl FnOnce(Self) -> T) {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();

        runtime.block_on(LocalSet::new().run_until(async {
            let engine = self.start();
            turns().await;
            test(self.clone()).await;
            engine.abort();
        }));
    }

    /// Spawns the engine's driver.
    pub(super) fn start(&self) -> tokio::task::JoinHandle<Result<(), EngineFailure>> {
        let engine = self.engine.clone();
        let drain = self.drain.signal();
        let ending = self.ending.get();
        tokio::task::spawn_local(async move { engine.run(drain, ending).await })
    }

    /// Sets how the engine shuts down. Must be called before [`Self::start`].
    pub(super) fn set_ending(&self, grace: Duration, on_term: OnTerm) {
        self.ending.set(ShutdownOptions::new(grace, on_term));
    }

    pub(super) fn apply(&self, all: Vec<PolicySettings>) -> Vec<Applied> {
        self.engine.apply(all).into_values().collect()
    }

    pub(super) fn policy(&self) -> Rc<Policy> {
        self.engine.policy("p").unwrap()
    }

    pub(super) fn begin(
        &self,
        name: &str,
        ask: AcquireOptions,
    ) -> Result<WaiterHandle, EngineError> {
        self.engine.begin(&self.policy(), key(name), ask)
    }

    pub(super) fn begin_several(
        &self,
        names: &[&str],
        ask: AcquireOptions,
    ) -> Result<WaiterHandle, EngineError> {
        let keys: Vec<Key> = names.iter().map(|name| key(name)).collect();
        self.engine.begin(&self.policy(), keys, ask)
    }

    /// Acquires a key with the default options, and expects an immediate grant.
    pub(super) fn grant(&self, name: &str) -> LeaseInfo {
        self.try_now(name, AcquireOptions::default()).unwrap()
    }

    /// Acquires a key, and expects the result to be available on the first poll.
    pub(super) fn try_now(
        &self,
        name: &str,
        ask: AcquireOptions,
    ) -> Result<LeaseInfo, EngineError> {
        now(&mut self.begin(name, ask)?).expect("the result should be ready on the first poll")
    }

    /// Advances the clock in steps that are shorter than the timers of the tests, and runs all
    /// tasks after each step.
    pub(super) async fn pass(&self, time: Duration) {
        const STEP: Duration = Duration::from_millis(50);

        let mut left = time;
        while !left.is_zero() {
            let step = left.min(STEP);
            self.hand.advance(step);
            left -= step;
            turns().await;
        }
    }

    pub(super) async fn pass_secs(&self, seconds: u64) {
        self.pass(Duration::from_secs(seconds)).await;
    }

    /// Advances the clock in one step without running any task, as if the process were suspended.
    pub(super) fn leap(&self, time: Duration) {
        self.hand.advance(time);
    }

    /// Returns the number of holders that a key has at the backend.
    pub(super) async fn holders(&self, name: &str) -> usize {
        let scope = settings("p", "{backend: {memory: {}}}").backend.scope;
        let inspection = self
            .store
            .0
            .connect(&scope)
            .inspect(&key(name))
            .await
            .unwrap();
        inspection.holders.len()
    }

    /// Returns the lines of the metrics output that start with `name`.
    pub(super) fn metric(&self, name: &str) -> Vec<String> {
        let text = TextEncoder::new()
            .encode_to_string(&self.registry.gather())
            .unwrap();
        let of_it = |line: &&str| line.starts_with(name);
        text.lines().filter(of_it).map(str::to_owned).collect()
    }

    pub(super) fn status(&self) -> serde_json::Value {
        self.engine.status().status()
    }

    /// Returns the number of slots in the engine.
    pub(super) fn slots(&self) -> usize {
        self.engine.state().slots.len()
    }
}
