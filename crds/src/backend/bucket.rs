//! A bucket of S3, Google Cloud Storage or Azure Blob Storage.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::address::{self, MAX_ADDRESS, Port, User};
use crate::rule::Rule;
use crate::rule::condition::{
    At,
    Test::{Matches, StartsWith},
    has,
};
use crate::{SecretRef, Tls};

/// A bucket whose server has conditional writes.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Bucket {
    /// The bucket and an optional folder in it: `s3://bucket/prefix`, `gs://bucket/prefix` or `az://container/prefix`. Up to 512
    /// characters.
    #[schemars(length(min = 1, max = MAX_ADDRESS))]
    pub url: String,
    /// The server, such as `https://minio:9000`. Absent: the cloud's own; `az://` needs that of the storage account. Up to 512 characters.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = MAX_ADDRESS))]
    pub endpoint: Option<String>,
    /// The region of an S3 bucket. Absent: that of the pod's identity, or us-east-1. 1 to 63 characters.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 63), regex(pattern = "^[A-Za-z0-9_-]+$"))]
    pub region: Option<String>,
    /// Secret with the keys username and password: access key id and secret key (S3), service account and its JSON key (Google),
    /// storage account and its key (Azure). Absent: the pod's own identity. Re-read when it changes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub credentials_secret_ref: Option<SecretRef>,
    /// TLS to the server. Absent: https:// verifies against the default authorities.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls: Option<Tls>,
}

pub(crate) fn rules() -> Vec<Rule> {
    let (url, endpoint) = (At::One("url"), At::Optional("endpoint"));
    let grammar = address::url(
        "https?",
        User::Refused,
        Port::Optional,
        "(/[A-Za-z0-9_-]+)*",
    );
    let shape = "must be http://host:port or https://host:port";
    let mut rules = address::rules(endpoint, grammar, shape);
    let tls = !has("tls") | endpoint.all(StartsWith("https://"));
    rules.extend([
        Rule::texts(
            url,
            Matches("^(s3|gs|az)://[a-z0-9][a-z0-9._-]+(/[A-Za-z0-9_-][A-Za-z0-9._-]*)*/?$".into()),
            "must be s3://bucket/prefix, gs://bucket/prefix or az://container/prefix",
        ),
        Rule::new(
            "endpoint",
            url.all(!StartsWith("az://")) | has("endpoint"),
            "is needed with az://, such as https://account.blob.core.windows.net",
        ),
        Rule::new("tls", tls, "needs an https:// endpoint").forbidden(),
    ]);
    rules
}
