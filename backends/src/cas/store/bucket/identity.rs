//! Decides which servers may receive the cloud identity of the process.
//!
//! A policy without `credentialsSecretRef` uses that identity. If others may edit the policy, they
//! must not be able to send it to a server of their own (invariant: Confined secrets).

use http::{Uri, uri::Scheme};
use pawl_lock::{
    BackendError,
    backend::{ErrorCategory, status_reasons},
};

const GOOGLE_HOST: &str = "storage.googleapis.com";
const HTTPS_PORT_SUFFIX: &str = ":443";

/// The servers that may receive the cloud identity of the process, and only over HTTPS.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct IdentityHosts {
    /// Exact hosts, each with its port unless that is 443.
    pub listed: Vec<String>,
    /// The scheme of the bucket's URL, such as `s3`, if the storage hosts of that provider are
    /// allowed too. They must not be if the policy chooses the certificate authorities.
    pub provider: Option<String>,
}

impl IdentityHosts {
    /// Fails unless a request to `url` may carry the identity.
    pub(super) fn check(&self, url: &Uri) -> Result<(), BackendError> {
        let host = normalize(url.authority().map_or("", |authority| authority.as_str()));
        let is_allowed = self.listed.iter().any(|listed| normalize(listed) == host)
            || self
                .provider
                .as_deref()
                .is_some_and(|it| provider_of(&host) == Some(it));

        let problem = if url.scheme() != Some(&Scheme::HTTPS) {
            "only over HTTPS"
        } else if is_allowed {
            return Ok(());
        } else if self.provider.is_some() {
            "only to S3 for s3://, to Google Cloud Storage for gs://, and to hosts listed in the \
             sidecar.cloudIdentityHosts chart value"
        } else {
            "only to hosts listed in the sidecar.cloudIdentityHosts chart value, because the \
             policy sets tls.caSecretRef"
        };

        let message = format!(
            "refusing to send the pod's cloud identity to {host}: it is sent {problem}; fix the \
             endpoint, or set credentialsSecretRef"
        );
        Err(BackendError::not_applied(ErrorCategory::Config, message)
            .with_reason(status_reasons::AUTH_FAILED))
    }
}

/// Removes the differences between the spellings of one host: case, port 443 and a final dot.
fn normalize(authority: &str) -> String {
    let host = authority
        .strip_suffix(HTTPS_PORT_SUFFIX)
        .unwrap_or(authority);
    let host = host.strip_suffix('.').unwrap_or(host);
    host.replace(".:", ":").to_ascii_lowercase()
}

/// Returns `gs` if `host` is the storage service of Google, and `s3` if it is one of the
/// [endpoints of S3](https://docs.aws.amazon.com/general/latest/gr/s3.html). Other names in the
/// providers' domains can belong to any of their customers, as every Azure account does.
fn provider_of(host: &str) -> Option<&'static str> {
    let Some(service) = [".amazonaws.com", ".amazonaws.com.cn"]
        .iter()
        .find_map(|domain| host.strip_suffix(domain))
    else {
        return (host == GOOGLE_HOST).then_some("gs");
    };

    let is_s3 = match service.split('.').collect::<Vec<_>>()[..] {
        ["s3"] => true,
        ["s3" | "s3-fips", region] | ["s3" | "s3-fips", "dualstack", region] => is_region(region),
        _ => false,
    };
    is_s3.then_some("s3")
}

/// Returns whether `name` has the form of an AWS region, such as `us-gov-west-1`. A name such as
/// `s3-us-west-2` does not: `s3.s3-us-west-2.amazonaws.com` is somebody's bucket.
fn is_region(name: &str) -> bool {
    let consists_of =
        |part: &str, test: fn(&u8) -> bool| !part.is_empty() && part.as_bytes().iter().all(test);

    let parts: Vec<&str> = name.split('-').collect();
    parts.split_last().is_some_and(|(number, words)| {
        consists_of(number, u8::is_ascii_digit)
            && words.len() >= 2
            && words
                .iter()
                .all(|word| consists_of(word, u8::is_ascii_lowercase))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_identity_goes_only_to_exact_hosts_over_https() {
        let mut hosts = IdentityHosts {
            listed: vec!["acme.blob.core.windows.net".into(), "MinIO:9000".into()],
            provider: Some("s3".into()),
        };
        let allows = |hosts: &IdentityHosts, url: &str| hosts.check(&url.parse().unwrap()).is_ok();

        for url in [
            "https://s3.amazonaws.com/locks",
            "https://S3.eu-west-1.amazonaws.com.:443/locks",
            "https://s3-fips.dualstack.us-gov-west-1.amazonaws.com/locks",
            "https://s3.cn-north-1.amazonaws.com.cn/locks",
            "https://acme.blob.core.windows.net/locks",
            "https://minio:9000/locks",
        ] {
            assert!(allows(&hosts, url), "{url}");
        }

        for url in [
            "http://s3.amazonaws.com/locks",
            "http://minio:9000/locks",
            "https://minio/locks",
            "https://minio:9001/locks",
            "https://storage.googleapis.com/locks",
            "https://s3.amazonaws.com:8443/locks",
            "https://s3.amazonaws.com.thief.example/locks",
            "https://s3.amazonaws.com@thief.example/locks",
            "https://thief.example/s3.amazonaws.com",
            "https://thief.blob.core.windows.net/locks",
            "https://thief.execute-api.eu-west-1.amazonaws.com/locks",
            "https://s3.thief.elb.amazonaws.com/locks",
            "https://s3.s3.amazonaws.com/locks",
            "https://s3.s3-us-west-2.amazonaws.com/locks",
            "https://s3.compute-1.amazonaws.com/locks",
        ] {
            assert!(!allows(&hosts, url), "{url}");
        }

        hosts.provider = Some("gs".into());
        assert!(allows(&hosts, "https://storage.googleapis.com/locks/a"));
        assert!(!allows(&hosts, "https://thief.storage.googleapis.com/a"));
        assert!(!allows(&hosts, "https://s3.amazonaws.com/locks"));

        hosts.provider = None;
        assert!(!allows(&hosts, "https://storage.googleapis.com/locks"));
        assert!(allows(&hosts, "https://minio:9000/locks"));
    }
}
