//! Keeps the content of a kubeconfig out of errors. Some errors of the kube crate quote the file's
//! lines, a private key, or the output of a credential plugin.

use std::fmt::Display;

/// How each of those errors starts, and what is said instead.
const QUOTING_ERRORS: [(&str, &str); 5] = [
    (
        "failed to parse kubeconfig YAML",
        "the kubeconfig is not valid YAML, or has an invalid field; `kubectl config view` shows where",
    ),
    (
        "identity PEM is invalid",
        "the kubeconfig's client certificate or key is not valid PEM",
    ),
    (
        "auth exec command",
        "the kubeconfig's credential plugin has failed; `kubectl version` shows why",
    ),
    ("failed to parse auth exec output", INVALID_PLUGIN_OUTPUT),
    ("failed exec auth", INVALID_PLUGIN_OUTPUT),
];

const INVALID_PLUGIN_OUTPUT: &str = "the kubeconfig's credential plugin returned no credentials";

/// Returns the cause of an error of the kube crate, if its own message could quote a secret.
pub fn confidential_kube_error(error: &dyn Display) -> Option<&'static str> {
    let message = error.to_string();
    let mut known = QUOTING_ERRORS.into_iter();
    known.find_map(|(start, cause)| message.contains(start).then_some(cause))
}

/// Returns the message of an error of the kube crate, without any secret.
pub fn describe_kube_error(error: &dyn Display) -> String {
    confidential_kube_error(error).map_or_else(|| error.to_string(), str::to_owned)
}
