use proptest::prelude::*;
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, KeyPair};

use super::*;

const NOW: i64 = 1_800_000_000;

fn certificate(name: &str, not_after: i64) -> CertificateDer<'static> {
    let mut params = CertificateParams::new(Vec::new()).unwrap();
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let seconds = std::time::Duration::from_secs(u64::try_from(not_after).unwrap());
    params.not_after = rcgen::date_time_ymd(1970, 1, 1) + seconds;

    let key = KeyPair::generate().unwrap();
    params.self_signed(&key).unwrap().der().clone()
}

/// Generates an unexpired CA for the replica in `pod`.
fn of(pod: &str) -> CertificateDer<'static> {
    certificate(&format!("{AUTHORITY}{pod}"), NOW + 1000)
}

fn bundle_of(certificates: &[&CertificateDer<'static>]) -> Vec<u8> {
    let texts: Vec<_> = certificates
        .iter()
        .map(|certificate| pem(certificate))
        .collect();
    texts.concat().into_bytes()
}

fn pods(names: &[&str]) -> BTreeSet<String> {
    names.iter().map(|name| (*name).to_owned()).collect()
}

/// Returns the certificates in `bundle` after the replica in `pod` has merged its CA into it.
fn wanted_by(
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
    certificates(&merge(bundle, &input))
}

#[test]
fn pem_round_trips() {
    let one = of("a");
    assert_eq!(
        certificates(&bundle_of(&[&one])),
        std::slice::from_ref(&one)
    );
}

#[test]
fn the_bundle_keeps_other_replicas_and_foreign_certificates() {
    let a = of("a");
    let b = of("b");
    let company = certificate("Company CA", NOW - 5);
    let there = bundle_of(&[&b, &company]);
    let found = wanted_by("a", &a, &there, Some(&pods(&["a", "b"])));

    assert_eq!(found.len(), 3);
    assert_eq!(found[0], company, "foreign certificates come first");
    assert!(found.contains(&a) && found.contains(&b));
}

#[test]
fn duplicates_are_removed() {
    let a = of("a");
    let company = certificate("Company CA", NOW + 5);
    let there = bundle_of(&[&company, &a, &company, &a]);

    assert_eq!(wanted_by("a", &a, &there, None), [company, a]);
}

#[test]
fn cas_of_missing_pods_and_expired_cas_are_removed() {
    let a = of("a");
    let gone = of("gone");
    let over = certificate(&format!("{AUTHORITY}b"), NOW);
    let there = bundle_of(&[&gone, &over]);

    let found = wanted_by("a", &a, &there, Some(&pods(&["a", "b"])));
    assert_eq!(found, std::slice::from_ref(&a));

    // If the pods could not be listed, no pod is considered deleted.
    let found = wanted_by("a", &a, &bundle_of(&[&gone]), None);
    assert_eq!(found.len(), 2);
}

#[test]
fn the_ca_of_an_earlier_process_is_removed() {
    let previous = of("a");
    let current = of("a");

    let found = wanted_by("a", &current, &bundle_of(&[&previous]), Some(&pods(&["a"])));
    assert_eq!(found, [current]);
}

#[test]
fn text_that_is_not_a_certificate_is_removed() {
    let a = of("a");
    assert!(!has_garbage(b"") && !has_garbage(&bundle_of(&[&a])));
    for garbage in [
        &b"no PEM"[..],
        b"-----BEGIN CERTIFICATE-----\nno\n-----END CERTIFICATE-----\n",
        b"\xff\xfe",
    ] {
        assert!(has_garbage(garbage));
        assert_eq!(wanted_by("a", &a, garbage, None), std::slice::from_ref(&a));
    }
}

#[test]
fn a_full_bundle_still_takes_our_ca() {
    let others: Vec<_> = (0..i64::try_from(MAX_CERTIFICATES).unwrap() + 5)
        .map(|n| certificate(&format!("{AUTHORITY}p{n}"), NOW + 10 + n))
        .collect();
    let there = bundle_of(&others.iter().collect::<Vec<_>>());
    let a = of("a");
    let found = wanted_by("a", &a, &there, None);

    assert_eq!(found.len(), MAX_CERTIFICATES);
    assert!(found.contains(&a));
    assert!(!found.contains(&others[0]) && found.contains(others.last().unwrap()));
}

/// Without a limit on foreign certificates, replicas would evict each other's CAs forever.
#[test]
fn foreign_certificates_leave_room_for_every_replica() {
    let foreign: Vec<_> = (0..MAX_CERTIFICATES + 5)
        .map(|n| certificate(&format!("Company {n}"), NOW))
        .collect();
    let mut bundle = bundle_of(&foreign.iter().collect::<Vec<_>>());
    let a = of("a");
    let b = of("b");

    for (pod, own) in [("a", &a), ("b", &b), ("a", &a), ("b", &b)] {
        let found = wanted_by(pod, own, &bundle, None);
        bundle = bundle_of(&found.iter().collect::<Vec<_>>());
    }

    let found = certificates(&bundle);
    assert_eq!(found.len(), MAX_FOREIGN + 2);
    assert!(found.contains(&a) && found.contains(&b));
    assert_eq!(found[..MAX_FOREIGN], foreign[..MAX_FOREIGN]);
}

#[test]
fn other_replicas_are_recognized() {
    let a = of("a");
    let b = of("b");
    let company = certificate("Company CA", NOW + 5);

    assert!(!names_other_replicas(&bundle_of(&[&a, &company]), "a"));
    assert!(names_other_replicas(&bundle_of(&[&a, &b]), "a"));
    assert!(has(&bundle_of(&[&a, &b]), std::slice::from_ref(&b)));
    assert!(!has(&bundle_of(&[&a]), &[a, b]));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]
    /// Replicas converge in whatever order they write: in the end, none of them wants to change the
    /// bundle.
    #[test]
    fn replicas_converge(order in proptest::collection::vec(0usize..3, 1..12)) {
        let names = ["a", "b", "c"];
        let own: Vec<_> = names.iter().map(|name| of(name)).collect();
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
        prop_assert_eq!(certificates(&bundle).len(), 3);
    }
}
