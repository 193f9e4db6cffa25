//! Errors.

use serde::{Deserialize, Serialize, Serializer, ser::Error as _};

use crate::{Holder, Success, Text};

/// The body of an error response (RFC 9457), and the data of the `failing` and `failed` events.
/// `docs/errors.md` says which codes have which members.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Problem<'a> {
    /// A URI that ends with the code.
    #[serde(default, rename = "type")]
    pub type_uri: Text<'a>,
    /// The stable identifier of the error, such as `held`.
    #[serde(default)]
    pub code: Text<'a>,
    /// A summary that is the same for all errors with this code.
    #[serde(default)]
    pub title: Text<'a>,
    /// The HTTP status.
    pub status: u16,
    /// What has happened, for people. It contains no secret and no name of an internal type.
    pub detail: Text<'a>,
    /// How long to wait before a retry, rounded up.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retry_after_ms: Option<u64>,
    /// Who holds the key.
    #[serde(skip_serializing_if = "Option::is_none", serialize_with = "sorted")]
    pub holder: Option<Holder<'a>>,
    /// An identifier of the cause.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reason: Option<Text<'a>>,
    /// The id of the request's trace.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub trace_id: Option<Text<'a>>,
    /// Advice for a caller who writes its own requests.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hint: Option<Text<'a>>,
    /// The names of the sidecar's policies.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub policies: Option<Vec<Text<'a>>>,
    /// The key that the error concerns.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<Text<'a>>,
    /// The run that has already succeeded.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub done: Option<Success<'a>>,
    /// The invalid field of the request.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub field: Option<Text<'a>>,
    /// The policy's limit for that field.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_ms: Option<u64>,
    /// The value of the limit that was reached.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub limit: Option<usize>,
    /// The leases that other sidecars have instead of the one that was to be broken.
    #[serde(skip_serializing_if = "Option::is_none", serialize_with = "sorted")]
    pub leases: Option<Vec<Holder<'a>>>,
    /// How many more of them there are.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub omitted_leases: Option<usize>,
}

/// Writes a value with the members of its objects in alphabetical order.
fn sorted<S: Serializer>(value: &impl Serialize, serializer: S) -> Result<S::Ok, S::Error> {
    let json = serde_json::to_value(value).map_err(S::Error::custom)?;
    json.serialize(serializer)
}
