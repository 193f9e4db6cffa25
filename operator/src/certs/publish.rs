//! Publishes this replica's CAs in the `caBundle` of the webhook configuration.

use std::{collections::BTreeSet, pin::pin, time::Duration};

use futures::{Stream, StreamExt as _, TryStreamExt as _};
use k8s_openapi::{
    ByteString,
    api::{
        admissionregistration::v1::{MutatingWebhook, MutatingWebhookConfiguration},
        core::v1::Pod,
    },
};
use kube::{
    Api,
    api::{ListParams, ObjectList, ObjectMeta, Patch},
    runtime::{
        WatchStreamExt as _,
        watcher::{self, Event, watcher},
    },
};
use pawl_kit::{admin::HealthConcern, clock::Clock};
use rand::RngExt as _;
use rustls::pki_types::CertificateDer;
use serde::Deserialize;
use serde_json::json;
use tokio::sync::watch;

use super::{
    SelfSignedConfig,
    bundle::{self, MergeInput},
};
use crate::{
    api::{CallError, call, patch_params},
    response,
    watch::WATCH_SECONDS,
};

/// The minimum delay before a retry.
const MIN_BACKOFF: Duration = Duration::from_millis(200);
/// The maximum delay before a retry.
const MAX_BACKOFF: Duration = Duration::from_secs(30);

/// Keeps the desired CAs in the webhook configuration, and reports when the watch has observed them
/// there.
pub(super) struct CaPublisher {
    config: SelfSignedConfig,
    clock: Clock,
    desired: watch::Receiver<Vec<CertificateDer<'static>>>,
    observed: watch::Sender<Vec<CertificateDer<'static>>>,
}

/// The handle through which the rotation controls a [`CaPublisher`].
pub(super) struct PublisherHandle {
    desired: watch::Sender<Vec<CertificateDer<'static>>>,
    observed: watch::Receiver<Vec<CertificateDer<'static>>>,
}

impl PublisherHandle {
    /// Publishes exactly these CAs for this replica, and waits until the watch shows them in the
    /// configuration. This is cancel safe.
    pub(super) async fn publish(&mut self, authorities: Vec<CertificateDer<'static>>) {
        self.desired.send_replace(authorities.clone());

        let published = self.observed.wait_for(|observed| *observed == authorities);
        if published.await.map(drop).is_err() {
            // The publisher has stopped, so the CAs will never be published.
            std::future::pending::<()>().await;
        }
    }
}

impl CaPublisher {
    pub(super) fn new(config: SelfSignedConfig, clock: Clock) -> (Self, PublisherHandle) {
        let (desired, desired_receiver) = watch::channel(Vec::new());
        let (observed_sender, observed) = watch::channel(Vec::new());

        let publisher = Self {
            config,
            clock,
            desired: desired_receiver,
            observed: observed_sender,
        };
        (publisher, PublisherHandle { desired, observed })
    }

    /// Publishes the desired CAs, and restores them if someone else changes the configuration. Runs
    /// forever, and is cancel safe.
    pub(super) async fn run(mut self, concern: &HealthConcern) {
        let api: Api<MutatingWebhookConfiguration> = Api::all(self.config.client.clone());
        let changes =
            watch_configuration(api.clone(), &self.config.configuration).default_backoff();
        let mut changes = pin!(changes);

        let mut failures = 0;
        // Wait until the watch delivers the configuration, or `None` if that does not exist.
        let mut current = loop {
            match changes.next().await {
                Some(Ok(object)) => break object,
                Some(Err(error)) => report_watch_error(concern, &error),
                None => return,
            }
        };

        loop {
            let delay = match self.reconcile(&api, current.as_ref()).await {
                Ok(()) => {
                    failures = 0;
                    concern.clear();
                    self.config.timing.check_interval
                }
                // The watch will deliver the newer version, which triggers the next attempt.
                Err(error) if error.is_conflict() => MAX_BACKOFF,
                Err(error) => {
                    failures += 1;
                    tracing::warn!(%error, configuration = self.config.configuration, "failed to publish the CA; will retry");
                    concern.raise(format!("failed to publish the CA: {error}"));
                    backoff(failures)
                }
            };

            tokio::select! {
                Some(change) = changes.next() => match change {
                    Ok(object) => current = object,
                    Err(error) => report_watch_error(concern, &error),
                },
                changed = self.desired.changed() => if changed.is_err() {
                    return;
                },
                () = self.clock.sleep(delay) => {}
            }
        }
    }

