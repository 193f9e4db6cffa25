//! Detects whether the sidecar runs in a Kubernetes pod.

/// The kubelet sets this variable in every container.
const POD_MARKER_ENV: &str = "KUBERNETES_SERVICE_HOST";

pub(crate) fn is_in_pod() -> bool {
    std::env::var_os(POD_MARKER_ENV).is_some()
}
