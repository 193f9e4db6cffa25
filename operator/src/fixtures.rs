//! Test fixtures: an in-memory API server, a sidecar's status, and a helper that keeps a manual
//! clock in step with tokio's paused clock.

use std::{collections::BTreeMap, convert::Infallible, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::channel::mpsc;
use http::{HeaderMap, Method, Request, Response, Uri, header::CONTENT_TYPE};
use http_body_util::{BodyExt as _, Full, StreamBody, combinators::UnsyncBoxBody};
use hyper::body::Frame;
use kube::{Client, client::Body};
use parking_lot::{Mutex, MutexGuard};
use pawl_kit::clock::{Clock, ManualClockHandle};
use pawl_lock::Instant;
use serde_json::{Value, json};
use tower_test::mock::{self, Handle, SendResponse};

type ApiResponse = Response<UnsyncBoxBody<Bytes, Infallible>>;
type WatchSender = mpsc::UnboundedSender<Result<Frame<Bytes>, Infallible>>;

/// Stands in for the status code of a call that got no response.
const NO_RESPONSE: u16 = 0;

/// How the fake API server handles calls.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum ApiBehavior {
    /// Applies each call and responds.
    #[default]
    Normal,
    /// Rejects each call with this status code, without applying it.
    Rejects(u16),
    /// Neither applies calls nor responds to them.
    Unresponsive,
    /// Applies each call, but never responds.
    DropsResponses,
    /// Applies each call and responds, with this total latency. The call is applied halfway
    /// through.
    Slow(Duration),
}

/// A call that the fake API server has received.
#[derive(Clone, Debug)]
pub(crate) struct RecordedCall {
    pub(crate) at: Instant,
    pub(crate) method: Method,
    pub(crate) path: String,
    pub(crate) body: Value,
    /// The status code of the response, or [`NO_RESPONSE`].
    pub(crate) code: u16,
}

/// An in-memory API server that supports objects, `resourceVersion`s and watches. Use
/// [`ApiBehavior`] to inject faults. Clones share the same state.
#[derive(Clone)]
pub(crate) struct FakeApi(Arc<Mutex<FakeCluster>>);

