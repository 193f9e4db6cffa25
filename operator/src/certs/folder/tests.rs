use std::os::unix::fs::symlink;

use pawl_kit::admin::Readiness;
use prometheus::IntGauge;
use rcgen::{CertificateParams, KeyPair};
use tempfile::TempDir;

use super::*;

/// Returns a certificate and its key in PEM. `not_after` is the expiry, as a Unix timestamp in
/// seconds.
fn pair(not_after: u64) -> (String, String) {
    let mut params =
        CertificateParams::new(vec!["pawl-webhook.pawl-system.svc".to_owned()]).unwrap();
    params.not_after = rcgen::date_time_ymd(1970, 1, 1) + Duration::from_secs(not_after);
    let key = KeyPair::generate().unwrap();
    (params.self_signed(&key).unwrap().pem(), key.serialize_pem())
}

const FAR: u64 = 4_000_000_000;

/// Updates both files as the kubelet does: it writes a new directory and swaps a symlink.
fn swap(folder: &Path, version: &str, (certificate, key): &(String, String)) {
    let data = folder.join(version);
    fs::create_dir(&data).unwrap();
    fs::write(data.join("tls.crt"), certificate).unwrap();
    fs::write(data.join("tls.key"), key).unwrap();

    symlink(version, folder.join("..next")).unwrap();
    fs::rename(folder.join("..next"), folder.join("..data")).unwrap();
    for file in ["tls.crt", "tls.key"] {
        let _ = symlink(Path::new("..data").join(file), folder.join(file));
    }
}

async fn until(what: &str, is_so: impl Fn() -> bool) {
    for _ in 0..1_000 {
        if is_so() {
            return;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    panic!("timed out: {what}");
}

#[tokio::test]
async fn the_last_good_certificate_is_served_while_newer_ones_are_unusable() {
    let folder = TempDir::new().unwrap();
    let path = folder.path().to_owned();
    let gauge = IntGauge::new("expiry", "expiry").unwrap();
    let serving = Arc::new(Serving::new(gauge.clone()));
    let readiness = Readiness::new();
    let latch = readiness.latch("certificate");
    let concern = readiness.concern("certificate");

    let kept = Arc::clone(&serving);
    let task = async move { run(&path, &Clock::system(), &kept, latch, &concern).await };

    let scenario = async {
        until("the initial state without a certificate", || {
            gauge.get() == 0
        })
        .await;
        assert!(!readiness.is_ready());

        let first = pair(FAR);
        swap(folder.path(), "v1", &first);
        until("the first certificate", || {
            gauge.get() == i64::try_from(FAR).unwrap()
        })
        .await;
        assert!(readiness.is_ready());

        // None of these is usable: a mismatched key, text that is not a certificate, and an expired
        // certificate.
        swap(folder.path(), "v2", &(pair(FAR + 1).0, first.1.clone()));
        swap(
            folder.path(),
            "v3",
            &("garbage".to_owned(), first.1.clone()),
        );
        swap(folder.path(), "v4", &pair(1_000_000_000));
        tokio::time::sleep(Duration::from_millis(300)).await;
        assert_eq!(gauge.get(), i64::try_from(FAR).unwrap());
        assert!(readiness.is_ready());

        swap(folder.path(), "v5", &pair(FAR + 5));
        until("the next certificate", || {
            gauge.get() == i64::try_from(FAR + 5).unwrap()
        })
        .await;
    };

    tokio::select! {
        () = task => panic!("the task exited"),
        () = scenario => {}
    }
}

#[test]
fn each_fault_is_named() {
    let folder = TempDir::new().unwrap();
    let error_of = |certificate: &str, key: &str| {
        fs::write(folder.path().join("tls.crt"), certificate).unwrap();
        fs::write(folder.path().join("tls.key"), key).unwrap();
        load(folder.path(), 2_000_000_000).unwrap_err().to_string()
    };
    let good = pair(FAR);
    let over = pair(1_999_999_999);

    assert!(
        load(folder.path(), 0)
            .unwrap_err()
            .to_string()
            .starts_with("tls.crt cannot be read")
    );

    assert_eq!(error_of("", &good.1), "tls.crt holds no certificate in PEM");
    assert_eq!(
        error_of(&good.0, ""),
        "tls.key holds no private key in PEM that is not encrypted"
    );

    let garbled = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n";
    assert_eq!(
        error_of(garbled, &good.1),
        "tls.crt holds a malformed certificate"
    );
    assert!(error_of(&good.0, &over.1).starts_with("tls.key is not the private key"));
    assert_eq!(
        error_of(&over.0, &over.1),
        "the certificate in tls.crt expired 1 s ago"
    );
    let key_in_both = error_of(&good.1, &good.1);
    assert_eq!(key_in_both, "tls.crt holds no certificate in PEM");
}
