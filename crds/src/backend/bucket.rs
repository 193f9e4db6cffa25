//! `spec.backend.bucket`: a bucket in S3, Google Cloud Storage or Azure Blob Storage.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::address::{self, MAX_ADDRESS_LENGTH, PortRequirement, UserInfo};
use crate::rule::ValidationRule;
use crate::rule::condition::{
    StringField,
    StringTest::{Matches, StartsWith},
    has,
};
use crate::{CredentialsSecretRef, TlsSpec};

/// An object storage bucket. The server must support conditional writes.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct BucketSpec {
    /// The bucket and an optional path prefix: `s3://bucket/prefix`, `gs://bucket/prefix` or
    /// `az://container/prefix`. Up to 512 characters.
    #[schemars(length(min = 1, max = MAX_ADDRESS_LENGTH))]
    pub url: String,
    /// URL of the server, such as `https://minio:9000`. Up to 512 characters. If unset, the cloud
    /// provider's standard endpoint is used. Required with `az://`, where it is the storage
    /// account's endpoint.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = MAX_ADDRESS_LENGTH))]
    pub endpoint: Option<String>,
    /// Region of an S3 bucket. 1 to 63 characters. If unset, the region of the pod's identity is
    /// used, or else us-east-1.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 63), regex(pattern = "^[A-Za-z0-9_-]+$"))]
    pub region: Option<String>,
    /// Secret with a user name and a password. These are the access key ID and the secret key for
    /// S3, the service account and its JSON key for Google, or the storage account and its key for
    /// Azure. Reloaded when it changes. If unset, the pod's own identity is used.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub credentials_secret_ref: Option<CredentialsSecretRef>,
    /// TLS settings for the server. If unset, an `https://` server is verified against the default
    /// certificate authorities.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls: Option<TlsSpec>,
}

pub(crate) fn rules() -> Vec<ValidationRule> {
    let url = StringField::Required("url");
    let endpoint = StringField::Optional("endpoint");

    let grammar = address::url_pattern(
        "https?",
        UserInfo::Forbidden,
        PortRequirement::Optional,
        "(/[A-Za-z0-9_-]+)*",
    );
    let mismatch_message = "must be http://host:port or https://host:port";
    let mut rules = address::rules(endpoint, grammar, mismatch_message);

    let tls_uses_https = !has("tls") | endpoint.all(StartsWith("https://"));
    rules.extend([
        ValidationRule::all_strings(
            url,
            Matches("^(s3|gs|az)://[a-z0-9][a-z0-9._-]+(/[A-Za-z0-9_-][A-Za-z0-9._-]*)*/?$".into()),
            "must be s3://bucket/prefix, gs://bucket/prefix or az://container/prefix",
        ),
        ValidationRule::new(
            "endpoint",
            url.all(!StartsWith("az://")) | has("endpoint"),
            "is needed with az://, such as https://account.blob.core.windows.net",
        ),
        ValidationRule::new("tls", tls_uses_https, "needs an https:// endpoint").forbidden(),
    ]);

    rules
}