struct FakeCluster {
    clock: Clock,
    behavior: ApiBehavior,
    /// The most recently assigned `resourceVersion`.
    version: u64,
    /// The stored objects, by [`ResourceSelection::object_key`].
    objects: BTreeMap<String, Value>,
    watches: Vec<(ResourceSelection, WatchSender)>,
    calls: Vec<RecordedCall>,
    /// The responses that are never sent. They are kept so that the calls hang instead of failing.
    unsent_responses: Vec<SendResponse<ApiResponse>>,
    /// The path and object that another client writes just before the next write is handled.
    racing_write: Option<(&'static str, Value)>,
    /// Calls whose path starts with this prefix are rejected with this status code.
    rejected_prefix: Option<(&'static str, u16)>,
    /// The events that are buffered while watches are paused, as (event type, key, object). `None`
    /// while events are delivered immediately.
    buffered_events: Option<Vec<(&'static str, String, Value)>>,
}

/// The object or collection that a request's path and query refer to.
#[derive(Clone, Debug)]
struct ResourceSelection {
    /// The path segments that identify the API group and version, such as `api/v1`.
    root: String,
    namespace: Option<String>,
    plural: String,
    name: Option<String>,
    is_status: bool,
    is_watch: bool,
    field_selector: Option<String>,
    label_selector: Option<String>,
}

impl ResourceSelection {
    fn from_uri(uri: &Uri) -> Self {
        let parts: Vec<_> = uri.path().trim_matches('/').split('/').collect();
        // The core group has the root `api/<version>`, and the others `apis/<group>/<version>`.
        let root_len = if parts[0] == "api" { 2 } else { 3 };
        let (root, rest) = parts.split_at(root_len);
        let (namespace, rest) = match rest {
            ["namespaces", namespace, rest @ ..] if !rest.is_empty() => {
                (Some((*namespace).to_owned()), rest)
            }
            rest => (None, rest),
        };

        let query = uri.query().unwrap_or_default();
        let query = query.replace("%3D", "=").replace("%2F", "/");
        let query_param = |key: &str| {
            let mut pairs = query.split('&').filter_map(|pair| pair.split_once('='));
            pairs
                .find(|(name, _)| *name == key)
                .map(|(_, value)| value.to_owned())
        };

        Self {
            root: root.join("/"),
            namespace,
            plural: rest[0].to_owned(),
            name: rest.get(1).map(|name| (*name).to_owned()),
            is_status: rest.get(2) == Some(&"status"),
            is_watch: query_param("watch").is_some(),
            field_selector: query_param("fieldSelector"),
            label_selector: query_param("labelSelector"),
        }
    }

    fn object_key(&self, name: &str) -> String {
        let namespace = self.namespace.as_deref().unwrap_or_default();
        format!("{}/{namespace}/{}/{name}", self.root, self.plural)
    }

    fn matches(&self, key: &str, object: &Value) -> bool {
        let metadata = &object["metadata"];
        let is_kind = key.starts_with(&format!("{}/", self.root))
            && key.contains(&format!("/{}/", self.plural));

        let matches_selector = |selector: &str, fields: &Value| {
            selector
                .split_once('=')
                .is_none_or(|(name, value)| fields[name] == value)
        };

        is_kind
            && self
                .namespace
                .as_deref()
                .is_none_or(|namespace| metadata["namespace"] == namespace)
            && self.field_selector.as_deref().is_none_or(|field| {
                matches_selector(field.trim_start_matches("metadata."), metadata)
            })
            && self
                .label_selector
                .as_deref()
                .is_none_or(|label| matches_selector(label, &metadata["labels"]))
    }
}

impl FakeApi {
    /// Returns an empty API server, a client for it, and the server's future, which must be polled
    /// alongside the test.
    pub(crate) fn new(clock: Clock) -> (Self, Client, impl Future<Output = ()>) {
        let (service, calls) = mock::pair::<Request<Body>, ApiResponse>();
        let api = Self(Arc::new(Mutex::new(FakeCluster {
            clock,
            behavior: ApiBehavior::Normal,
            version: 0,
            objects: BTreeMap::new(),
            watches: Vec::new(),
            calls: Vec::new(),
            unsent_responses: Vec::new(),
            racing_write: None,
            rejected_prefix: None,
            buffered_events: None,
        })));

        let server = api.clone().serve(calls);
        (api, Client::new(service, "default"), server)
    }

    pub(crate) fn set_behavior(&self, behavior: ApiBehavior) {
        self.state().behavior = behavior;
    }

    /// Removes and returns all recorded calls.
    pub(crate) fn take_calls(&self) -> Vec<RecordedCall> {
        std::mem::take(&mut self.state().calls)
    }

    /// Removes all recorded calls, and returns only the writes among them.
    pub(crate) fn take_writes(&self) -> Vec<RecordedCall> {
        let calls = self.take_calls().into_iter();
        calls.filter(|call| call.method != Method::GET).collect()
    }

    /// Returns the object at `path`, if it exists.
    pub(crate) fn get(&self, path: &'static str) -> Option<Value> {
        let selection = ResourceSelection::from_uri(&Uri::from_static(path));
        let key = selection.object_key(selection.name.as_deref()?);
        self.state().objects.get(&key).cloned()
    }

    /// Stores an object on behalf of another client.
    pub(crate) fn put(&self, path: &'static str, object: Value) {
        self.state().put(path, object);
    }

    /// Applies a JSON merge patch to an object on behalf of another client.
    pub(crate) fn patch(&self, path: &'static str, patch: &Value) {
        let mut object = self.get(path).unwrap_or_default();
        json_patch::merge(&mut object, patch);
        self.put(path, object);
    }

    /// Makes another client write `object` just before the next write is handled, so that the
    /// latter conflicts.
    pub(crate) fn race_next_write(&self, path: &'static str, object: Value) {
        self.state().racing_write = Some((path, object));
    }

    /// Rejects calls whose path starts with `prefix` with the status `code`. This replaces any
    /// earlier prefix.
    pub(crate) fn reject_path_prefix(&self, prefix: &'static str, code: u16) {
        self.state().rejected_prefix = Some((prefix, code));
    }

    /// Undoes [`Self::reject_path_prefix`].
    pub(crate) fn accept_all_paths(&self) {
        self.state().rejected_prefix = None;
    }

    /// Starts buffering watch events instead of delivering them.
    pub(crate) fn pause_watches(&self) {
        self.state().buffered_events = Some(Vec::new());
    }

    /// Delivers the buffered watch events and stops buffering.
    pub(crate) fn resume_watches(&self) {
        let mut state = self.state();
        for (kind, key, object) in state.buffered_events.take().unwrap_or_default() {
            state.notify_watches(kind, &key, &object);
        }
    }

    /// Stops buffering without delivering the buffered events, as if their watch were stuck.
    pub(crate) fn drop_buffered_events(&self) {
        self.state().buffered_events = None;
    }

    /// Deletes an object on behalf of another client.
    pub(crate) fn delete(&self, path: &'static str) {
        let selection = ResourceSelection::from_uri(&Uri::from_static(path));
        let key = selection.object_key(selection.name.as_deref().unwrap_or_default());

        let mut state = self.state();
        if let Some(object) = state.objects.remove(&key) {
            state.notify_watches("DELETED", &key, &object);
        }
    }

    async fn serve(self, mut calls: Handle<Request<Body>, ApiResponse>) {
        while let Some((request, responder)) = calls.next_request().await {
            let (parts, body) = request.into_parts();
            let body = body.collect().await.unwrap().to_bytes();
            let body: Value = serde_json::from_slice(&body).unwrap_or_default();

            let behavior = self.state().behavior;
            if let ApiBehavior::Slow(latency) = behavior {
                tokio::time::sleep(latency / 2).await;
            }
            let reply =
                self.state()
                    .handle(&parts.method, &parts.uri, &parts.headers, body, behavior);
            if let ApiBehavior::Slow(latency) = behavior {
                tokio::time::sleep(latency / 2).await;
            }

            match reply {
                Some(reply) => responder.send_response(reply),
                None => self.state().unsent_responses.push(responder),
            }
        }
    }

    fn state(&self) -> MutexGuard<'_, FakeCluster> {
        self.0.lock()
    }
}

impl FakeCluster {
    fn put(&mut self, path: &'static str, object: Value) {
        let selection = ResourceSelection::from_uri(&Uri::from_static(path));
        let name = selection.name.clone().unwrap_or_default();
        self.store(&selection, &name, object);
    }

    /// Handles and records one call. Returns `None` if no response is to be sent.
    fn handle(
        &mut self,
        method: &Method,
        uri: &Uri,
        headers: &HeaderMap,
        body: Value,
        behavior: ApiBehavior,
    ) -> Option<ApiResponse> {
        if *method != Method::GET
            && let Some((path, object)) = self.racing_write.take()
        {
            self.put(path, object);
        }

        let selection = ResourceSelection::from_uri(uri);
        let is_strategic = headers
            .get(CONTENT_TYPE)
            .is_some_and(|kind| kind == "application/strategic-merge-patch+json");
        let rejection = self
            .rejected_prefix
            .filter(|(prefix, _)| uri.path().starts_with(prefix));

        let result = match behavior {
            _ if let Some((_, code)) = rejection => Err(code),
            ApiBehavior::Rejects(code) => Err(code),
            ApiBehavior::Unresponsive => Err(NO_RESPONSE),
            ApiBehavior::Normal | ApiBehavior::DropsResponses | ApiBehavior::Slow(_) => {
                if selection.is_watch {
                    return Some(self.watch(selection, uri));
                }
                self.execute(method, &selection, body.clone(), is_strategic)
            }
        };
        let (code, payload) = match result {
            Ok(object) => (200, object),
            Err(code) => (code, failure_status(code)),
        };

        let is_lost = matches!(
            behavior,
            ApiBehavior::Unresponsive | ApiBehavior::DropsResponses
        );
        self.calls.push(RecordedCall {
            at: self.clock.now(),
            method: method.clone(),
            path: uri.path().to_owned(),
            body,
            code: if is_lost { NO_RESPONSE } else { code },
        });

        let full_body = Full::new(Bytes::from(payload.to_string()));
        (!is_lost).then(|| response(code, full_body.boxed_unsync()))
    }

    /// Executes a call other than a watch. Returns the response body, or the status code of the
    /// error.
    fn execute(
        &mut self,
        method: &Method,
        selection: &ResourceSelection,
        body: Value,
        is_strategic: bool,
    ) -> Result<Value, u16> {
        let name = selection
            .name
            .clone()
            .or_else(|| Some(body["metadata"]["name"].as_str()?.to_owned()));
        // Only a list names no object, either in its path or in its body.
        let Some(name) = name else {
            return Ok(self.list(selection));
        };

        let existing = self.objects.get(&selection.object_key(&name)).cloned();
        if *method == Method::GET {
            return existing.ok_or(404);
        }

        // A deletion carries its preconditions in a field of that name, and other writes in the
        // metadata.
        for field in ["resourceVersion", "uid"] {
            let preconditions = body.get("preconditions").unwrap_or(&body["metadata"]);
            let expected = &preconditions[field];
            let differs =
                |existing: &Value| !expected.is_null() && existing["metadata"][field] != *expected;
            if existing.as_ref().is_some_and(differs) {
                return Err(409);
            }
        }

        match (method, existing) {
            (&Method::POST, Some(_)) => Err(409),
            (&Method::POST, None) | (&Method::PUT, Some(_)) => {
                Ok(self.store(selection, &name, body))
            }
            (&Method::PATCH, Some(mut existing)) => {
                if selection.is_status {
                    existing["status"] = body["status"].clone();
                } else {
                    merge(&mut existing, &body, is_strategic);
                }
                Ok(self.store(selection, &name, existing))
            }
            (&Method::DELETE, Some(existing)) => {
                let key = selection.object_key(&name);
                self.objects.remove(&key);
                self.notify_watches("DELETED", &key, &existing);
                Ok(existing)
            }
            _ => Err(404),
        }
    }

    fn list(&self, selection: &ResourceSelection) -> Value {
        let items: Vec<_> = self
            .objects
            .iter()
            .filter(|(key, object)| selection.matches(key, object))
            .map(|(_, object)| object)
            .collect();

        let version = self.version.to_string();
        json!({"apiVersion": "v1", "kind": "List", "metadata": {"resourceVersion": version}, "items": items})
    }

    fn store(&mut self, selection: &ResourceSelection, name: &str, mut object: Value) -> Value {
        let key = selection.object_key(name);
        self.version += 1;

        let metadata = &mut object["metadata"];
        metadata["name"] = json!(name);
        metadata["resourceVersion"] = json!(self.version.to_string());
        if let Some(namespace) = &selection.namespace {
            metadata["namespace"] = json!(namespace);
        }

        let kind = match self.objects.insert(key.clone(), object.clone()) {
            Some(_) => "MODIFIED",
            None => "ADDED",
        };

        self.notify_watches(kind, &key, &object);
        object
    }

    fn watch(&mut self, selection: ResourceSelection, uri: &Uri) -> ApiResponse {
        let (watch, events) = mpsc::unbounded();

        // Replay the changes that happened between the client's list and the start of this watch.
        let query = uri.query().unwrap_or_default();
        let from_version = query
            .split('&')
            .find_map(|pair| pair.strip_prefix("resourceVersion="));
        let from_version: u64 = from_version
            .and_then(|from_version| from_version.parse().ok())
            .unwrap_or_default();
        for (key, object) in &self.objects {
            let version = object["metadata"]["resourceVersion"].as_str();
            let is_newer = version.and_then(|text| text.parse().ok()) > Some(from_version);
            if is_newer && selection.matches(key, object) {
                match &mut self.buffered_events {
                    Some(buffered) => buffered.push(("ADDED", key.clone(), object.clone())),
                    None => drop(watch.unbounded_send(Ok(watch_event("ADDED", object)))),
                }
            }
        }

        self.watches.push((selection, watch));
        response(200, StreamBody::new(events).boxed_unsync())
    }

    fn notify_watches(&mut self, kind: &'static str, key: &str, object: &Value) {
        if let Some(buffered) = &mut self.buffered_events {
            buffered.push((kind, key.to_owned(), object.clone()));
            return;
        }

        self.watches.retain(|(selection, watch)| {
            !selection.matches(key, object)
                || watch.unbounded_send(Ok(watch_event(kind, object))).is_ok()
        });
    }
}

fn watch_event(kind: &str, object: &Value) -> Frame<Bytes> {
    Frame::data(Bytes::from(format!(
        "{}\n",
        json!({"type": kind, "object": object})
    )))
}

fn failure_status(code: u16) -> Value {
    let reason = match code {
        404 => "NotFound",
        409 => "Conflict",
        _ => "Other",
    };
    json!({"kind": "Status", "apiVersion": "v1", "status": "Failure", "code": code, "reason": reason, "message": "no"})
}

fn response(code: u16, body: UnsyncBoxBody<Bytes, Infallible>) -> ApiResponse {
    let response = Response::builder().status(code);
    response.body(body).unwrap()
}

/// Merges `patch` into `target`. A strategic merge patch merges lists by the `name` of their items.
fn merge(target: &mut Value, patch: &Value, is_strategic: bool) {
    match (target, patch) {
        (Value::Object(target), Value::Object(patch)) => {
            for (key, value) in patch {
                if value.is_null() {
                    target.remove(key);
                } else {
                    merge(
                        target.entry(key).or_insert(Value::Null),
                        value,
                        is_strategic,
                    );
                }
            }
        }
        (Value::Array(target), Value::Array(patch)) if is_strategic => {
            for item in patch {
                match target
                    .iter_mut()
                    .find(|other| other["name"] == item["name"])
                {
                    Some(found) => merge(found, item, is_strategic),
                    None => target.push(item.clone()),
                }
            }
        }
        (target, patch) => *target = patch.clone(),
    }
}

/// Advances a manual clock in step with tokio's paused clock, so that timers on both clocks fire at
/// the right time. Never returns.
pub(crate) async fn advance_in_step(clock_handle: &ManualClockHandle, step: Duration) {
    loop {
        tokio::time::sleep(step).await;
        clock_handle.advance(step);
    }
}

/// Returns the `/status` of a sidecar that serves the policy `shop/payments`. `policy_patch` is
/// merged into that policy's entry.
pub(crate) fn sidecar_status(identity: &str, policy_patch: &Value) -> Value {
    let mut policy = json!({
        "name": "payments", "namespace": "shop", "hash": "fd", "state": "Serving",
        "earlierBackends": 0, "conditions": [], "findings": [], "losses": {},
    });
    json_patch::merge(&mut policy, policy_patch);

    json!({
        "identity": identity, "uptimeSeconds": 0, "isDraining": false,
        "policies": [policy], "faults": [],
    })
}
