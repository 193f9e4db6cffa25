use proptest::prelude::*;
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, KeyPair};

use super::*;

const NOW: i64 = 1_800_000_000;

fn ca_certificate(name: &str, not_after: i64) -> CertificateDer<'static> {
    let mut params = CertificateParams::new(Vec::new()).unwrap();
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let seconds = std::time::Duration::from_secs(u64::try_from(not_after).unwrap());
    params.not_after = rcgen::date_time_ymd(1970, 1, 1) + seconds;

    let key = KeyPair::generate().unwrap();
    params.self_signed(&key).unwrap().der().clone()
}

/// Generates an unexpired CA for the replica in `pod`.
fn replica_ca(pod: &str) -> CertificateDer<'static> {
    ca_certificate(&format!("{CA_NAME_PREFIX}{pod}"), NOW + 1000)
}

fn encode_bundle(certificates: &[&CertificateDer<'static>]) -> Vec<u8> {
    let blocks: Vec<_> = certificates
        .iter()
        .map(|certificate| encode_pem(certificate))
        .collect();
    blocks.concat().into_bytes()
}

fn pods(names: &[&str]) -> BTreeSet<String> {
    names.iter().map(|name| (*name).to_owned()).collect()
}

/// Returns the certificates in `bundle` after the replica in `pod` has merged its CA into it.
fn merge_as(
    pod: &str,
    own: &CertificateDer<'static>,
    bundle: &[u8],
    pods: Option<&BTreeSet<String>>,
) -> Vec<CertificateDer<'static>> {
    let input = MergeInput {
        own: std::slice::from_ref(own),
        pod,
        pods,
        now: NOW,
    };
    parse_certificates(&merge(bundle, &input))
}

#[test]
fn pem_round_trips() {
    let one = replica_ca("a");
    assert_eq!(
        parse_certificates(&encode_bundle(&[&one])),
        std::slice::from_ref(&one)
    );
}

#[test]
fn the_bundle_keeps_other_replicas_and_foreign_certificates() {
    let a = replica_ca("a");
    let b = replica_ca("b");
    let company = ca_certificate("Company CA", NOW - 5);
    let existing = encode_bundle(&[&b, &company]);
    let merged = merge_as("a", &a, &existing, Some(&pods(&["a", "b"])));

    assert_eq!(merged.len(), 3);
    assert_eq!(merged[0], company, "foreign certificates come first");
    assert!(merged.contains(&a) && merged.contains(&b));
}

#[test]
fn duplicates_are_removed() {
    let a = replica_ca("a");
    let company = ca_certificate("Company CA", NOW + 5);
    let existing = encode_bundle(&[&company, &a, &company, &a]);

    assert_eq!(merge_as("a", &a, &existing, None), [company, a]);
}

#[test]
fn cas_of_missing_pods_and_expired_cas_are_removed() {
    let a = replica_ca("a");
    let gone = replica_ca("gone");
    let expired = ca_certificate(&format!("{CA_NAME_PREFIX}b"), NOW);
    let existing = encode_bundle(&[&gone, &expired]);

    let merged = merge_as("a", &a, &existing, Some(&pods(&["a", "b"])));
    assert_eq!(merged, std::slice::from_ref(&a));

    // If the pods could not be listed, no pod is considered deleted.
    let merged = merge_as("a", &a, &encode_bundle(&[&gone]), None);
    assert_eq!(merged.len(), 2);
}

#[test]
fn the_ca_of_an_earlier_process_is_removed() {
    let previous = replica_ca("a");
    let current = replica_ca("a");

    let merged = merge_as(
        "a",
        &current,
        &encode_bundle(&[&previous]),
        Some(&pods(&["a"])),
    );
    assert_eq!(merged, [current]);
}

#[test]
fn text_that_is_not_a_certificate_is_removed() {
    let a = replica_ca("a");
    assert!(!has_garbage(b"") && !has_garbage(&encode_bundle(&[&a])));
    for garbage in [
        &b"no PEM"[..],
        b"-----BEGIN CERTIFICATE-----\nno\n-----END CERTIFICATE-----\n",
        b"\xff\xfe",
    ] {
        assert!(has_garbage(garbage));
        assert_eq!(merge_as("a", &a, garbage, None), std::slice::from_ref(&a));
    }
}

#[test]
fn a_replica_adds_its_ca_even_to_a_full_bundle() {
    let others: Vec<_> = (0..i64::try_from(MAX_CERTIFICATES).unwrap() + 5)
        .map(|n| ca_certificate(&format!("{CA_NAME_PREFIX}p{n}"), NOW + 10 + n))
        .collect();
    let existing = encode_bundle(&others.iter().collect::<Vec<_>>());
    let a = replica_ca("a");
    let merged = merge_as("a", &a, &existing, None);

    assert_eq!(merged.len(), MAX_CERTIFICATES);
    assert!(merged.contains(&a));
    assert!(!merged.contains(&others[0]) && merged.contains(others.last().unwrap()));
}

/// Without a limit on foreign certificates, replicas would evict each other's CAs forever.
#[test]
fn foreign_certificates_leave_room_for_every_replica() {
    let foreign: Vec<_> = (0..MAX_CERTIFICATES + 5)
        .map(|n| ca_certificate(&format!("Company {n}"), NOW))
        .collect();
    let mut bundle = encode_bundle(&foreign.iter().collect::<Vec<_>>());
    let a = replica_ca("a");
    let b = replica_ca("b");

    for (pod, own) in [("a", &a), ("b", &b), ("a", &a), ("b", &b)] {
        let merged = merge_as(pod, own, &bundle, None);
        bundle = encode_bundle(&merged.iter().collect::<Vec<_>>());
    }

    let merged = parse_certificates(&bundle);
    assert_eq!(merged.len(), MAX_FOREIGN_CERTIFICATES + 2);
    assert!(merged.contains(&a) && merged.contains(&b));
    assert_eq!(
        merged[..MAX_FOREIGN_CERTIFICATES],
        foreign[..MAX_FOREIGN_CERTIFICATES]
    );
}

#[test]
fn other_replicas_are_recognized() {
    let a = replica_ca("a");
    let b = replica_ca("b");
    let company = ca_certificate("Company CA", NOW + 5);

    assert!(!contains_other_replicas(
        &encode_bundle(&[&a, &company]),
        "a"
    ));
    assert!(contains_other_replicas(&encode_bundle(&[&a, &b]), "a"));
    assert!(contains_all(
        &encode_bundle(&[&a, &b]),
        std::slice::from_ref(&b)
    ));
    assert!(!contains_all(&encode_bundle(&[&a]), &[a, b]));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]
    /// Replicas converge in whatever order they write: in the end, none of them wants to change the
    /// bundle.
    #[test]
    fn replicas_converge(order in proptest::collection::vec(0usize..3, 1..12)) {
        let names = ["a", "b", "c"];
        let own: Vec<_> = names.iter().map(|name| replica_ca(name)).collect();
        let running = pods(&names);
        let mut bundle = Vec::new();
        let reconcile = |replica: usize, bundle: &[u8]| {
            merge(bundle, &MergeInput {
                own: &own[replica..=replica],
                pod: names[replica],
                pods: Some(&running),
                now: NOW,
            })
        };

        for replica in order.into_iter().chain([0, 1, 2]) {
            bundle = reconcile(replica, &bundle);
            prop_assert_eq!(&reconcile(replica, &bundle), &bundle);
        }

        for replica in 0..3 {
            prop_assert_eq!(&reconcile(replica, &bundle), &bundle);
        }
        prop_assert_eq!(parse_certificates(&bundle).len(), 3);
    }
}
