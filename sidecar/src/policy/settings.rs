//! Converts a `LockPolicy` to the engine's settings. This is the only module that deals with both.

use std::{sync::Arc, time::Duration};

use pawl_backends::Scope;
use pawl_crds::{
    AuthMode, KeyPattern, LockPolicy,
    names::{self, DEFAULT_NAMESPACE},
};
use pawl_lock::{
    Namespace, PolicyName, Ttl,
    lease::{QueueOrder, RenewMode},
    profile::BackendProfile,
    slot::{Backoff, SlotConfig},
};

use super::location::describe_location;
use crate::engine::{BackendConfig, PolicyOrigin, PolicySettings};

/// The lower bound on the base timeout of a backend call, for policies with a very short ttl.
const MIN_BASE_TIMEOUT: Duration = Duration::from_millis(30);
/// The upper bound on the base timeout. A call gets more time only if its ttl is long, see
/// [`SlotConfig::call_timeout_for`].
const MAX_BASE_TIMEOUT: Duration = Duration::from_secs(2);

/// Why a policy that passed schema validation still cannot be used.
#[derive(Debug, thiserror::Error)]
#[error("{field}: {message}")]
pub struct SettingsError {
    field: &'static str,
    message: String,
}

/// Converts a validated policy to the engine's settings.
///
/// # Errors
/// Returns a [`SettingsError`] for values that the schema should have rejected, and for an invalid
/// endpoint in the environment.
pub fn settings(
    policy: &LockPolicy,
    origin: PolicyOrigin,
) -> Result<PolicySettings, SettingsError> {
    let field_error = |field| {
        move |error: &dyn std::error::Error| SettingsError {
            field,
            message: error.to_string(),
        }
    };

    let name = policy.metadata.name.as_deref().unwrap_or_default();
    let name = PolicyName::try_new(name).map_err(|error| field_error("metadata.name")(&error))?;
    let namespace = policy.metadata.namespace.as_deref();
    let namespace = Namespace::try_new(namespace.unwrap_or(DEFAULT_NAMESPACE))
        .map_err(|error| field_error("metadata.namespace")(&error))?;

    let pawl_crds::LockPolicySpec {
        purpose,
        backend,
        lease,
        acquire,
        keys,
        sidecar,
    } = &policy.spec;

    let ttl = |field, ttl: pawl_crds::ApiDuration| {
        Ttl::try_new(ttl.into()).map_err(|error| field_error(field)(&error))
    };
    let patterns = |field, texts: &[String]| {
        let parse = |text: &String| KeyPattern::try_new(text);
        let patterns: Result<Vec<_>, _> = texts.iter().map(parse).collect();
        patterns.map_err(|error| field_error(field)(&error))
    };

    let scope = if keys.prefix.is_empty() {
        Scope::for_policy(&namespace, &name)
    } else {
        Scope::with_prefix(&keys.prefix).map_err(|error| field_error("spec.keys.prefix")(&error))?
    };
    let lease_ttl = ttl("spec.lease.ttl", lease.ttl)?;
    let max_ttl = ttl("spec.lease.maxTtl", lease.max_ttl)?;

    let config = BackendConfig {
        spec: with_resolved_endpoint(backend.clone())?,
        location_id: location_id(policy),
        requires_safe_class: *purpose == pawl_crds::Purpose::Correctness
            && backend.bucket.is_some(),
        policy: name.clone(),
        namespace: namespace.clone(),
        scope,
        access: pawl_backends::Access::Full,
        ttl: lease_ttl,
        max_ttl,
    };

    Ok(PolicySettings {
        slot_config: Arc::new(slot_config(lease, acquire, backend)),
        ttl: lease_ttl,
        max_ttl,
        renew: match lease.renew {
            pawl_crds::RenewMode::Auto => RenewMode::Auto,
            pawl_crds::RenewMode::Manual => RenewMode::Manual,
        },
        max_hold: lease.max_hold.map_or(Duration::MAX, Into::into),
        min_hold: lease.min_hold.map_or(Duration::ZERO, Into::into),
        wait: acquire.wait.into(),
        max_wait: acquire.max_wait.into(),
        allow: patterns("spec.keys.allow", &keys.allow)?,
        log: patterns("spec.keys.log", keys.log.as_deref().unwrap_or_default())?,
        max_held: keys.max_held,
        max_waiters: keys.max_waiters,
        requires_token: sidecar.auth == AuthMode::Token,
        is_from_operator: is_from_operator(policy),
        location: describe_location(&config, &keys.prefix),
        backend: config,
        origin,
        name,
        namespace,
    })
}

/// Returns whether the operator has delivered a policy.
fn is_from_operator(policy: &LockPolicy) -> bool {
    let labels = policy.metadata.labels.as_ref();
    let manager = labels.and_then(|it| it.get(names::labels::MANAGED_BY));
    manager.is_some_and(|it| it == names::FIELD_MANAGER)
}

fn location_id(policy: &LockPolicy) -> Option<String> {
    let annotations = policy.metadata.annotations.as_ref()?;
    let id = annotations.get(names::LOCATION_ID_ANNOTATION)?;
    is_from_operator(policy).then(|| id.clone())
}

