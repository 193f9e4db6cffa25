//! Looks up policies and annotations of namespaces for the webhook.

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

/// Timeout of a read from the API server. The whole review has five seconds.
const TIMEOUT: Duration = Duration::from_millis(1500);

/// How long the annotations of a namespace are kept, so that they are not read for each of its pods.
const MAX_AGE: Duration = Duration::from_mins(1);

/// Finds policies in the watch caches, or at the API server.
pub struct Lookup {
    client: Client,
    watched: Vec<Store<ObservedPolicy>>,
    clock: Clock,
    /// Annotations by namespace, and when they were read.
    namespaces: Mutex<HashMap<String, (Instant, Annotations)>>,
}

impl Lookup {
    /// Searches these caches, one for each watched namespace.
    pub fn new(client: Client, watched: Vec<Store<ObservedPolicy>>, clock: Clock) -> Self {
        Self {
            client,
            watched,
            clock,
            namespaces: Mutex::default(),
        }
    }
}

impl inject::Policies for Lookup {
    fn get(&self, namespace: &str, name: &str) -> Option<Arc<LockPolicy>> {
        let wanted = ObjectRef::<ObservedPolicy>::new(name).within(namespace);
        let policy = self.watched.iter().find_map(|store| store.get(&wanted))?;
        parse_policy(&policy).ok()
    }

    fn find<'a>(
        &'a self,
        namespace: &'a str,
        name: &'a str,
    ) -> BoxFuture<'a, Option<Arc<LockPolicy>>> {
        Box::pin(async move {
            if let Some(policy) = self.get(namespace, name) {
                return Some(policy);
            }
            let api: Api<ObservedPolicy> = Api::namespaced(self.client.clone(), namespace);
            let policy = read(api.get_opt(name)).await.inspect_err(|error| {
                tracing::warn!(
                    namespace,
                    policy = name,
                    error,
                    "a policy could not be read"
                );
            });
            parse_policy(&policy.ok()??).ok()
        })
    }

    fn annotations<'a>(&'a self, namespace: &'a str) -> BoxFuture<'a, Option<Annotations>> {
        Box::pin(async move {
            let now = self.clock.now();
            let is_fresh = |read: &Instant| now.saturating_since(*read) < MAX_AGE;
            let kept = self.namespaces.lock().get(namespace).cloned();
            if let Some((_, annotations)) = kept.filter(|(read, _)| is_fresh(read)) {
                return Some(annotations);
            }
            let api: Api<Namespace> = Api::all(self.client.clone());
            let found = read(api.get_metadata(namespace))
                .await
                .inspect_err(|error| {
                    tracing::warn!(
                        namespace,
                        error,
                        "a namespace could not be read, so Linkerd captures the admin port"
                    );
                });
            let annotations = found.ok()?.metadata.annotations.unwrap_or_default();
            let mut namespaces = self.namespaces.lock();
            namespaces.retain(|_, (read, _)| is_fresh(read));
            namespaces.insert(namespace.to_owned(), (now, annotations.clone()));
            Some(annotations)
        })
    }
}

async fn read<T>(call: impl Future<Output = kube::Result<T>>) -> Result<T, String> {
    match tokio::time::timeout(TIMEOUT, call).await {
        Ok(answer) => answer.map_err(|error| error.to_string()),
        Err(_) => Err("the API server did not answer in time".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::{fixtures::FakeApi, inject::Policies as _};

    #[tokio::test]
    async fn the_annotations_of_a_namespace_are_kept_for_a_minute() {
        let (clock, hand) = Clock::manual();
        let (api, client, serving) = FakeApi::new(clock.clone());
        let annotated = json!({"metadata": {"annotations": {"a": "b"}}});
        api.put("/api/v1/namespaces/shop", annotated);
        let lookup = Lookup::new(client, Vec::new(), clock);
        let reviews = async {
            for (seconds, reads) in [(0, 1), (59, 0), (1, 1)] {
                hand.advance(Duration::from_secs(seconds));
                assert_eq!(lookup.annotations("shop").await.unwrap()["a"], "b");
                assert_eq!(api.calls().len(), reads, "after {seconds} s more");
            }
            assert_eq!(lookup.annotations("bank").await, None);
        };
        tokio::select! {
            () = reviews => {}
            () = serving => panic!("the API server ended"),
        }
    }
}
