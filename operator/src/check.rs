//! The subcommand `pawl-operator check-webhook`, which tests that the API server can reach the
//! webhook.
//!
//! The check creates a pod in a dry run. The pod names no policy and sets an invalid port, so the
//! webhook has to deny it. Only the webhook can produce that denial, which proves that the webhook
//! configuration, the Service, the certificate and the operator all work. Nothing is stored, and no
//! policy needs to exist.
//!
//! The API server's response is interpreted as follows:
//!
//! - The webhook denied the pod: the check succeeds.
//! - The pod was created: no webhook was called, because its configuration is missing or does not
//!   select the namespace.
//! - Anything else: the webhook was not reached.
//!
//! In the last two cases, the check retries until its timeout.

use std::{ffi::OsString, process::ExitCode, time::Duration};

use clap::Parser;
use k8s_openapi::api::core::v1::Pod;
use kube::{Api, Client, api::PostParams};
use pawl_crds::{
    ApiDuration,
    names::{annotations, labels},
};
use pawl_kit::{cli, secrets::describe_kube_error};
use serde_json::json;

use crate::cli::PROGRAM;

/// The webhook's name in its configuration. The API server quotes it when the webhook denies a
/// request.
pub const WEBHOOK_NAME: &str = "inject.pawl.dev";
/// The delay between two attempts.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Waits until the API server can reach the webhook; makes no changes.
#[derive(Parser, Debug)]
#[command(name = "pawl-operator check-webhook", version, max_term_width = 110)]
struct CheckArgs {
    /// A namespace that the webhook serves; the account needs permission to create pods there
    #[arg(long, env = "POD_NAMESPACE", value_name = "NS")]
    namespace: String,
    /// How long to retry
    #[arg(long, value_name = "DURATION", default_value = "1m")]
    timeout: ApiDuration,
}

/// Runs the subcommand. The first item of `args` is the subcommand's name.
///
/// The exit code is 0 if the webhook responded, 1 if it did not, and 64 for invalid arguments.
pub async fn main(args: impl IntoIterator<Item = OsString>) -> ExitCode {
    let args: CheckArgs = match cli::parse(args) {
        Ok(args) => args,
        Err(error) => return error.report(PROGRAM),
    };

    let result = match Client::try_default().await {
        Ok(client) => check(client, &args.namespace, args.timeout.as_std()).await,
        Err(error) => Err(CheckError::Client(error)),
    };

    match result {
        Ok(()) => {
            println!("the webhook is responding");
            ExitCode::SUCCESS
        }
        Err(error) => {
            eprintln!("pawl-operator: {error}");
            ExitCode::FAILURE
        }
    }
}

/// Why the check failed.
#[derive(Debug, thiserror::Error)]
pub enum CheckError {
    /// The Kubernetes client could not be created.
    #[error("failed to create a Kubernetes client: {}", describe_kube_error(.0))]
    Client(kube::Error),
    /// The webhook did not respond before the timeout.
    #[error("the webhook did not respond within {timeout:?}: {last_error}")]
    Timeout {
        /// How long the check retried.
        timeout: Duration,
        /// Why the last attempt failed.
        last_error: String,
    },
}

/// Retries until the webhook responds, for at most `timeout`. This is cancel safe.
///
/// # Errors
/// Returns [`CheckError::Timeout`] with the reason why the last attempt failed.
pub async fn check(client: Client, namespace: &str, timeout: Duration) -> Result<(), CheckError> {
    let pods: Api<Pod> = Api::namespaced(client, namespace);
    let dry_run = PostParams {
        dry_run: true,
        ..PostParams::default()
    };

    let mut last_error = "no attempt completed".to_owned();
    let attempts = async {
        loop {
            last_error = match pods.create(&dry_run, &probe_pod()).await {
                Ok(_) => format!("the webhook was not called for a pod in namespace {namespace}"),
                Err(kube::Error::Api(status)) if is_webhook_denial(&status.message) => return,
                Err(kube::Error::Api(status)) => status.message,
                Err(error) => describe_kube_error(&error),
            };
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    };

    let result = tokio::time::timeout(timeout, attempts).await;
    result.map_err(|_| CheckError::Timeout {
        timeout,
        last_error,
    })
}

/// Returns whether an error message of the API server reports a denial by Pawl's webhook.
fn is_webhook_denial(message: &str) -> bool {
    message.contains(&format!(
        "admission webhook \"{WEBHOOK_NAME}\" denied the request"
    ))
}

/// Builds a pod that requests a sidecar but names no policy. It complies with the `restricted` Pod
/// Security Standard, so that the check also works in namespaces that enforce it.
fn probe_pod() -> Pod {
    let pod = json!({
        "metadata": {
            "generateName": "pawl-check-",
            "labels": {labels::INJECT: "true"},
            "annotations": {annotations::POLICIES: "", annotations::PORT: "0"},
        },
        "spec": {
            "restartPolicy": "Never",
            "automountServiceAccountToken": false,
            "securityContext": {"runAsNonRoot": true, "seccompProfile": {"type": "RuntimeDefault"}},
            "containers": [{
                "name": "check",
                "image": "never-started",
                "securityContext": {
                    "allowPrivilegeEscalation": false,
                    "capabilities": {"drop": ["ALL"]},
                },
            }],
        },
    });
    serde_json::from_value(pod).expect("the JSON is a valid pod")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_refusal_by_the_webhook_proves_that_it_works() {
        let denied =
            "admission webhook \"inject.pawl.dev\" denied the request: pawl.dev/policies: is empty";
        assert!(is_webhook_denial(denied));

        for other in [
            "Internal error occurred: failed calling webhook \"inject.pawl.dev\": failed to call webhook: connection refused",
            "admission webhook \"other.example.org\" denied the request: no",
            "pods is forbidden: User \"x\" cannot create resource \"pods\"",
        ] {
            assert!(!is_webhook_denial(other), "{other}");
        }
    }

    #[test]
    fn the_pod_requests_a_sidecar_but_names_no_policy() {
        let pod = probe_pod();
        assert_eq!(pod.metadata.labels.unwrap()[labels::INJECT], "true");
        assert_eq!(pod.metadata.annotations.unwrap()[annotations::POLICIES], "");
    }
}
