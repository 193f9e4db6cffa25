//! Helpers of the tests.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use pawl_backends::{
    Scope,
    etcd::{Etcd, EtcdConfig, Login},
};
use pawl_e2e::server::etcd::{EtcdOptions, EtcdServer};
use pawl_kit::{clock::Clock, secrets::Secret};
use pawl_lock::{
    Backend, BackendError, HoldId, Key, Owner, Ttl,
    backend::{
        AbandonRequest, AcquireRequest, AcquireResponse, BackendEvent, EventHandler, HoldGrant,
        QueueEntry, ReleaseRequest, RenewRequest, RenewResponse,
    },
    lease::{LockMode, QueueOrder},
};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep, timeout},
};

pub(crate) const PATIENCE: Duration = Duration::from_secs(20);

/// A backend that runs, and the events that it sent.
pub(crate) struct Sidecar {
    pub(crate) backend: Arc<dyn Backend>,
    events: Arc<Recorder>,
    run: JoinSet<()>,
}

#[derive(Default)]
struct Recorder(Mutex<Vec<BackendEvent>>);

impl EventHandler for Recorder {
    fn notify(&self, event: BackendEvent) {
        self.0.lock().unwrap().push(event);
    }
}

pub(crate) fn server(flags: &[&str]) -> EtcdServer {
    EtcdServer::start_with(EtcdOptions {
        flags: flags.iter().map(|flag| (*flag).to_owned()).collect(),
        ..EtcdOptions::default()
    })
}

pub(crate) fn config(url: impl Into<String>) -> EtcdConfig {
    let scope = Scope::with_prefix("faults").unwrap();
    EtcdConfig::new(vec![url.into()], scope, Clock::system())
}

pub(crate) fn login(username: &str, password: &str) -> Login {
    Login {
        username: username.to_owned(),
        password: Secret::new(password.to_owned()),
    }
}

pub(crate) fn attempt(ttl: u64) -> AcquireRequest {
    AcquireRequest {
        key: Key::try_new("key/a").unwrap(),
        hold: HoldId::from_bits(rand::random()),
        mode: LockMode::Exclusive,
        ttl: Ttl::try_new(Duration::from_secs(ttl)).unwrap(),
        order: QueueOrder::Fifo,
        queue_entry: None,
        lock_delay: Duration::ZERO,
        may_idle: false,
        owner: Owner::try_new("somebody").unwrap(),
    }
}

/// An attempt with a place in the queue.
pub(crate) fn waiting(ttl: u64) -> AcquireRequest {
    AcquireRequest {
        queue_entry: Some(QueueEntry {
            age: Duration::ZERO,
            ttl: Duration::from_secs(3),
            sequence: 0,
        }),
        ..attempt(ttl)
    }
}

/// The same for another key.
pub(crate) fn on_key(name: &str, request: AcquireRequest) -> AcquireRequest {
    let key = Key::try_new(name).unwrap();
    AcquireRequest { key, ..request }
}

pub(crate) fn release(of: &AcquireRequest, granted: HoldGrant) -> ReleaseRequest {
    ReleaseRequest {
        remaining_min_hold: Duration::ZERO,
        key: of.key.clone(),
        hold: of.hold,
        mode: of.mode,
        token: granted.token,
        next: None,
    }
}

pub(crate) fn abandonment(of: &AcquireRequest) -> AbandonRequest {
    AbandonRequest {
        key: of.key.clone(),
        hold: of.hold,
        mode: of.mode,
        ttl: of.ttl,
    }
}

impl Sidecar {
    pub(crate) fn at(url: impl Into<String>) -> Self {
        Self::new(config(url))
    }

    pub(crate) fn new(config: EtcdConfig) -> Self {
        Self::of(Arc::new(Etcd::open(config).unwrap()))
    }

    pub(crate) fn of(backend: Arc<dyn Backend>) -> Self {
        let events = Arc::new(Recorder::default());
        let mut run = JoinSet::new();
        run.spawn(Arc::clone(&backend).run(Arc::clone(&events) as Arc<dyn EventHandler>));
        Self {
            backend,
            events,
            run,
        }
    }

    pub(crate) async fn ask(
        &self,
        request: &AcquireRequest,
    ) -> Result<AcquireResponse, BackendError> {
        let asked = timeout(PATIENCE, Backend::acquire(&*self.backend, request)).await;
        asked.expect("acquire is answered")
    }

    pub(crate) async fn take(&self, request: &AcquireRequest) -> HoldGrant {
        match self.ask(request).await {
            Ok(AcquireResponse::Granted(granted)) => granted,
            other => panic!("not granted: {other:?}"),
        }
    }

    pub(crate) async fn refused(&self, request: &AcquireRequest) {
        let asked = self.ask(request).await;
        assert!(matches!(asked, Ok(AcquireResponse::Busy(_))), "{asked:?}");
    }

    pub(crate) async fn fails(&self, request: &AcquireRequest) -> BackendError {
        match self.ask(request).await {
            Err(error) => error,
            Ok(acquired) => panic!("it does not fail: {acquired:?}"),
        }
    }

    /// Asks until it is granted, over errors.
    pub(crate) async fn take_in_the_end(&self, request: &AcquireRequest) -> HoldGrant {
        let start = Instant::now();
        loop {
            let asked = timeout(Duration::from_secs(1), self.ask(request)).await;
            if let Ok(Ok(AcquireResponse::Granted(granted))) = asked {
                return granted;
            }
            assert!(start.elapsed() < PATIENCE, "still: {asked:?}");
            sleep(Duration::from_millis(20)).await;
        }
    }

    pub(crate) async fn renew(
        &self,
        of: &AcquireRequest,
        granted: HoldGrant,
    ) -> Result<RenewResponse, BackendError> {
        let request = RenewRequest {
            needs_new_token: false,
            is_confirming: false,
            key: of.key.clone(),
            hold: of.hold,
            mode: of.mode,
            token: granted.token,
            ttl: of.ttl,
            owner: of.owner.clone(),
        };
        let renewed = timeout(PATIENCE, Backend::renew(&*self.backend, &request)).await;
        renewed.expect("renew is answered")
    }

    pub(crate) async fn let_go(&self, of: &AcquireRequest, granted: HoldGrant) {
        let released = Backend::release(&*self.backend, &release(of, granted)).await;
        assert!(released.unwrap().was_owner);
    }

    /// Ends the background work, as the engine does when it disconnects an idle backend.
    pub(crate) fn stop_background_work(&mut self) {
        self.run.abort_all();
    }

    /// Forgets the events so far.
    pub(crate) fn forget_events(&self) {
        self.events.0.lock().unwrap().clear();
    }

    /// Waits for the turn of a waiter.
    pub(crate) async fn hears_turn(&self) {
        self.hears(|event| matches!(event, BackendEvent::MayBeFree { .. }))
            .await;
    }

    /// Waits for an event.
    pub(crate) async fn hears(&self, is_it: impl Fn(&BackendEvent) -> bool) {
        let start = Instant::now();
        while !self.events.0.lock().unwrap().iter().any(&is_it) {
            assert!(start.elapsed() < PATIENCE, "the event does not arrive");
            sleep(Duration::from_millis(10)).await;
        }
    }
}
