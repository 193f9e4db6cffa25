//! References to Secrets, and the TLS settings that use them.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::names::secret_files::{
    CA_CERTIFICATE, CLIENT_CERTIFICATE, CLIENT_KEY, PASSWORD, SENTINEL_PASSWORD, SENTINEL_USERNAME,
    USERNAME,
};
use crate::{BackendSpec, SelectedBackend};

/// Matches the name of a Secret. There is no way to name another namespace, because a user who may
/// write policies in one namespace must not gain access to the Secrets of another.
const NAME_PATTERN: &str = "^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$";
/// Matches a key of a Secret.
const KEY_PATTERN: &str = "^[A-Za-z0-9._-]+$";

/// A reference to a Secret whose keys have fixed names.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct SecretRef {
    /// Name of the Secret, in the policy's own namespace. 1 to 253 characters. Outside Kubernetes,
    /// the sidecar reads the `tls.crt` and `tls.key` files in its secrets directory instead.
    #[schemars(length(min = 1, max = 253), regex(pattern = NAME_PATTERN))]
    pub name: String,
}

/// A reference to the Secret that contains a password, and perhaps a user name.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct CredentialsSecretRef {
    /// Name of the Secret, in the policy's own namespace. 1 to 253 characters. Outside Kubernetes,
    /// the sidecar reads the `username` and `password` files in its secrets directory instead.
    #[schemars(length(min = 1, max = 253), regex(pattern = NAME_PATTERN))]
    pub name: String,
    /// Key in the Secret that contains the user name. If set, the key must exist. 1 to 253
    /// characters. If unset, the `username` key is used if the Secret has it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 253), regex(pattern = KEY_PATTERN))]
    pub username_key: Option<String>,
    /// Key in the Secret that contains the password, such as `redis-password`. 1 to 253 characters.
    /// Default password.
    #[serde(default = "default_password_key")]
    #[schemars(length(min = 1, max = 253), regex(pattern = KEY_PATTERN))]
    pub password_key: String,
    /// User name to log in with if the Secret has none. For Redis and Postgres, it can be set in
    /// the URL instead. 1 to 253 characters.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 253))]
    pub username: Option<String>,
}

/// A reference to the Secret that contains the trusted certificate authorities.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct CaSecretRef {
    /// Name of the Secret, in the policy's own namespace. 1 to 253 characters. Outside Kubernetes,
    /// the sidecar reads the `ca.crt` file in its secrets directory instead.
    #[schemars(length(min = 1, max = 253), regex(pattern = NAME_PATTERN))]
    pub name: String,
    /// Key in the Secret that contains the certificates. 1 to 253 characters. Default ca.crt.
    #[serde(default = "default_ca_key")]
    #[schemars(length(min = 1, max = 253), regex(pattern = KEY_PATTERN))]
    pub key: String,
}

fn default_password_key() -> String {
    PASSWORD.to_owned()
}

fn default_ca_key() -> String {
    CA_CERTIFICATE.to_owned()
}

/// TLS settings for connections to the backend. The server's certificate is always verified.
/// Verification cannot be disabled, and there is no fallback to plain text.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct TlsSpec {
    /// Secret that contains the trusted certificate authorities (one or more PEM certificates).
    /// Reloaded when it changes. If unset, the system's CAs are used, or the public web CAs if the
    /// system has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca_secret_ref: Option<CaSecretRef>,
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

/// The keys of one Secret that a policy uses, and the files in which the sidecar expects them.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SecretMount<'a> {
    /// The name of the Secret.
    pub name: &'a str,
    /// Pairs of a key of the Secret and one of the [`crate::names::secret_files`].
    pub items: Vec<(&'a str, &'static str)>,
}

impl CredentialsSecretRef {
    fn mount(&self, username_file: &'static str, password_file: &'static str) -> SecretMount<'_> {
        let username_key = self.username_key.as_deref().unwrap_or(USERNAME);
        SecretMount {
            name: &self.name,
            items: vec![
                (username_key, username_file),
                (&self.password_key, password_file),
            ],
        }
    }
}

impl BackendSpec {
    /// Returns the Secrets that the backend refers to. The webhook mounts only these keys, and the
    /// sidecar names them in its errors. The file names are fixed, so no key can choose a path.
    pub fn secret_mounts(&self) -> Vec<SecretMount<'_>> {
        let (credentials, tls) = match self.selected() {
            Some(SelectedBackend::Redis(spec)) => (&spec.credentials_secret_ref, &spec.tls),
            Some(SelectedBackend::Redlock(spec)) => (&spec.credentials_secret_ref, &spec.tls),
            Some(SelectedBackend::Postgres(spec)) => (&spec.credentials_secret_ref, &spec.tls),
            Some(SelectedBackend::Etcd(spec)) => (&spec.credentials_secret_ref, &spec.tls),
            Some(SelectedBackend::Zookeeper(spec)) => (&spec.credentials_secret_ref, &spec.tls),
            Some(SelectedBackend::Bucket(spec)) => (&spec.credentials_secret_ref, &spec.tls),
            Some(SelectedBackend::Kubernetes(_) | SelectedBackend::Memory(_)) | None => {
                return Vec::new();
            }
        };
        let credentials = credentials.as_ref();
        let sentinel = self.redis.as_ref().and_then(|spec| spec.sentinel.as_ref());
        let sentinel = sentinel.and_then(|sentinel| sentinel.credentials_secret_ref.as_ref());
        let ca = tls.as_ref().and_then(|tls| tls.ca_secret_ref.as_ref());
        let client_cert = tls
            .as_ref()
            .and_then(|tls| tls.client_cert_secret_ref.as_ref());

        [
            credentials.map(|secret| secret.mount(USERNAME, PASSWORD)),
            sentinel.map(|secret| secret.mount(SENTINEL_USERNAME, SENTINEL_PASSWORD)),
            ca.map(|secret| SecretMount {
                name: &secret.name,
                items: vec![(&secret.key, CA_CERTIFICATE)],
            }),
            client_cert.map(|secret| SecretMount {
                name: &secret.name,
                items: vec![
                    (CLIENT_CERTIFICATE, CLIENT_CERTIFICATE),
                    (CLIENT_KEY, CLIENT_KEY),
                ],
            }),
        ]
        .into_iter()
        .flatten()
        .collect()
    }
}
