//! Tests how every backend resolves host names. The sidecar runs in a mount namespace, with its own
//! `/etc/hosts` and `/etc/resolv.conf`.

use std::{
    fs,
    net::{TcpListener, TcpStream},
    process::Command,
    thread,
};

use pawl_e2e::{
    programs::find,
    server::{
        certs::CertificateAuthority,
        redis::{RedisOptions, RedisServer},
    },
};
use serde_json::{Value, json};

/// A loopback address at which no name server runs, so that look-ups fail immediately.
const NAME_SERVER: &str = "127.0.53.1";

/// A prefix for a command, which gives it a name server that never responds. The resolver always
/// uses port 53, which an ordinary user can bind only in a network namespace of their own.
const WITH_SILENT_NAME_SERVER: &str = r#"unshare --net python3 -c '
import os, socket, subprocess, sys
subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
server = socket.socket(type=socket.SOCK_DGRAM)
server.bind(("", 53))
server.set_inheritable(True)
os.execv(sys.argv[1], sys.argv[1:])'"#;

/// Runs `--check --check-backends` on one policy for each of the `backends`, and returns the
/// report's line for each. `server.test.` is the only name that resolves without a name server.
/// `prefix` is a shell command that starts the sidecar, or empty.
fn check(backends: &[Value], prefix: &str, authority: &str) -> Vec<String> {
    let dir = tempfile::tempdir().unwrap();
    let write = |name: &str, text: &str| fs::write(dir.path().join(name), text).unwrap();

    write("hosts", "127.0.0.1 server.test.\n127.0.0.2 server.test.\n");
    write("resolv.conf", &format!("nameserver {NAME_SERVER}\n"));
    write("nsswitch.conf", "hosts: files dns\n");
    write("ca.crt", authority);
    let kubeconfig = json!({
        "current-context": "test",
        "contexts": [{"name": "test", "context": {"cluster": "test"}}],
        "clusters": [{"name": "test", "cluster": {"server": "http://unknown.test."}}],
    });
    write("kubeconfig", &kubeconfig.to_string());

    for (index, backend) in backends.iter().enumerate() {
        let policy = json!({
            "apiVersion": "pawl.dev/v1alpha1",
            "kind": "LockPolicy",
            "metadata": {"name": format!("p{index}")},
            "spec": {"backend": backend, "acquire": {"order": "Any"}},
        });
        write(&format!("p{index}.json"), &policy.to_string());
    }

    let script = format!(
        "for file in hosts resolv.conf nsswitch.conf; do mount --bind $file /etc/$file; done
         exec {prefix} \"$0\" --check . --check-backends"
    );
    let output = Command::new("unshare")
        .args(["--map-root-user", "--mount", "sh", "-ec", &script])
        .arg(find("pawl-sidecar").expect("cargo build --workspace --bins"))
        .current_dir(dir.path())
        .envs([("KUBECONFIG", "kubeconfig"), ("SSL_CERT_FILE", "ca.crt")])
        .env("RESOLV_MULTI", "on")
        .envs(pawl_e2e::server::bucket::CREDENTIALS_ENV)
        .output()
        .unwrap();

    let report = String::from_utf8_lossy(&output.stdout);
    let lines = report.lines().filter(|line| line.contains(" is valid; "));
    let lines: Vec<_> = lines.map(str::to_owned).collect();
    assert_eq!(lines.len(), backends.len(), "{output:?}");
    lines
}

/// Asserts that every backend reports the look-up of an unknown name, and gives `cause` for it.
fn assert_lookups_fail(prefix: &str, cause: &str) {
    let nodes = [1, 2, 3].map(|port| json!({"url": format!("redis://unknown.test.:{port}")}));
    let backends = [
        json!({"redis": {"url": "redis://unknown.test."}}),
        json!({"redis": {"cluster": {"nodes": ["unknown.test.:6379"]}}}),
        json!({"redis": {"sentinel": {"masterName": "main", "nodes": ["unknown.test.:26379"]}}}),
        json!({"redlock": {"nodes": nodes}}),
        json!({"postgres": {"url": "postgres://app@unknown.test./app"}}),
        json!({"etcd": {"endpoints": ["http://unknown.test."]}}),
        json!({"zookeeper": {"servers": ["unknown.test.:2181"]}}),
        json!({"bucket": {"url": "s3://locks", "endpoint": "http://unknown.test."}}),
        json!({"kubernetes": {}}),
    ];

    let authority = CertificateAuthority::new("Test").certificate();
    let expected = format!("cannot resolve the host name unknown.test. ({cause}");
    for line in check(&backends, prefix, &authority) {
        assert!(line.contains(&expected), "{line}");
    }
}

#[test]
fn every_backend_reports_a_failed_lookup() {
    assert_lookups_fail("", "");
}

#[test]
fn every_backend_reports_a_lookup_that_hangs() {
    assert_lookups_fail(WITH_SILENT_NAME_SERVER, "no response from DNS");
}

#[test]
fn a_name_with_a_final_dot_matches_a_certificate_without_one() {
    let authority = CertificateAuthority::new("Test");
    let server = RedisServer::start(RedisOptions {
        tls: Some((None, authority.issue(&["server.test"]))),
        ..RedisOptions::default()
    });

    let url = format!("rediss://server.test.:{}", server.tls_port());
    let backend = json!({"redis": {"url": url}});
    let lines = check(&[backend], "", &authority.certificate());
    assert!(lines[0].contains("which is ready"), "{lines:?}");
}

#[test]
fn a_silent_first_address_is_skipped() {
    let templates = [
        json!({"redis": {"url": "redis://SERVER"}}),
        json!({"redis": {"cluster": {"nodes": ["SERVER"]}}}),
        json!({"redis": {"sentinel": {"masterName": "main", "nodes": ["SERVER"]}}}),
        json!({"postgres": {"url": "postgres://app@SERVER/app"}}),
        json!({"etcd": {"endpoints": ["http://SERVER"]}}),
        json!({"zookeeper": {"servers": ["SERVER"]}}),
        json!({"bucket": {"url": "s3://locks", "endpoint": "http://SERVER"}}),
    ];
    let authority = CertificateAuthority::new("Test").certificate();

    let assert_skipped = |template: &Value| {
        // The kernel drops further connection requests while the backlog is full.
        let first = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = first.local_addr().unwrap();
        rustix::net::listen(&first, 0).unwrap();
        let _backlog = TcpStream::connect(address).unwrap();

        let second = TcpListener::bind(("127.0.0.2", address.port())).unwrap();
        second.set_nonblocking(true).unwrap();

        let server = format!("server.test.:{}", address.port());
        let backend = template.to_string().replace("SERVER", &server);
        check(&[backend.parse().unwrap()], "", &authority);
        assert!(second.accept().is_ok(), "{template} is stuck");
    };

    // Each check takes seconds to time out.
    thread::scope(|scope| {
        for template in &templates {
            scope.spawn(move || assert_skipped(template));
        }
    });
}
