//! References to Secrets, and the TLS settings that use them.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// A reference to a Secret in the policy's own namespace. Other namespaces cannot be referenced,
/// because a user who may write policies in one namespace must not gain access to the Secrets of
/// another.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct SecretRef {
    /// Name of the Secret, in the policy's own namespace. 1 to 253 characters. Outside Kubernetes
    /// the name is ignored, and the sidecar reads the files in its secrets directory instead.
    #[schemars(
        length(min = 1, max = 253),
        regex(pattern = "^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$")
    )]
    pub name: String,
}

/// TLS settings for connections to the backend. The server's certificate and name are always
/// verified. Verification cannot be disabled, and there is no fallback to plain text.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct TlsSpec {
    /// Secret whose key `ca.crt` contains the trusted certificate authorities (one or more PEM
    /// certificates). Reloaded when it changes. If unset, the default authorities are used: the
    /// system's, or the public web's if the system has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca_secret_ref: Option<SecretRef>,
    /// Secret whose keys `tls.crt` and `tls.key` contain the client certificate and its private key
    /// (PEM). Reloaded when it changes. If unset, no client certificate is presented.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client_cert_secret_ref: Option<SecretRef>,
    /// Name that the server's certificate must be valid for. 1 to 253 characters. If unset, the
    /// host in the server's address is used.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(
        length(min = 1, max = 253),
        regex(
            pattern = "^[A-Za-z0-9]([A-Za-z0-9-]*[A-Za-z0-9])?([.][A-Za-z0-9]([A-Za-z0-9-]*[A-Za-z0-9])?)*$"
        )
    )]
    pub server_name: Option<String>,
}
