use std::os::unix::fs::symlink;

use pawl_fixtures::wait::wait_for;
use pawl_kit::admin::Readiness;
use prometheus::IntGauge;
use rcgen::{CertificateParams, KeyPair};
use tempfile::TempDir;

use super::*;

/// The contents of `tls.crt` and `tls.key`.
struct PemPair {
    certificate: String,
    key: String,
}

/// Generates a certificate and its key. `not_after` is the expiry, as a Unix timestamp in seconds.
fn generate_pem_pair(not_after: u64) -> PemPair {
    let mut params =
        CertificateParams::new(vec!["pawl-webhook.pawl-system.svc".to_owned()]).unwrap();
    params.not_after = rcgen::date_time_ymd(1970, 1, 1) + Duration::from_secs(not_after);
    let key = KeyPair::generate().unwrap();

    PemPair {
        certificate: params.self_signed(&key).unwrap().pem(),
        key: key.serialize_pem(),
    }
}

const FAR_FUTURE: u64 = 4_000_000_000;

/// Updates both files as the kubelet does: it writes a new directory and swaps a symlink.
fn swap_files(directory: &Path, version: &str, PemPair { certificate, key }: &PemPair) {
    let data = directory.join(version);
    fs::create_dir(&data).unwrap();
    fs::write(data.join("tls.crt"), certificate).unwrap();
    fs::write(data.join("tls.key"), key).unwrap();

    symlink(version, directory.join("..next")).unwrap();
    fs::rename(directory.join("..next"), directory.join("..data")).unwrap();
    for file in ["tls.crt", "tls.key"] {
        let _ = symlink(Path::new("..data").join(file), directory.join(file));
    }
}

#[tokio::test]
async fn the_last_good_certificate_is_served_while_newer_ones_are_unusable() {
    let directory = TempDir::new().unwrap();
    let path = directory.path().to_owned();
    let gauge = IntGauge::new("expiry", "expiry").unwrap();
    let resolver = Arc::new(CertificateResolver::new(gauge.clone()));
    let readiness = Readiness::new();
    let latch = readiness.latch("certificate");
    let concern = readiness.concern("certificate");

    let task_resolver = Arc::clone(&resolver);
    let task = async move { run(&path, &Clock::system(), &task_resolver, latch, &concern).await };

    let scenario = async {
        wait_for("the initial state without a certificate")
            .until(async || gauge.get() == 0)
            .await;
        assert!(!readiness.is_ready());

        let first = generate_pem_pair(FAR_FUTURE);
        swap_files(directory.path(), "v1", &first);
        wait_for("the first certificate")
            .until(async || gauge.get() == i64::try_from(FAR_FUTURE).unwrap())
            .await;
        assert!(readiness.is_ready());

        // None of these is usable: a mismatched key, text that is not a certificate, and an expired
        // certificate.
        let mismatched = PemPair {
            key: first.key.clone(),
            ..generate_pem_pair(FAR_FUTURE + 1)
        };
        let garbage = PemPair {
            certificate: "garbage".to_owned(),
            key: first.key.clone(),
        };
        swap_files(directory.path(), "v2", &mismatched);
        swap_files(directory.path(), "v3", &garbage);
        swap_files(directory.path(), "v4", &generate_pem_pair(1_000_000_000));
        tokio::time::sleep(Duration::from_millis(300)).await;
        assert_eq!(gauge.get(), i64::try_from(FAR_FUTURE).unwrap());
        assert!(readiness.is_ready());

        swap_files(directory.path(), "v5", &generate_pem_pair(FAR_FUTURE + 5));
        wait_for("the next certificate")
            .until(async || gauge.get() == i64::try_from(FAR_FUTURE + 5).unwrap())
            .await;
    };

    tokio::select! {
        () = task => panic!("the task exited"),
        () = scenario => {}
    }
}

#[test]
fn each_load_error_has_its_own_message() {
    let now = 2_000_000_000;
    let directory = TempDir::new().unwrap();
    let load_error = |certificate: &str, key: &str| {
        fs::write(directory.path().join("tls.crt"), certificate).unwrap();
        fs::write(directory.path().join("tls.key"), key).unwrap();
        load(directory.path(), now).unwrap_err().to_string()
    };
    let valid = generate_pem_pair(FAR_FUTURE);
    let expired = generate_pem_pair(u64::try_from(now - 1).unwrap());

    assert!(
        load(directory.path(), 0)
            .unwrap_err()
            .to_string()
            .starts_with("failed to read tls.crt")
    );

    assert_eq!(
        load_error("", &valid.key),
        "tls.crt contains no PEM certificate"
    );
    assert_eq!(
        load_error(&valid.certificate, ""),
        "tls.key contains no unencrypted PEM private key"
    );

    let garbled = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n";
    assert_eq!(
        load_error(garbled, &valid.key),
        "tls.crt contains a malformed certificate"
    );
    assert!(
        load_error(&valid.certificate, &expired.key)
            .starts_with("tls.key does not match the certificate")
    );
    assert_eq!(
        load_error(&expired.certificate, &expired.key),
        "the certificate in tls.crt expired 1 s ago"
    );
    let key_in_both = load_error(&valid.key, &valid.key);
    assert_eq!(key_in_both, "tls.crt contains no PEM certificate");
}
