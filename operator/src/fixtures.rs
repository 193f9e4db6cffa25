//! Test fixtures: an API server in memory, and a manual clock that follows tokio's paused one.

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
type Watch = mpsc::UnboundedSender<Result<Frame<Bytes>, Infallible>>;

/// How the API server treats calls.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum Behavior {
    /// It applies and answers them.
    #[default]
    Normal,
    /// It refuses all of them with this code and applies none.
    Refuses(u16),
    /// It neither applies nor answers them.
    Silent,
    /// It applies them, but the answer is lost.
    Lossy,
    /// It applies and answers them; the whole call takes this long.
    Slow(Duration),
}

/// A call that arrived.
#[derive(Clone, Debug)]
pub(crate) struct Call {
    pub(crate) at: Instant,
    pub(crate) method: Method,
    pub(crate) path: String,
    pub(crate) body: Value,
    /// The status code of the answer; 0 if there was none.
    pub(crate) code: u16,
}

/// An API server in memory with objects, `resourceVersion`s and watches. [`Behavior`] makes it fail. Clones share it.
#[derive(Clone)]
pub(crate) struct FakeApi(Arc<Mutex<FakeCluster>>);

struct FakeCluster {
    clock: Clock,
    behavior: Behavior,
    version: u64,
    objects: BTreeMap<String, Value>,
    watches: Vec<(Selection, Watch)>,
    calls: Vec<Call>,
    unanswered: Vec<SendResponse<ApiResponse>>,
    race: Option<(&'static str, Value)>,
    /// Calls to paths that begin with this are refused with this code.
    refused_below: Option<(&'static str, u16)>,
    /// Events that are withheld from watches; none while they are delivered at once.
    held_back: Option<Vec<(&'static str, String, Value)>>,
}

/// The resource or collection that a path and its query select.
#[derive(Clone, Debug)]
struct Selection {
    /// Path segments before the namespace.
    root: String,
    namespace: Option<String>,
    plural: String,
    name: Option<String>,
    is_status: bool,
    is_watch: bool,
    field: Option<String>,
    label: Option<String>,
}

impl Selection {
    fn of(uri: &Uri) -> Self {
        let parts: Vec<_> = uri.path().trim_matches('/').split('/').collect();
        let (root, rest) = parts.split_at(if parts[0] == "api" { 2 } else { 3 });
        let (namespace, rest) = match rest {
            ["namespaces", namespace, rest @ ..] if !rest.is_empty() => {
                (Some((*namespace).to_owned()), rest)
            }
            rest => (None, rest),
        };
        let query = uri.query().unwrap_or_default();
        let query = query.replace("%3D", "=").replace("%2F", "/");
        let of = |key: &str| {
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
            is_watch: of("watch").is_some(),
            field: of("fieldSelector"),
            label: of("labelSelector"),
        }
    }

    fn key(&self, name: &str) -> String {
        let namespace = self.namespace.as_deref().unwrap_or_default();
        format!("{}/{namespace}/{}/{name}", self.root, self.plural)
    }

    fn selects(&self, key: &str, object: &Value) -> bool {
        let metadata = &object["metadata"];
        let is_kind = key.starts_with(&format!("{}/", self.root))
            && key.contains(&format!("/{}/", self.plural));
        let is_equal = |pair: &str, of: &Value| {
            pair.split_once('=')
                .is_none_or(|(name, value)| of[name] == value)
        };
        is_kind
            && self
                .namespace
                .as_deref()
                .is_none_or(|namespace| metadata["namespace"] == namespace)
            && self
                .field
                .as_deref()
                .is_none_or(|field| is_equal(field.trim_start_matches("metadata."), metadata))
            && self
                .label
                .as_deref()
                .is_none_or(|label| is_equal(label, &metadata["labels"]))
    }
}

impl FakeApi {
    /// An empty API server, a client of it, and a future that has to run beside the test.
    pub(crate) fn new(clock: Clock) -> (Self, Client, impl Future<Output = ()>) {
        let (service, calls) = mock::pair::<Request<Body>, ApiResponse>();
        let api = Self(Arc::new(Mutex::new(FakeCluster {
            clock,
            behavior: Behavior::Normal,
            version: 0,
            objects: BTreeMap::new(),
            watches: Vec::new(),
            calls: Vec::new(),
            unanswered: Vec::new(),
            race: None,
            refused_below: None,
            held_back: None,
        })));
        let serving = api.clone().serve(calls);
        (api, Client::new(service, "default"), serving)
    }

    pub(crate) fn behave(&self, behavior: Behavior) {
        self.state().behavior = behavior;
    }

    /// Takes all calls since the last time.
    pub(crate) fn calls(&self) -> Vec<Call> {
        std::mem::take(&mut self.state().calls)
    }

    /// Takes all calls since the last time, and returns those that write.
    pub(crate) fn writes(&self) -> Vec<Call> {
        let calls = self.calls().into_iter();
        calls.filter(|call| call.method != Method::GET).collect()
    }

    /// The object at a path.
    pub(crate) fn get(&self, path: &'static str) -> Option<Value> {
        let selection = Selection::of(&Uri::from_static(path));
        let key = selection.key(selection.name.as_deref()?);
        self.state().objects.get(&key).cloned()
    }

    /// Stores an object, as another client would.
    pub(crate) fn put(&self, path: &'static str, object: Value) {
        self.state().put(path, object);
    }

    /// Merges a patch into an object, as another client would.
    pub(crate) fn patch(&self, path: &'static str, patch: &Value) {
        let mut object = self.get(path).unwrap_or_default();
        json_patch::merge(&mut object, patch);
        self.put(path, object);
    }

    /// Lets another client write this object just before the next write arrives, which then conflicts.
    pub(crate) fn race_next_write(&self, path: &'static str, object: Value) {
        self.state().race = Some((path, object));
    }

    /// Refuses calls to paths that begin with this; `None` ends it.
    pub(crate) fn refuse_below(&self, refused_below: Option<(&'static str, u16)>) {
        self.state().refused_below = refused_below;
    }

    /// Withholds events from watches.
    pub(crate) fn hold_watches(&self) {
        self.state().held_back = Some(Vec::new());
    }

    /// Delivers the withheld events.
    pub(crate) fn release_watches(&self) {
        let mut state = self.state();
        for (kind, key, object) in state.held_back.take().unwrap_or_default() {
            state.notify_watches(kind, &key, &object);
        }
    }

    /// Deletes an object, as another client would.
    pub(crate) fn delete(&self, path: &'static str) {
        let selection = Selection::of(&Uri::from_static(path));
        let key = selection.key(selection.name.as_deref().unwrap_or_default());
        let mut state = self.state();
        if let Some(object) = state.objects.remove(&key) {
            state.notify_watches("DELETED", &key, &object);
        }
    }

    async fn serve(self, mut calls: Handle<Request<Body>, ApiResponse>) {
        while let Some((request, answer)) = calls.next_request().await {
            let (parts, body) = request.into_parts();
            let body = body.collect().await.unwrap().to_bytes();
            let body: Value = serde_json::from_slice(&body).unwrap_or_default();
            let behavior = self.state().behavior;
            if let Behavior::Slow(by) = behavior {
                tokio::time::sleep(by / 2).await;
            }
            let done =
                self.state()
                    .handle(&parts.method, &parts.uri, &parts.headers, body, behavior);
            if let Behavior::Slow(by) = behavior {
                tokio::time::sleep(by / 2).await;
            }
            match done {
                Some(done) => answer.send_response(done),
                None => self.state().unanswered.push(answer),
            }
        }
    }

    fn state(&self) -> MutexGuard<'_, FakeCluster> {
        self.0.lock()
    }
}

impl FakeCluster {
    fn put(&mut self, path: &'static str, object: Value) {
        let selection = Selection::of(&Uri::from_static(path));
        let name = selection.name.clone().unwrap_or_default();
        self.store(&selection, &name, object);
    }

    fn handle(
        &mut self,
        method: &Method,
        uri: &Uri,
        headers: &HeaderMap,
        body: Value,
        behavior: Behavior,
    ) -> Option<ApiResponse> {
        if *method != Method::GET
            && let Some((path, object)) = self.race.take()
        {
            self.put(path, object);
        }
        let selection = Selection::of(uri);
        let is_strategic = headers
            .get(CONTENT_TYPE)
            .is_some_and(|kind| kind == "application/strategic-merge-patch+json");
        let refused_below = self
            .refused_below
            .filter(|(below, _)| uri.path().starts_with(below));
        let done = match behavior {
            _ if let Some((_, code)) = refused_below => Err(code),
            Behavior::Refuses(code) => Err(code),
            Behavior::Silent => Err(0),
            Behavior::Normal | Behavior::Lossy | Behavior::Slow(_) => {
                if selection.is_watch {
                    return Some(self.watch(selection, uri));
                }
                self.done(method, &selection, body.clone(), is_strategic)
            }
        };
        let (code, answer) = match done {
            Ok(object) => (200, object),
            Err(code) => (code, failure(code)),
        };
        let is_lost = matches!(behavior, Behavior::Silent | Behavior::Lossy);
        self.calls.push(Call {
            at: self.clock.now(),
            method: method.clone(),
            path: uri.path().to_owned(),
            body,
            code: if is_lost { 0 } else { code },
        });
        let whole = Full::new(Bytes::from(answer.to_string()));
        (!is_lost).then(|| response(code, whole.boxed_unsync()))
    }

    fn done(
        &mut self,
        method: &Method,
        selection: &Selection,
        body: Value,
        is_strategic: bool,
    ) -> Result<Value, u16> {
        let name = selection
            .name
            .clone()
            .or_else(|| Some(body["metadata"]["name"].as_str()?.to_owned()));
        let Some(name) = name else {
            return Ok(self.list(selection));
        };
        let there = self.objects.get(&selection.key(&name)).cloned();
        if *method == Method::GET {
            return there.ok_or(404);
        }
        for field in ["resourceVersion", "uid"] {
            let conditions = body.get("preconditions").unwrap_or(&body["metadata"]);
            let expected = &conditions[field];
            let differs =
                |there: &Value| !expected.is_null() && there["metadata"][field] != *expected;
            if there.as_ref().is_some_and(differs) {
                return Err(409);
            }
        }
        match (method, there) {
            (&Method::POST, Some(_)) => Err(409),
            (&Method::POST, None) | (&Method::PUT, Some(_)) => {
                Ok(self.store(selection, &name, body))
            }
            (&Method::PATCH, Some(mut there)) => {
                if selection.is_status {
                    there["status"] = body["status"].clone();
                } else {
                    merge(&mut there, &body, is_strategic);
                }
                Ok(self.store(selection, &name, there))
            }
            (&Method::DELETE, Some(there)) => {
                let key = selection.key(&name);
                self.objects.remove(&key);
                self.notify_watches("DELETED", &key, &there);
                Ok(there)
            }
            _ => Err(404),
        }
    }

    fn list(&self, selection: &Selection) -> Value {
        let items = self.objects.iter();
        let items: Vec<_> = items
            .filter(|(key, object)| selection.selects(key, object))
            .map(|(_, object)| object)
            .collect();
        let version = self.version.to_string();
        json!({"apiVersion": "v1", "kind": "List", "metadata": {"resourceVersion": version}, "items": items})
    }

    fn store(&mut self, selection: &Selection, name: &str, mut object: Value) -> Value {
        let key = selection.key(name);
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

    fn watch(&mut self, selection: Selection, uri: &Uri) -> ApiResponse {
        let (watch, events) = mpsc::unbounded();
        // Changes between the list and the start of the watch.
        let query = uri.query().unwrap_or_default();
        let from = query
            .split('&')
            .find_map(|pair| pair.strip_prefix("resourceVersion="));
        let from: u64 = from.and_then(|from| from.parse().ok()).unwrap_or_default();
        for (key, object) in &self.objects {
            let version = object["metadata"]["resourceVersion"].as_str();
            let is_newer = version.and_then(|text| text.parse().ok()) > Some(from);
            if is_newer && selection.selects(key, object) {
                match &mut self.held_back {
                    Some(held_back) => held_back.push(("ADDED", key.clone(), object.clone())),
                    None => drop(watch.unbounded_send(Ok(event("ADDED", object)))),
                }
            }
        }
        self.watches.push((selection, watch));
        response(200, StreamBody::new(events).boxed_unsync())
    }

    fn notify_watches(&mut self, kind: &'static str, key: &str, object: &Value) {
        if let Some(held_back) = &mut self.held_back {
            held_back.push((kind, key.to_owned(), object.clone()));
            return;
        }
        self.watches.retain(|(selection, watch)| {
            !selection.selects(key, object) || watch.unbounded_send(Ok(event(kind, object))).is_ok()
        });
    }
}

fn event(kind: &str, object: &Value) -> Frame<Bytes> {
    Frame::data(Bytes::from(format!(
        "{}\n",
        json!({"type": kind, "object": object})
    )))
}

fn failure(code: u16) -> Value {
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

/// Merges a patch. A strategic one merges lists by the names of their items.
fn merge(there: &mut Value, patch: &Value, is_strategic: bool) {
    match (there, patch) {
        (Value::Object(there), Value::Object(patch)) => {
            for (key, value) in patch {
                if value.is_null() {
                    there.remove(key);
                } else {
                    merge(there.entry(key).or_insert(Value::Null), value, is_strategic);
                }
            }
        }
        (Value::Array(there), Value::Array(patch)) if is_strategic => {
            for item in patch {
                match there.iter_mut().find(|other| other["name"] == item["name"]) {
                    Some(found) => merge(found, item, is_strategic),
                    None => there.push(item.clone()),
                }
            }
        }
        (there, patch) => *there = patch.clone(),
    }
}

/// Advances a manual clock together with tokio's paused one, for ever, so that timers of both fire at the right time.
pub(crate) async fn in_step(hand: &ManualClockHandle, step: Duration) {
    loop {
        tokio::time::sleep(step).await;
        hand.advance(step);
    }
}
