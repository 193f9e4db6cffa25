//! `spec.backend.bucket`: a bucket in S3, Google Cloud Storage or Azure Blob Storage.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::address::{self, MAX_ADDRESS_LENGTH, PortRequirement, UserInfo};
use crate::rule::ValidationRule;
use crate::rule::condition::{
    StringField,
    StringTest::{Matches, StartsWith},
    equals, has,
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
    /// URL of the server, such as `https://storage:9000`. Up to 512 characters. If unset, the cloud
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
    /// Value of the `x-amz-server-side-encryption` header to send with each write, for an S3 bucket
    /// whose policy requires it. If unset, the bucket's default encryption applies.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 16), extend("enum" = ["AES256", "aws:kms", "aws:kms:dsse"]))]
    pub server_side_encryption: Option<String>,
    /// ID, alias or ARN of the key for a `serverSideEncryption` that starts with `aws:kms`. 1 to
    /// 512 characters. If unset, S3 uses the key that AWS manages.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 512), regex(pattern = "^[A-Za-z0-9:/._-]+$"))]
    pub kms_key_id: Option<String>,
    /// Checksum to send with each write, for an S3 bucket that requires one, such as a bucket with
    /// Object Lock. If unset, none is sent, because some servers reject it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("enum" = ["SHA256"]))]
    pub checksum: Option<String>,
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
            "is required with az://, for example https://account.blob.core.windows.net",
        ),
        ValidationRule::new("tls", tls_uses_https, "requires an https:// endpoint").forbidden(),
    ]);

    for field in ["serverSideEncryption", "checksum"] {
        let is_s3 = !has(field) | url.all(StartsWith("s3://"));
        rules.push(ValidationRule::new(field, is_s3, "requires an s3:// URL").forbidden());
    }

    let encryption = "serverSideEncryption";
    let lacks_kms = !has(encryption) | equals(encryption, "AES256");
    let kms_message = "requires serverSideEncryption: aws:kms or aws:kms:dsse";
    rules.push(
        ValidationRule::new("kmsKeyId", !has("kmsKeyId") | !lacks_kms, kms_message).forbidden(),
    );

    rules
}
