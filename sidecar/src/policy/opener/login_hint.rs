//! Explains a rejected login by a character that nobody sees, such as a space after the password.
//! That character could be meant, so the login is sent as it is.

use std::sync::Arc;

use parking_lot::Mutex;
use pawl_kit::secrets::Secret;
use pawl_lock::{
    BackendError,
    backend::{ErrorCategory, status_reasons},
    invisible::StrayCharacter,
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

    /// Adds the first hint to an error that may be about the login.
    pub(super) fn add_to(&self, error: BackendError) -> BackendError {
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
