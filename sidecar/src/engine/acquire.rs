//! The entry of every acquire, which passes it to the subject that serves its kind.

use std::rc::Rc;

use pawl_lock::lease::LeaseKind;

use super::{
    AcquireKeys, AcquireOptions, Engine, EngineError, LeaseInfo, Policy, WaiterHandle,
    slots::debug_log,
};

impl Engine {
    /// Validates and queues a request for a lease over one or more keys. Either all keys are
    /// granted or none. If the request needs no round trip to a server, the first poll of the
    /// [`WaiterHandle`] returns the result.
    ///
    /// # Errors
    /// Returns the errors that can be detected without waiting: [`EngineError::Invalid`],
    /// [`EngineError::KeyNotAllowed`], [`EngineError::LimitReached`], [`EngineError::Overloaded`],
    /// [`EngineError::PolicyRefused`], [`EngineError::PolicyDraining`], [`EngineError::Draining`],
    /// and [`EngineError::Backend`] for independent servers. Returns [`EngineError::UnknownPolicy`]
    /// if the policy was removed after it was looked up.
    pub fn begin_acquire(
        &self,
        policy: &Rc<Policy>,
        keys: impl Into<AcquireKeys>,
        options: AcquireOptions,
    ) -> Result<WaiterHandle, EngineError> {
        let keys = keys.into();
        let Some(recorded) = self.describe_acquire(policy, &keys, &options) else {
            return self.start_acquire(policy, keys, options);
        };

        let handle = self
            .start_acquire(policy, keys, options)
            .inspect_err(|error| self.record_refused(&recorded, Some(error)))?;
        Ok(handle.recorded_as(recorded))
    }

    fn start_acquire(
        &self,
        policy: &Rc<Policy>,
        keys: AcquireKeys,
        options: AcquireOptions,
    ) -> Result<WaiterHandle, EngineError> {
        let backend = self.state().serving_backend(policy)?;
        let keys_to_log = debug_log::is_enabled().then(|| keys.clone());

        let result = options.resolve_durations(&backend).and_then(|durations| {
            match (keys, options.permits, options.once.clone()) {
                (keys, Some(count), _) => {
                    self.begin_permit(policy, keys, count, options, durations)
                }
                (AcquireKeys::One(key), None, Some(once)) => {
                    self.begin_once(policy, key, options, durations, once)
                }
                (keys, ..) => self.enqueue(&backend, keys, LeaseKind::Lock, options, durations),
            }
        });
        result.inspect_err(|error| {
            backend.shared.metrics.record_refusal(error.result_label());
            if let Some(keys) = &keys_to_log {
                debug_log::rejection(&backend, keys, error);
            }
        })
    }

    /// Calls [`Engine::begin_acquire`] and waits for the result.
    ///
    /// This method is cancel safe. Dropping the future removes the waiter from the queue, and
    /// releases a grant that raced with the drop.
    ///
    /// # Errors
    /// Returns the errors of [`Engine::begin_acquire`] and of [`WaiterHandle`].
    pub async fn acquire(
        &self,
        policy: &Rc<Policy>,
        keys: impl Into<AcquireKeys>,
        options: AcquireOptions,
    ) -> Result<LeaseInfo, EngineError> {
        self.begin_acquire(policy, keys, options)?.await
    }
}