    /// Writes every bundle that differs from its desired content. If none differs, reports the
    /// desired CAs as published.
    async fn reconcile(
        &mut self,
        api: &Api<MutatingWebhookConfiguration>,
        current: Option<&MutatingWebhookConfiguration>,
    ) -> Result<(), PublishError> {
        let desired = self.desired.borrow_and_update().clone();
        let Some(current) = current else {
            return Err(PublishError::MissingConfiguration);
        };
        let webhooks = current.webhooks.as_deref().unwrap_or_default();
        if webhooks.is_empty() {
            return Err(PublishError::MissingConfiguration);
        }

        let has_other_replicas = webhooks
            .iter()
            .any(|webhook| bundle::contains_other_replicas(ca_bundle(webhook), &self.config.pod));
        let pods = if has_other_replicas {
            // If the pods cannot be listed, no CA is removed on the grounds that its pod is gone.
            self.list_pod_names()
                .await
                .inspect_err(|error| tracing::warn!(%error, "failed to list the operator's pods"))
                .ok()
        } else {
            None
        };

        let input = MergeInput {
            own: &desired,
            pod: &self.config.pod,
            pods: pods.as_ref(),
            now: self.clock.wall().unix_seconds(),
        };
        let changed: Vec<_> = webhooks
            .iter()
            .filter_map(|webhook| {
                let merged = bundle::merge(ca_bundle(webhook), &input);
                if bundle::has_garbage(ca_bundle(webhook)) {
                    tracing::warn!(
                        webhook = webhook.name,
                        "removing data that is not a certificate from the caBundle"
                    );
                }
                (merged != ca_bundle(webhook)).then(|| {
                    json!({"name": webhook.name, "clientConfig": {"caBundle": ByteString(merged)}})
                })
            })
            .collect();

        if !changed.is_empty() {
            self.patch_webhooks(api, current, &changed).await?;
            // The CAs count as published only once the watch shows the change. API servers also
            // learn of it through a watch, at about the same time.
            return Ok(());
        }

        let is_published = webhooks
            .iter()
            .all(|webhook| bundle::contains_all(ca_bundle(webhook), &desired));
        if is_published {
            self.observed.send_if_modified(|observed| {
                let differs = *observed != desired;
                observed.clone_from(&desired);
                differs
            });
        }

        Ok(())
    }

    /// Patches the given webhooks, which the API server merges by name. The patch includes the
    /// `resourceVersion`, so it fails with a conflict if the object has changed in the meantime.
    async fn patch_webhooks(
        &self,
        api: &Api<MutatingWebhookConfiguration>,
        current: &MutatingWebhookConfiguration,
        webhooks: &[serde_json::Value],
    ) -> Result<(), PublishError> {
        let patch = json!({
            "metadata": {"resourceVersion": current.metadata.resource_version},
            "webhooks": webhooks,
        });

        let patch = Patch::Strategic(&patch);
        call(api.patch(&self.config.configuration, &patch_params(), &patch)).await?;
        tracing::info!(
            configuration = self.config.configuration,
            "wrote the caBundle"
        );
        Ok(())
    }

    /// Lists the names of the pods in the operator's namespace.
    async fn list_pod_names(&self) -> Result<BTreeSet<String>, CallError> {
        #[derive(Clone, Deserialize)]
        struct PodIdentity {
            #[serde(deserialize_with = "response::identity_only")]
            metadata: ObjectMeta,
        }

        let pods = response::requests::<Pod>(Some(&self.config.namespace));
        let request = pods.list_metadata(&ListParams::default());
        let list: ObjectList<PodIdentity> =
            call(response::read(&self.config.client, request)).await?;
        Ok(list
            .into_iter()
            .filter_map(|pod| pod.metadata.name)
            .collect())
    }
}

/// Why a CA could not be published.
#[derive(Debug, thiserror::Error)]
enum PublishError {
    /// The configuration does not exist, or has no webhook.
    #[error(
        "the MutatingWebhookConfiguration does not exist or has no webhook: install the chart, which creates it"
    )]
    MissingConfiguration,
    /// The API server refused the call, or did not respond.
    #[error("{0}")]
    Call(#[from] CallError),
}

impl PublishError {
    fn is_conflict(&self) -> bool {
        matches!(self, Self::Call(error) if error.is_conflict())
    }
}

/// Yields each version of the configuration, or `None` if it does not exist. kube's `watch_object`
/// is not used, because its timeout cannot be set.
fn watch_configuration(
    api: Api<MutatingWebhookConfiguration>,
    name: &str,
) -> impl Stream<Item = watcher::Result<Option<MutatingWebhookConfiguration>>> + use<> {
    let config = watcher::Config::default()
        .fields(&format!("metadata.name={name}"))
        .timeout(WATCH_SECONDS);

    let mut current = None;
    watcher(api, config).try_filter_map(move |event| {
        let is_listing = matches!(event, Event::Init | Event::InitApply(_));
        match event {
            Event::Init | Event::Delete(_) => current = None,
            Event::InitApply(object) | Event::Apply(object) => current = Some(object),
            Event::InitDone => {}
        }
        std::future::ready(Ok((!is_listing).then(|| current.clone())))
    })
}

fn report_watch_error(concern: &HealthConcern, error: &watcher::Error) {
    let error = match error {
        watcher::Error::InitialListFailed(cause)
        | watcher::Error::WatchStartFailed(cause)
        | watcher::Error::WatchFailed(cause) => crate::api::describe(cause),
        watcher::Error::WatchError(status) => status.message.clone(),
        watcher::Error::NoResourceVersion => "the response has no resourceVersion".to_owned(),
    };

    concern.raise(format!(
        "failed to watch the webhook configuration: {error}"
    ));
    tracing::warn!(%error, "failed to watch the webhook configuration; will retry");
}

fn ca_bundle(webhook: &MutatingWebhook) -> &[u8] {
    let bundle = webhook.client_config.ca_bundle.as_ref();
    bundle.map_or(&[], |bundle| bundle.0.as_slice())
}

/// Returns the delay before the next retry: a random time below a ceiling that doubles with each
/// failure, but at least [`MIN_BACKOFF`].
fn backoff(failures: u32) -> Duration {
    let ceiling = MIN_BACKOFF
        .saturating_mul(1 << failures.min(10))
        .min(MAX_BACKOFF);
    ceiling
        .mul_f64(rand::rng().random_range(0.0..=1.0))
        .max(MIN_BACKOFF)
}

#[cfg(test)]
mod tests;
