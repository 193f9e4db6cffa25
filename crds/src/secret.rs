//! References to Secrets, and the TLS settings that use them.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// A Secret in the policy's own namespace. There is no field for another namespace, because users who may write
/// policies in one namespace must not gain access to the Secrets of another.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct SecretRef {
    /// Name of the Secret, in the policy's own namespace. 1 to 253 characters. Without a cluster the name is not used:
    /// the sidecar reads the files in its directory of secrets.
    #[schemars(
        length(min = 1, max = 253),
        regex(pattern = "^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$")
    )]
    pub name: String,
}

/// TLS to the backend. The server's certificate and name are always verified; this cannot be disabled, and there is no
/// fallback to plain text.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Tls {
    /// Secret whose key `ca.crt` contains the trusted authorities (PEM, one or more certificates). Absent: the default
    /// authorities, which are the system's, or else those of the public web. Reloaded when it changes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca_secret_ref: Option<SecretRef>,
    /// Secret whose keys `tls.crt` and `tls.key` contain the client certificate and its key (PEM). Absent: no client
    /// certificate. Reloaded when it changes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client_cert_secret_ref: Option<SecretRef>,
    /// Name that the server's certificate must be valid for. Absent: the host of the address. 1 to 253 characters.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(
        length(min = 1, max = 253),
        regex(
            pattern = "^[A-Za-z0-9]([A-Za-z0-9-]*[A-Za-z0-9])?([.][A-Za-z0-9]([A-Za-z0-9-]*[A-Za-z0-9])?)*$"
        )
    )]
    pub server_name: Option<String>,
}
