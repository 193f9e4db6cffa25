//! The open backend of a policy, and the state that the engine keeps for it.

use std::{
    cell::RefCell,
    collections::{HashMap, VecDeque},
    rc::Rc,
    sync::Arc,
    time::Duration,
};

use pawl_lock::{
    Instant, Key,
    slot::{RetentionStats, SlotConfig},
};

use super::{
    EngineError, SlotId,
    calls::client::BackendClient,
    settings::{BackendConfig, OpenedBackend, PolicySettings},
    shared_state::SharedBackendState,
};
use break_hints::BreakHints;
use check_log::CheckLog;
use health::HealthRecord;
use mailbox::Mailbox;
use succession::Succession;

mod break_hints;
pub(super) mod check_log;
pub(super) mod health;
pub(super) mod mailbox;
mod succession;

/// The open backend of a policy, with its slots and its health.
#[derive(Debug)]
pub(crate) struct PolicyBackend {
    /// The configuration that the backend was opened with.
    pub(crate) config: BackendConfig,
    pub(crate) client: Rc<BackendClient>,
    pub(crate) shared: Rc<SharedBackendState>,
    pub(crate) mailbox: Arc<Mailbox>,
    /// The keys for which the supervisor has to look for a request to break a lease.
    pub(crate) break_hints: BreakHints,
    pub(crate) health: RefCell<HealthRecord>,
    pub(crate) checks: CheckLog,
    pub(crate) slots: SlotIndex,
    pub(crate) succession: Succession,
}

/// The slots of one backend.
#[derive(Debug, Default)]
pub(crate) struct SlotIndex {
    pub(crate) by_key: RefCell<HashMap<Key, SlotId>>,
    /// The slots whose last lease or waiter has left, oldest first. These are the candidates for
    /// eviction. An entry may be stale if its slot is in use again or has been dropped.
    pub(crate) spare: RefCell<VecDeque<SlotId>>,
    /// How often retained holds were reused, which decides whether holds are retained.
    pub(crate) retention: RefCell<RetentionStats>,
}

impl SlotIndex {
    pub(crate) fn get(&self, key: &Key) -> Option<SlotId> {
        self.by_key.borrow().get(key).copied()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.by_key.borrow().is_empty()
    }
}

impl PolicyBackend {
    pub(crate) fn new(
        opened: OpenedBackend,
        config: &BackendConfig,
        mailbox: Mailbox,
        shared: Rc<SharedBackendState>,
    ) -> Self {
        let selected = config.spec.selected();
        let server = selected.map_or_else(|| "the backend".to_owned(), |it| it.to_string());

        Self {
            config: config.clone(),
            client: Rc::new(BackendClient::new(opened, server, Rc::clone(&shared))),
            shared,
            mailbox: Arc::new(mailbox),
            break_hints: BreakHints::default(),
            health: RefCell::default(),
            checks: CheckLog::default(),
            slots: SlotIndex::default(),
            succession: Succession::default(),
        }
    }

    pub(crate) fn settings(&self) -> Rc<PolicySettings> {
        Rc::clone(&self.shared.settings.borrow())
    }

    /// Returns the configuration for the backend's slots. Retention is disabled if other sidecars
    /// have no way to request an idle hold, or if the backend is replaced. Waiters poll sooner if
    /// no hint would wake them.
    pub(crate) fn slot_config(&self) -> Arc<SlotConfig> {
        let settings = self.shared.settings.borrow();
        let profile = &self.client.profile;
        let delivers_hints = self.health.borrow().delivers_hints;
        if delivers_hints && profile.supports_retention && !self.is_replaced() {
            return Arc::clone(&settings.slot_config);
        }

        let mut config = SlotConfig::clone(&settings.slot_config);
        config.retain = Duration::ZERO;
        if !delivers_hints {
            config.min_poll_interval = profile.min_poll_interval;
            config.must_announce_reuse = false;
        }
        Arc::new(config)
    }

    /// Fails if the health checks forbid all new leases.
    pub(crate) fn check_may_grant(&self, now: Instant) -> Result<(), EngineError> {
        let refusal = self.health.borrow().refusal.clone();
        refusal.map_or(Ok(()), |error| {
            Err(self.client.wrap_error(now, Arc::new(error)))
        })
    }
}
