//! S3-compatible servers, each with one bucket.

use std::{ffi::OsString, process::Command, sync::Arc, time::Duration};

use parking_lot::Mutex;
use pawl_backends::{Login, Participant, Scope, ValueSource, bucket::BucketConfig};
use pawl_fixtures::wait::wait_until;
use pawl_kit::{clock::Clock, secrets::Secret};
use rustix::process::Signal;
use serde_json::{Value, json};
use tempfile::TempDir;

use super::{
    ChildProcess, ProgramSpec,
    certs::{CertificateAuthority, TlsIdentity},
    create_temp_dir_in_memory, free_port,
};

/// The URL of the bucket, including a key prefix.
pub const URL: &str = "s3://locks/pawl";

/// The region that the servers are configured with.
pub const REGION: &str = "eu-west-1";

/// The name of the only key in MinIO's key management service.
pub const KMS_KEY_ID: &str = "locks-key";

const ACCESS_KEY_ID: &str = "pawl";
const SECRET_ACCESS_KEY: &str = "secret-of-the-test";

/// Environment variables with the credentials of a user who has full access.
pub const CREDENTIALS_ENV: [(&str, &str); 2] = [
    ("AWS_ACCESS_KEY_ID", ACCESS_KEY_ID),
    ("AWS_SECRET_ACCESS_KEY", SECRET_ACCESS_KEY),
];

/// A running S3-compatible server. It is killed on drop.
pub struct BucketServer {
    process: Mutex<Option<ChildProcess>>,
    program_name: &'static str,
    arguments: Vec<String>,
    scheme: &'static str,
    port: u16,
    dir: TempDir,
}

impl BucketServer {
    /// Starts MinIO, with TLS if `identity` is given. MinIO enforces the preconditions of writes to
    /// existing objects.
    pub fn minio(identity: Option<&TlsIdentity>) -> Self {
        let dir = create_temp_dir();
        let port = free_port();
        if let Some(identity) = identity {
            // MinIO reads the certificate from `public.crt` and the key from `private.key`.
            identity.write(dir.path(), "public");
            identity.write(dir.path(), "private");
        }

        let path = dir.path().display();
        let arguments = format!("server {path}/data --certs-dir {path} --address 127.0.0.1:{port}");
        let scheme = identity.map_or("http", |_| "https");
        Self::start("minio", &arguments, scheme, port, dir)
    }

    /// Starts SeaweedFS. Unlike MinIO, it also enforces the preconditions of deletes, and of writes
    /// to deleted objects.
    pub fn seaweed() -> Self {
        Self::start_seaweed("weed")
    }

    /// Starts SeaweedFS 4.09, which checks a precondition and then writes, without a lock.
    pub fn old_seaweed() -> Self {
        Self::start_seaweed("old-seaweedfs/bin/weed")
    }

    fn start_seaweed(program_name: &'static str) -> Self {
        let dir = create_temp_dir();
        let port = free_port();

        let ports = [
            "master.port",
            "master.port.grpc",
            "volume.port",
            "volume.port.grpc",
            "filer.port",
            "filer.port.grpc",
            "s3.port.grpc",
        ];
        let ports = ports
            .map(|name| format!("-{name}={}", free_port()))
            .join(" ");
        let arguments = format!(
            "server -dir={} -ip=127.0.0.1 -ip.bind=127.0.0.1 -master.peers=none -master.volumeSizeLimitMB=16 -volume.max=100 \
             -master.telemetry=false -s3 -s3.port={port} -s3.port.iceberg=0 {ports}",
            dir.path().display()
        );

        Self::start(program_name, &arguments, "http", port, dir)
    }

    fn start(
        name: &'static str,
        arguments: &str,
        scheme: &'static str,
        port: u16,
        dir: TempDir,
    ) -> Self {
        let arguments = arguments.split(' ').map(str::to_owned).collect();
        let server = Self {
            process: Mutex::default(),
            program_name: name,
            arguments,
            scheme,
            port,
            dir,
        };

        server.crash_and_restart();
        server
    }

    /// Kills the server, restarts it with its data, and waits until the bucket accepts writes.
    pub fn crash_and_restart(&self) {
        let mut process = self.process.lock();
        // Dropping the old process kills it.
        process.take();

        // The key has 32 zero bytes, in base64.
        let kms_key = format!("{KMS_KEY_ID}:{}=", "A".repeat(43));
        let settings = [
            ("MINIO_KMS_SECRET_KEY", &*kms_key),
            ("MINIO_ROOT_USER", ACCESS_KEY_ID),
            ("MINIO_ROOT_PASSWORD", SECRET_ACCESS_KEY),
            ("MINIO_SITE_REGION", REGION),
            ("MINIO_BROWSER", "off"),
            ("MINIO_UPDATE", "off"),
        ];
        let environment = settings.into_iter().chain(CREDENTIALS_ENV);
        let environment: Vec<_> = environment
            .map(|(name, value)| (name, OsString::from(value)))
            .collect();

        let program = ProgramSpec {
            name: self.program_name,
            install_command: "make needs-all",
        };
        let log = self.dir.path().join("log");
        *process = Some(ChildProcess::start(
            program,
            &self.arguments,
            &environment,
            None,
            &log,
        ));

        wait_until("the bucket accepts writes", || {
            // Create the bucket, unless it exists.
            self.request("PUT", "", "");
            // SeaweedFS accepts the first write, but delays later ones until all its volumes exist.
            (0..3).all(|_| self.request("PUT", "/ready", "yes").is_some())
        });
    }

