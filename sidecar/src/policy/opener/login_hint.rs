//! Explains a rejected login by a character that nobody sees, such as a space after the password.
//! That character could be meant, so the login is sent as it is.

use std::{pin::Pin, sync::Arc};

use async_trait::async_trait;
use parking_lot::Mutex;
use pawl_kit::secrets::Secret;
use pawl_lock::{
    Backend, BackendError, Key, KeyPrefix, Occurrence, Owner, Ttl,
    backend::{
        AbandonRequest, AbandonResponse, AcquireRequest, AcquireResponse, BackendProfile,
        ErrorCategory, EventHandler, Finding, KeyInspection, KeyPage, ReleaseRequest,
        ReleaseResponse, RenewRequest, RenewResponse, SafetyClass, status_reasons,
    },
    breaks::{BreakWrite, BreakableHold},
    invisible::StrayCharacter,
    mark::{Mark, MarkRequest, MarkResponse},
};

use super::OptionalLogin;

/// The stray characters in a policy's logins when they were last read, by the name of the field.
#[derive(Clone, Debug, Default)]
pub(super) struct LoginHints(Arc<Mutex<Vec<(&'static str, StrayCharacter)>>>);

impl LoginHints {
    /// Examines a login that has just been read. `names` are those of its two fields.
    pub(super) fn record(&self, names: [&'static str; 2], login: &OptionalLogin) {
        let password = login.password.as_ref().map(Secret::expose);
        let fields = names.into_iter().zip([login.username.as_deref(), password]);

        let mut hints = self.0.lock();
        hints.retain(|(name, _)| !names.contains(name));
        hints.extend(fields.filter_map(|(name, text)| Some((name, StrayCharacter::find(text?)?))));
    }

    /// Returns a backend that adds these hints to the errors of `backend`.
    pub(super) fn explain(self, backend: Arc<dyn Backend>) -> Arc<dyn Backend> {
        Arc::new(ExplainingBackend {
            backend,
            hints: self,
        })
    }

    fn add_to(&self, error: BackendError) -> BackendError {
        let is_about_login = error.category() == ErrorCategory::Config
            && matches!(error.reason(), None | Some(status_reasons::AUTH_FAILED));
        match self.0.lock().first() {
            Some((name, stray)) if is_about_login => {
                error.with_note(format_args!("the {name} {stray}"))
            }
            _ => error,
        }
    }
}

struct ExplainingBackend {
    backend: Arc<dyn Backend>,
    hints: LoginHints,
}

/// Only the calls that can be a caller's first have the hints.
#[async_trait]
#[deny(clippy::missing_trait_methods)]
impl Backend for ExplainingBackend {
    fn profile(&self) -> BackendProfile {
        self.backend.profile()
    }

    fn safety_class(&self) -> SafetyClass {
        self.backend.safety_class()
    }

    async fn acquire(&self, request: &AcquireRequest) -> Result<AcquireResponse, BackendError> {
        let result = self.backend.acquire(request).await;
        result.map_err(|error| self.hints.add_to(error))
    }

    async fn renew(&self, request: &RenewRequest) -> Result<RenewResponse, BackendError> {
        self.backend.renew(request).await
    }

    async fn release(&self, request: &ReleaseRequest) -> Result<ReleaseResponse, BackendError> {
        self.backend.release(request).await
    }

    async fn abandon(&self, request: &AbandonRequest) -> Result<AbandonResponse, BackendError> {
        self.backend.abandon(request).await
    }

    async fn inspect(&self, key: &Key) -> Result<KeyInspection, BackendError> {
        let result = self.backend.inspect(key).await;
        result.map_err(|error| self.hints.add_to(error))
    }

    async fn list_keys(
        &self,
        prefix: &KeyPrefix,
        cursor: Option<&str>,
    ) -> Result<KeyPage, BackendError> {
        let result = self.backend.list_keys(prefix, cursor).await;
        result.map_err(|error| self.hints.add_to(error))
    }

    async fn read_mark(
        &self,
        key: &Key,
        occurrence: Option<&Occurrence>,
    ) -> Result<Option<Mark>, BackendError> {
        let result = self.backend.read_mark(key, occurrence).await;
        result.map_err(|error| self.hints.add_to(error))
    }

    async fn change_mark(&self, request: &MarkRequest) -> Result<MarkResponse, BackendError> {
        self.backend.change_mark(request).await
    }

    async fn read_breaks(&self, key: &Key) -> Result<Vec<BreakableHold>, BackendError> {
        let result = self.backend.read_breaks(key).await;
        result.map_err(|error| self.hints.add_to(error))
    }

    async fn write_break(&self, write: &BreakWrite) -> Result<(), BackendError> {
        self.backend.write_break(write).await
    }

    fn check_wall_clocks(&self) -> Result<(), BackendError> {
        self.backend.check_wall_clocks()
    }

    async fn check(&self) -> Result<Vec<Finding>, BackendError> {
        let result = self.backend.check().await;
        result.map_err(|error| self.hints.add_to(error))
    }

    fn set_host(&self, host: &Owner) {
        self.backend.set_host(host);
    }

    fn set_ttls(&self, ttl: Ttl, max_ttl: Ttl) {
        self.backend.set_ttls(ttl, max_ttl);
    }

    fn disconnect(&self) -> bool {
        self.backend.disconnect()
    }

    fn run(
        self: Arc<Self>,
        events: Arc<dyn EventHandler>,
    ) -> Pin<Box<dyn Future<Output = ()> + Send>> {
        Arc::clone(&self.backend).run(events)
    }
}