/// Fills in the endpoint of a bucket from the environment, so that requests, the probe of the
/// server and messages all use the same one.
fn with_resolved_endpoint(
    mut backend: pawl_crds::BackendSpec,
) -> Result<pawl_crds::BackendSpec, SettingsError> {
    let Some(bucket) = backend.bucket.as_mut().filter(|it| it.endpoint.is_none()) else {
        return Ok(backend);
    };
    let endpoint = pawl_backends::bucket::endpoint_from_env(&bucket.url);
    bucket.endpoint = endpoint.map(|url| url.trim_end_matches('/').to_owned());

    // The variable must follow the same rules as the field.
    let policy = serde_json::json!({
        "apiVersion": names::API_VERSION,
        "kind": names::KIND,
        "metadata": {"name": "default"},
        "spec": {"backend": backend},
    });
    let violations = pawl_crds::validate(&policy).err().unwrap_or_default();
    match violations.first() {
        None => Ok(backend),
        Some(violation) => Err(SettingsError {
            field: "AWS_ENDPOINT_URL",
            message: format!("invalid bucket endpoint: {violation}"),
        }),
    }
}

fn slot_config(
    lease: &pawl_crds::LeaseSpec,
    acquire: &pawl_crds::AcquireSpec,
    backend: &pawl_crds::BackendSpec,
) -> SlotConfig {
    let profile = backend
        .selected()
        .map_or(BackendProfile::MEMORY, |chosen| chosen.kind().profile());

    SlotConfig {
        order: match acquire.order {
            pawl_crds::QueueOrder::Fifo => QueueOrder::Fifo,
            pawl_crds::QueueOrder::Any => QueueOrder::Any,
        },
        lock_delay: lease.lock_delay.into(),
        retain: lease.retain.into(),
        idle_limit: lease.idle.map(Into::into),
        retry: Backoff {
            initial: acquire.retry.initial.into(),
            max: acquire.retry.max.into(),
            factor: acquire.retry.factor,
            is_jittered: acquire.retry.jitter == pawl_crds::RetryJitter::Full,
        },
        must_announce_reuse: !profile.notifies_every_holder,
        // The engine sets this while the backend delivers no hints.
        min_poll_interval: None,
        max_poll_interval: profile.max_poll_interval,
        paces_polls: profile.paces_polls,
        poll_interval: profile.poll_interval,
        // A third of the ttl leaves time for two more renewal attempts before the lease expires.
        call_timeout: (lease.ttl.as_std() / 3).clamp(MIN_BASE_TIMEOUT, MAX_BASE_TIMEOUT),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_settings(spec: &str) -> PolicySettings {
        let text = format!(
            "apiVersion: pawl.dev/v1alpha1\nkind: LockPolicy\nmetadata: {{name: p, namespace: team}}\nspec: {spec}"
        );
        let policy = pawl_crds::parse(&text).unwrap();
        settings(&policy, PolicyOrigin::default()).unwrap()
    }

    #[test]
    fn defaults_match_the_schema() {
        let settings = parse_settings("{backend: {memory: {}}}");
        assert_eq!(settings.ttl.as_millis(), 10_000);
        assert_eq!(settings.max_hold, Duration::MAX);
        assert_eq!(settings.wait, Duration::ZERO);
        assert_eq!(settings.slot_config.retain, Duration::from_secs(1));
        assert_eq!(settings.slot_config.order, QueueOrder::Fifo);
        assert_eq!(settings.slot_config.idle_limit, None);
        assert_eq!(settings.slot_config.call_timeout, Duration::from_secs(2));
        assert_eq!(settings.backend.scope.as_str(), "team/p");
        assert!(!settings.requires_token);
    }

    #[test]
    fn waiters_on_a_bucket_may_poll_slowly() {
        let settings =
            parse_settings("{backend: {bucket: {url: 's3://locks', region: eu-west-1}}}");
        let max_poll_interval = settings.slot_config.max_poll_interval;
        assert_eq!(max_poll_interval, Some(Duration::from_secs(10)));
    }

    #[test]
    fn every_field_is_converted() {
        let settings = parse_settings(
            "{backend: {memory: {}}, lease: {ttl: 300ms, maxTtl: 2s, renew: Manual, maxHold: 3s, lockDelay: 4s, \
             retain: 5s, idle: 1s}, acquire: {wait: 6s, maxWait: 7s, order: Any, retry: {initial: 8ms, max: 9ms, \
             factor: 3, jitter: None}}, keys: {prefix: shared, allow: [\"a/*\"], maxHeld: 11, maxWaiters: 12}, sidecar: {auth: Token}}",
        );

        let seconds = Duration::from_secs;
        assert_eq!(settings.ttl.as_millis(), 300);
        assert_eq!(settings.max_ttl.as_millis(), 2_000);
        assert_eq!(settings.renew, RenewMode::Manual);
        assert_eq!(settings.max_hold, seconds(3));
        assert_eq!((settings.wait, settings.max_wait), (seconds(6), seconds(7)));
        assert_eq!(settings.allow[0].as_str(), "a/*");
        assert_eq!((settings.max_held, settings.max_waiters), (11, 12));
        assert!(settings.requires_token);
        assert_eq!(settings.backend.scope.as_str(), "=shared");
        assert_eq!(
            *settings.slot_config,
            SlotConfig {
                order: QueueOrder::Any,
                lock_delay: seconds(4),
                retain: seconds(5),
                idle_limit: Some(seconds(1)),
                retry: Backoff {
                    initial: Duration::from_millis(8),
                    max: Duration::from_millis(9),
                    factor: 3,
                    is_jittered: false,
                },
                min_poll_interval: None,
                must_announce_reuse: false,
                max_poll_interval: None,
                paces_polls: false,
                poll_interval: BackendProfile::MEMORY.poll_interval,
                call_timeout: Duration::from_millis(100),
            }
        );
    }
}