    /// Sends a request for an object, or for the bucket if `path` is empty. Returns the response
    /// body if the request succeeds.
    pub fn request(&self, method: &str, path: &str, body: &str) -> Option<String> {
        self.curl(method, path, body, &[])
    }

    /// Returns the response headers of an object, including its checksum, in lower case.
    pub fn object_headers(&self, path: &str) -> String {
        let options = ["--include", "--header", "x-amz-checksum-mode: ENABLED"];
        let response = self.curl("GET", path, "", &options);
        response.expect("the object exists").to_ascii_lowercase()
    }

    fn curl(&self, method: &str, path: &str, body: &str, options: &[&str]) -> Option<String> {
        let file = self.dir.path().join("body");
        std::fs::write(&file, body).expect("the directory is writable");

        let output = Command::new("curl")
            .args([
                "--silent",
                "--fail",
                "--insecure",
                "--max-time",
                "10",
                "--request",
                method,
            ])
            .args(["--aws-sigv4", &format!("aws:amz:{REGION}:s3")])
            .args(["--user", &format!("{ACCESS_KEY_ID}:{SECRET_ACCESS_KEY}")])
            .args([
                "--header",
                "x-amz-content-sha256: UNSIGNED-PAYLOAD",
                "--header",
                "Content-Type: text/plain",
            ])
            .args(options)
            .args(["--data-binary", &format!("@{}", file.display())])
            .arg(format!(
                "{}://127.0.0.1:{}/locks{path}",
                self.scheme, self.port
            ))
            .output()
            .expect("curl is installed");

        output
            .status
            .success()
            .then(|| String::from_utf8_lossy(&output.stdout).into_owned())
    }

    /// Lists the names of the objects that contain `substring`.
    pub fn list_objects(&self, substring: &str) -> Vec<String> {
        let list = self
            .request("GET", "", "")
            .expect("the bucket can be listed");
        let names = list
            .split("<Key>")
            .skip(1)
            .filter_map(|rest| rest.split('<').next());
        names
            .filter(|name| name.contains(substring))
            .map(str::to_owned)
            .collect()
    }

    /// The port on 127.0.0.1 that clients connect to.
    pub const fn port(&self) -> u16 {
        self.port
    }

    /// The `spec.backend` of a policy that uses this server without TLS.
    pub fn backend(&self) -> Value {
        Self::backend_at(self.port)
    }

    /// The `spec.backend` of a policy that uses the server or proxy at a loopback port.
    pub fn backend_at(port: u16) -> Value {
        let endpoint = format!("http://127.0.0.1:{port}");
        json!({ "bucket": { "url": URL, "region": REGION, "endpoint": endpoint } })
    }

    /// Sends a signal to the server's process.
    pub fn signal(&self, signal: Signal) {
        if let Some(process) = &*self.process.lock() {
            process.signal(signal);
        }
    }
}

/// Builds the backend configuration for a server on this port.
pub fn config(port: u16, scope: &Scope) -> BucketConfig {
    let login = Login {
        username: ACCESS_KEY_ID.to_owned(),
        password: Secret::new(SECRET_ACCESS_KEY.to_owned()),
    };
    let tls = CertificateAuthority::new("Nobody").client_config(None);
    let tls: ValueSource<_> = Arc::new(move || Ok(Arc::clone(&tls)));

    BucketConfig {
        url: URL.to_owned(),
        endpoint: Some(format!("http://127.0.0.1:{port}")),
        region: Some(REGION.to_owned()),
        server_side_encryption: None,
        kms_key_id: None,
        checksum: None,
        requires_safe_class: false,
        identity_hosts: None,
        login: Arc::new(move || Ok(Some(login.clone()))),
        identity_tls: Arc::clone(&tls),
        tls,
        secrets_fingerprint: Arc::new(|| None),
        scope: scope.clone(),
        participant: Participant::default(),
        unused_after: Duration::from_hours(1),
        clock: Clock::system(),
    }
}

fn create_temp_dir() -> TempDir {
    // Prefer a memory-backed directory, because the servers sync every write to disk.
    let memory_dir = std::env::var_os("PAWL_TEST_MEMORY");
    create_temp_dir_in_memory("pawl-bucket-", memory_dir).expect("the directory can be created")
}
