//! Looks up policies and namespace annotations for the webhook.

use std::{collections::HashMap, sync::Arc, time::Duration};

use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::Namespace;
use kube::{
    Api, Client,
    runtime::reflector::{ObjectRef, Store},
};
use parking_lot::Mutex;
use pawl_crds::LockPolicy;
use pawl_kit::clock::Clock;
use pawl_lock::Instant;

use super::{ObservedPolicy, observed::parse_policy};
use crate::inject::{self, Annotations};

/// The timeout of a read from the API server. It must fit well within the five seconds that a whole
/// admission review may take.
const READ_TIMEOUT: Duration = Duration::from_millis(1500);

/// How long a namespace's annotations are cached, so that they are not read again for every pod.
const NAMESPACE_CACHE_TTL: Duration = Duration::from_mins(1);

/// Looks up policies in the watch caches, and falls back to the API server for those that a watch
/// has not delivered yet. Also reads and caches the annotations of namespaces.
pub struct ClusterLookup {
    client: Client,
    policy_caches: Vec<Store<ObservedPolicy>>,
    clock: Clock,
    /// The cached annotations of each namespace, with the time at which they were read.
    namespace_cache: Mutex<HashMap<String, (Instant, Annotations)>>,
}

impl ClusterLookup {
    /// Creates a lookup that searches `policy_caches`, which has one cache for each watched
    /// namespace.
    pub fn new(client: Client, policy_caches: Vec<Store<ObservedPolicy>>, clock: Clock) -> Self {
        Self {
            client,
            policy_caches,
            clock,
            namespace_cache: Mutex::default(),
        }
    }
}

impl inject::PolicySource for ClusterLookup {
    fn get(&self, namespace: &str, name: &str) -> Option<Arc<LockPolicy>> {
        let reference = ObjectRef::<ObservedPolicy>::new(name).within(namespace);
        let policy = self
            .policy_caches
            .iter()
            .find_map(|store| store.get(&reference))?;
        parse_policy(&policy).ok()
    }

    fn get_or_fetch<'a>(
        &'a self,
        namespace: &'a str,
        name: &'a str,
    ) -> BoxFuture<'a, Option<Arc<LockPolicy>>> {
        Box::pin(async move {
            if let Some(policy) = self.get(namespace, name) {
                return Some(policy);
            }

            let api: Api<ObservedPolicy> = Api::namespaced(self.client.clone(), namespace);
            let policy = read_with_timeout(api.get_opt(name))
                .await
                .inspect_err(|error| {
                    tracing::warn!(namespace, policy = name, error, "failed to read a policy");
                });
            parse_policy(&policy.ok()??).ok()
        })
    }

    fn namespace_annotations<'a>(
        &'a self,
        namespace: &'a str,
    ) -> BoxFuture<'a, Option<Annotations>> {
        Box::pin(async move {
            let now = self.clock.now();
            let is_fresh = |read_at: &Instant| now.saturating_since(*read_at) < NAMESPACE_CACHE_TTL;
            let cached = self.namespace_cache.lock().get(namespace).cloned();
            if let Some((_, annotations)) = cached.filter(|(read_at, _)| is_fresh(read_at)) {
                return Some(annotations);
            }

            let api: Api<Namespace> = Api::all(self.client.clone());
            let result = read_with_timeout(api.get_metadata(namespace))
                .await
                .inspect_err(|error| {
                    tracing::warn!(
                        namespace,
                        error,
                        "failed to read a namespace, so Linkerd will intercept the admin port"
                    );
                });
            let annotations = result.ok()?.metadata.annotations.unwrap_or_default();

            let mut namespaces = self.namespace_cache.lock();
            namespaces.retain(|_, (read_at, _)| is_fresh(read_at));
            namespaces.insert(namespace.to_owned(), (now, annotations.clone()));
            Some(annotations)
        })
    }
}

async fn read_with_timeout<T>(request: impl Future<Output = kube::Result<T>>) -> Result<T, String> {
    match tokio::time::timeout(READ_TIMEOUT, request).await {
        Ok(result) => result.map_err(|error| error.to_string()),
        Err(_) => Err("the API server did not respond in time".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::{fixtures::FakeApi, inject::PolicySource as _};

    #[tokio::test]
    async fn namespace_annotations_are_cached_for_a_minute() {
        let (clock, clock_handle) = Clock::manual();
        let (api, client, server) = FakeApi::new(clock.clone());
        let annotated = json!({"metadata": {"annotations": {"a": "b"}}});
        api.put("/api/v1/namespaces/shop", annotated);
        let lookup = ClusterLookup::new(client, Vec::new(), clock);

        let reviews = async {
            for (seconds, expected_reads) in [(0, 1), (59, 0), (1, 1)] {
                clock_handle.advance(Duration::from_secs(seconds));
                assert_eq!(
                    lookup.namespace_annotations("shop").await.unwrap()["a"],
                    "b"
                );
                assert_eq!(
                    api.take_calls().len(),
                    expected_reads,
                    "after another {seconds} s"
                );
            }
            assert_eq!(lookup.namespace_annotations("bank").await, None);
        };

        tokio::select! {
            () = reviews => {}
            () = server => panic!("the API server stopped"),
        }
    }
}
