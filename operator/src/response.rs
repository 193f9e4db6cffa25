//! Reads the API server's responses in bounded memory.
//!
//! Tenants decide how large their objects are: a pod or a ConfigMap can have megabytes, and a list
//! has hundreds of them. kube's client would buffer all of that. So the operator parses a response
//! while it arrives, into types that have only the fields which it needs.

use std::{io, pin::pin};

use futures::{
    AsyncBufReadExt as _, AsyncReadExt as _, StreamExt as _,
    stream::{self, BoxStream},
};
use http::{HeaderValue, header::ACCEPT_ENCODING};
use http_body_util::Limited;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use kube::{Client, Resource, api::GetParams, core::Request};
use serde::{Deserialize, Deserializer, de::DeserializeOwned};
use tokio::{io::AsyncWriteExt as _, task::JoinSet};
use tokio_util::io::SyncIoBridge;

/// The size up to which a response is buffered. A larger one is parsed on another thread, because
/// serde cannot wait for input without blocking.
const BUFFER_BYTES: usize = 64 * 1024;

/// A request as kube's [`Request`] builds it.
pub(crate) type BuiltRequest = Result<http::Request<Vec<u8>>, kube::core::request::Error>;

/// Returns a builder of requests for the objects of kind `K` in `namespace`, or in all namespaces.
pub(crate) fn requests<K: Resource<DynamicType = ()>>(namespace: Option<&str>) -> Request {
    Request::new(K::url_path(&(), namespace))
}

/// Sends a request, and parses its response as `T`. What `T` ignores is never in memory as a whole.
///
/// Cancel safe: the parser's thread ends when this future is dropped.
pub(crate) async fn read<T>(client: &Client, request: BuiltRequest) -> kube::Result<T>
where
    T: DeserializeOwned + Send + 'static,
{
    let request = request.map_err(kube::Error::BuildRequest)?;
    let mut body = pin!(client.request_stream(request).await?);

    let mut start = Vec::new();
    let mut limited = body.as_mut().take(BUFFER_BYTES as u64);
    limited
        .read_to_end(&mut start)
        .await
        .map_err(kube::Error::ReadEvents)?;
    if start.len() < BUFFER_BYTES {
        return serde_json::from_slice(&start).map_err(kube::Error::SerdeError);
    }

    let (mut input, output) = tokio::io::duplex(BUFFER_BYTES);
    let rest = SyncIoBridge::new(output);
    let mut parser = JoinSet::new();
    parser.spawn_blocking(move || {
        let json = io::Read::chain(start.as_slice(), rest);
        serde_json::from_reader(io::BufReader::new(json))
    });

    loop {
        let chunk = body.fill_buf().await.map_err(kube::Error::ReadEvents)?;
        // The write fails if the parser has stopped at an error.
        if chunk.is_empty() || input.write_all(chunk).await.is_err() {
            break;
        }
        let length = chunk.len();
        body.consume_unpin(length);
    }
    drop(input);

    let parsed = parser.join_all().await.pop().expect("there is one parser");
    parsed.map_err(kube::Error::SerdeError)
}

/// Sends a request, and parses each line of its response as `T`.
///
/// kube's `request_events` would fail on invalid UTF-8, which the API server passes on from any
/// tenant's `managedFields`.
pub(crate) async fn read_lines<T>(
    client: &Client,
    request: BuiltRequest,
) -> kube::Result<BoxStream<'static, kube::Result<T>>>
where
    T: DeserializeOwned + Send + 'static,
{
    let mut request = request.map_err(kube::Error::BuildRequest)?;
    // Compression would delay the lines.
    request
        .headers_mut()
        .insert(ACCEPT_ENCODING, HeaderValue::from_static("identity"));
    let body = Box::pin(client.request_stream(request).await?);

    let lines = stream::try_unfold(body, |mut body| async move {
        let mut line = Vec::new();
        body.read_until(b'\n', &mut line)
            .await
            .map_err(kube::Error::ReadEvents)?;
        if !line.ends_with(b"\n") {
            return Ok(None);
        }

        let parsed = serde_json::from_str(&String::from_utf8_lossy(&line));
        Ok(Some((parsed.map_err(kube::Error::SerdeError)?, body)))
    });
    Ok(lines.boxed())
}

/// Reads one object of kind `K` as `T`. Returns `None` if it does not exist.
pub(crate) async fn get<K, T>(
    client: &Client,
    namespace: Option<&str>,
    name: &str,
) -> kube::Result<Option<T>>
where
    K: Resource<DynamicType = ()>,
    T: DeserializeOwned + Send + 'static,
{
    let request = requests::<K>(namespace).get(name, &GetParams::default());
    match read(client, request).await {
        Err(kube::Error::Api(status)) if status.code == 404 => Ok(None),
        result => result.map(Some),
    }
}

/// Sends a write, and discards the object that the API server returns.
pub(crate) async fn write(client: &Client, request: BuiltRequest) -> kube::Result<()> {
    let request = request.map_err(kube::Error::BuildRequest)?;
    let body = client.request_stream(request).await?;

    let drained = futures::io::copy_buf(body, &mut futures::io::sink()).await;
    drained.map(drop).map_err(kube::Error::ReadEvents)
}

/// Returns a client that fails a call whose response exceeds [`BUFFER_BYTES`]. It is for the parts of
/// kube that parse responses themselves.
pub(crate) fn limited_client(client: Client) -> Client {
    let namespace = client.default_namespace().to_owned();
    let service = tower::service_fn(move |request| {
        let client = client.clone();
        async move {
            let response = client.send(request).await?;
            Ok::<_, kube::Error>(response.map(|body| Limited::new(body, BUFFER_BYTES)))
        }
    });
    Client::new(service, namespace)
}

/// The metadata of an object, without the fields whose size has no limit. `L`, `A` and `O` parse
/// what the caller needs of the labels, the annotations and the owners.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct MetadataFields<L = Unused, A = Unused, O = Unused, F = Unused> {
    name: Option<String>,
    namespace: Option<String>,
    uid: Option<String>,
    resource_version: Option<String>,
    generation: Option<i64>,
    deletion_timestamp: Option<String>,
    pub(crate) labels: Option<L>,
    pub(crate) annotations: Option<A>,
    pub(crate) owner_references: Option<O>,
    pub(crate) finalizers: Option<F>,
}

/// A field that is skipped.
pub(crate) type Unused = serde::de::IgnoredAny;

impl<L, A, O, F> MetadataFields<L, A, O, F> {
    /// Returns the metadata without labels, annotations and owners.
    pub(crate) fn into_identity(self) -> ObjectMeta {
        ObjectMeta {
            name: self.name,
            namespace: self.namespace,
            uid: self.uid,
            resource_version: self.resource_version,
            generation: self.generation,
            deletion_timestamp: self.deletion_timestamp.as_deref().map(parse_deletion_time),
            ..ObjectMeta::default()
        }
    }
}

/// Parses a `deletionTimestamp`. An invalid one becomes the Unix epoch, and so still means deleted.
///
/// On Kubernetes 1.30, a pod's editor can cause a negative year with a grace period that overflows.
fn parse_deletion_time(text: &str) -> Time {
    Time(text.parse().unwrap_or_default())
}

/// Parses metadata as [`MetadataFields::into_identity`] returns it.
pub(crate) fn identity_only<'de, D: Deserializer<'de>>(input: D) -> Result<ObjectMeta, D::Error> {
    let fields: MetadataFields = Deserialize::deserialize(input)?;
    Ok(fields.into_identity())
}
