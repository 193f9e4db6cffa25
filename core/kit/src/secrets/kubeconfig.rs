//! Keeps the content of a kubeconfig out of errors.
//!
//! Some errors of the kube crate quote the file's lines, a private key, or the output of a
//! credential plugin. So none of its messages is ever shown. A message only selects one of our own
//! texts, and if kube rewords it, the description merely gets vaguer.

use std::{error::Error, io, iter};

/// A part of each known message, and what is said instead. The first match counts.
const CAUSES: [(&str, &str); 18] = [
    (
        "failed to parse kubeconfig YAML",
        "the kubeconfig is not valid YAML, or has an invalid field; `kubectl config view` shows where",
    ),
    (
        "identity PEM",
        "the kubeconfig's client certificate or key is not valid PEM",
    ),
    (
        "unable to run auth exec",
        "the kubeconfig's credential plugin cannot be started",
    ),
    (
        "auth exec command",
        "the kubeconfig's credential plugin has failed; `kubectl version` shows why",
    ),
    ("failed to parse auth exec output", INVALID_PLUGIN_OUTPUT),
    ("failed exec auth", INVALID_PLUGIN_OUTPUT),
    ("failed to read token file", "the token file cannot be read"),
    ("invalid bearer token", "the token has an invalid character"),
    (
        "current context",
        "the kubeconfig has no valid current-context",
    ),
    (
        "cluster of context",
        "the kubeconfig lacks the cluster of its current context",
    ),
    (
        "cluster url",
        "the API server's address is missing or invalid",
    ),
    (
        "failed to load certificate authority",
        "the kubeconfig's certificate authority cannot be loaded",
    ),
    (
        "failed to load client",
        "the kubeconfig's client certificate or key cannot be loaded",
    ),
    (
        "failed to parse PEM-encoded certificates",
        "the API server's certificate authority is not valid PEM",
    ),
    ("failed to read kubeconfig", NO_CREDENTIALS),
    ("failed to find the path of kubeconfig", NO_CREDENTIALS),
    (
        "Error deserializing response",
        "the API server's response cannot be parsed",
    ),
    (
        "Error reading events stream",
        "the API server's response cannot be read",
    ),
];

const INVALID_PLUGIN_OUTPUT: &str = "the kubeconfig's credential plugin returned no credentials";
const NO_CREDENTIALS: &str =
    "no kubeconfig or service account token was found (check automountServiceAccountToken)";
const UNKNOWN_CAUSE: &str = "the Kubernetes client has failed, and its message is withheld because \
                             it may quote a secret; `kubectl version` may show why";

/// Describes an error of the kube crate, without any secret.
///
/// Only two kinds of causes are quoted: those of the HTTP client, which reads no kubeconfig, and
/// the operating system's error numbers.
pub fn describe_kube_error(error: &(dyn Error + 'static)) -> String {
    let causes = || iter::successors(Some(error), |&cause| cause.source());

    let from_http_client = causes().skip_while(|cause| {
        !cause.is::<hyper::Error>() && !cause.is::<hyper_util::client::legacy::Error>()
    });
    if let Some(root_cause) = from_http_client.last() {
        return format!("the connection to the API server has failed: {root_cause}");
    }

    let message = error.to_string();
    let known = CAUSES.into_iter().find(|(part, _)| message.contains(part));
    let description = known.map_or(UNKNOWN_CAUSE, |(_, description)| description);

    let error_number = causes().find_map(|cause| cause.downcast_ref::<io::Error>()?.raw_os_error());
    match error_number.map(io::Error::from_raw_os_error) {
        Some(os_error) => format!("{description}: {os_error}"),
        None => description.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, thiserror::Error)]
    #[error("a reworded error that quotes hunter2")]
    struct Reworded(#[source] io::Error);

    #[test]
    fn an_unknown_error_is_withheld_except_for_its_error_number() {
        let quoting = Reworded(io::Error::other("hunter2"));
        assert_eq!(describe_kube_error(&quoting), UNKNOWN_CAUSE);

        let denied = || io::Error::from(rustix::io::Errno::ACCESS);
        assert_eq!(
            describe_kube_error(&Reworded(denied())),
            format!("{UNKNOWN_CAUSE}: {}", denied())
        );
    }
}
