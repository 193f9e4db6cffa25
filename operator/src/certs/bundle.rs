//! Computes the content of a `caBundle`: the CAs of all replicas, plus any *foreign* certificates
//! that third parties have put there.

use std::collections::BTreeSet;

use rustls::pki_types::{CertificateDer, pem::PemObject as _};
use x509_parser::prelude::{FromDer as _, X509Certificate};

use super::CA_NAME_PREFIX;

/// The maximum number of certificates in a bundle. Each one adds a little work to every webhook
/// call of the API server. If there are too many, the other replicas' CAs that expire first are
/// removed.
const MAX_CERTIFICATES: usize = 64;
/// The maximum number of foreign certificates in a bundle, which leaves room for the replicas' CAs.
const MAX_FOREIGN_CERTIFICATES: usize = MAX_CERTIFICATES / 2;

/// What [`merge`] needs to know in addition to the existing bundle.
pub(super) struct MergeInput<'a> {
    /// This replica's CAs: the current one and, during a rotation, the next one.
    pub(super) own: &'a [CertificateDer<'static>],
    /// The name of this replica's pod.
    pub(super) pod: &'a str,
    /// The names of the pods in the operator's namespace, or `None` if they could not be listed.
    pub(super) pods: Option<&'a BTreeSet<String>>,
    /// The current time, as a Unix timestamp in seconds.
    pub(super) now: i64,
}

/// The pod name and the expiry from a replica's CA certificate.
struct ReplicaAuthority {
    pod: String,
    not_after: i64,
}

/// Returns whether a bundle contains CAs of other replicas. Only then do the operator's pods have
/// to be listed.
pub(super) fn contains_other_replicas(bundle: &[u8], pod: &str) -> bool {
    parse_certificates(bundle)
        .iter()
        .filter_map(parse_replica_authority)
        .any(|authority| authority.pod != pod)
}

/// Returns whether a bundle contains text that is not a certificate.
pub(super) fn has_garbage(bundle: &[u8]) -> bool {
    let text = String::from_utf8_lossy(bundle);
    let blocks = text.matches("-----BEGIN").count();
    let is_empty = text.trim().is_empty();
    blocks != parse_certificates(bundle).len() || (blocks == 0 && !is_empty)
}

/// Returns the desired content of the bundle. The output is canonical, so that replicas do not keep
/// overwriting each other's ordering.
///
/// Foreign certificates are kept, and so are the unexpired CAs of other replicas whose pods still
/// exist, up to [`MAX_FOREIGN_CERTIFICATES`] and [`MAX_CERTIFICATES`]. A CA that has this pod's
/// name but is not in `input.own` is removed, because it was rotated out or belonged to an earlier
/// process.
pub(super) fn merge(bundle: &[u8], input: &MergeInput<'_>) -> Vec<u8> {
    let mut foreign = Vec::new();
    let mut others = Vec::new();
    for certificate in parse_certificates(bundle) {
        match parse_replica_authority(&certificate) {
            None if !foreign.contains(&certificate) => foreign.push(certificate),
            Some(authority) if should_keep(&authority, input) => {
                others.push((authority.not_after, certificate));
            }
            // A duplicate of a foreign certificate, or a CA that is no longer needed.
            None | Some(_) => {}
        }
    }

    // Sort by expiry, so that the CAs that expire first are dropped if the bundle is full.
    others.sort_by(|(a_expiry, a), (b_expiry, b)| {
        a_expiry
            .cmp(b_expiry)
            .then_with(|| a.as_ref().cmp(b.as_ref()))
    });
    others.dedup();

    foreign.truncate(MAX_FOREIGN_CERTIFICATES);
    let max_others = MAX_CERTIFICATES.saturating_sub(input.own.len() + foreign.len());
    let excess = others.len().saturating_sub(max_others);

    let mut own_and_others: Vec<_> = others
        .drain(excess..)
        .map(|(_, certificate)| certificate)
        .chain(input.own.iter().cloned())
        .collect();
    // Sort by content, because every replica has to produce the same order.
    own_and_others.sort_by(|one, other| one.as_ref().cmp(other.as_ref()));
    own_and_others.dedup();

    foreign.extend(own_and_others);
    let blocks: Vec<_> = foreign
        .iter()
        .map(|certificate| encode_pem(certificate))
        .collect();
    blocks.concat().into_bytes()
}

/// Returns whether a bundle contains every certificate in `own`.
pub(super) fn contains_all(bundle: &[u8], own: &[CertificateDer<'static>]) -> bool {
    let present = parse_certificates(bundle);
    own.iter().all(|certificate| present.contains(certificate))
}

/// Returns whether a CA is unexpired and belongs to another replica that may still be running.
fn should_keep(authority: &ReplicaAuthority, input: &MergeInput<'_>) -> bool {
    authority.pod != input.pod
        && authority.not_after > input.now
        && input.pods.is_none_or(|pods| pods.contains(&authority.pod))
}

/// Parses the certificates of a bundle. Malformed ones are skipped, because API servers do not
/// accept them either.
fn parse_certificates(bundle: &[u8]) -> Vec<CertificateDer<'static>> {
    CertificateDer::pem_slice_iter(bundle)
        .filter_map(Result::ok)
        .filter(|certificate| X509Certificate::from_der(certificate).is_ok())
        .map(CertificateDer::into_owned)
        .collect()
}

/// Parses a replica's CA certificate. Returns `None` for a foreign certificate.
fn parse_replica_authority(certificate: &CertificateDer<'_>) -> Option<ReplicaAuthority> {
    let (_, parsed) = X509Certificate::from_der(certificate).ok()?;
    let mut names = parsed.subject().iter_common_name();
    let name = names.next()?.as_str().ok()?;

    Some(ReplicaAuthority {
        pod: name.strip_prefix(CA_NAME_PREFIX)?.to_owned(),
        not_after: parsed.validity().not_after.timestamp(),
    })
}

/// Encodes a certificate as PEM, in lines of 64 characters (RFC 7468).
fn encode_pem(certificate: &CertificateDer<'_>) -> String {
    use base64::{Engine as _, engine::general_purpose::STANDARD};

    let text = STANDARD.encode(certificate);
    let mut pem = String::from("-----BEGIN CERTIFICATE-----\n");
    for line in text.as_bytes().chunks(64) {
        pem.push_str(&String::from_utf8_lossy(line));
        pem.push('\n');
    }
    pem.push_str("-----END CERTIFICATE-----\n");
    pem
}

#[cfg(test)]
mod tests;
