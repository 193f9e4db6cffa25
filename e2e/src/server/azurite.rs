//! Azurite, Microsoft's emulator of Azure Blob Storage, with one container.

use std::{process::Command, sync::Arc};

use pawl_backends::{Login, Scope, bucket::BucketConfig};
use pawl_fixtures::wait::wait_until;
use pawl_kit::secrets::Secret;
use tempfile::TempDir;

use super::{ChildProcess, ProgramSpec, bucket, free_port};

const ACCOUNT: &str = "pawl";
/// The account's access key, in base64.
const ACCESS_KEY: &str = "c2VjcmV0LW9mLXRoZS10ZXN0";

/// Creates the container `locks`, given the endpoint, the account and its key. `object_store`
/// cannot create containers, and curl cannot sign requests for Azure.
const CREATE_CONTAINER_SCRIPT: &str = r#"
const [endpoint, account, key] = process.argv.slice(1);
const headers = {"x-ms-date": new Date().toUTCString(), "x-ms-version": "2023-11-03"};
const signed = "PUT" + "\n".repeat(12)
  + Object.entries(headers).map(([name, value]) => `${name}:${value}\n`).join("")
  + `/${account}/${account}/locks\nrestype:container`;
const hmac = require("crypto").createHmac("sha256", Buffer.from(key, "base64"));
headers.authorization = `SharedKey ${account}:${hmac.update(signed).digest("base64")}`;
fetch(`${endpoint}/locks?restype=container`, {method: "PUT", headers})
  .then(response => process.exit(response.ok ? 0 : 1));
"#;

/// A running Azurite. It is killed on drop.
pub struct Azurite {
    _process: ChildProcess,
    port: u16,
    _dir: TempDir,
}

impl Azurite {
    /// Starts the server, and creates the container.
    pub fn start() -> Self {
        let dir = TempDir::with_prefix("pawl-azurite-").expect("the directory can be created");
        let port = free_port();

        let program = ProgramSpec {
            name: "azurite-blob",
            install_command: "make needs-all",
        };
        let arguments = format!("--blobPort {port} --inMemoryPersistence --disableTelemetry");
        let variables = [
            ("AZURITE_ACCOUNTS", format!("{ACCOUNT}:{ACCESS_KEY}").into()),
            ("PATH", crate::programs::toolchain_path()),
        ];
        let log = dir.path().join("log");
        let process = ChildProcess::start(program, arguments.split(' '), &variables, None, &log);
        wait_until("Azurite listens", || {
            assert!(!process.has_exited(), "{}", process.log());
            process.log().contains("successfully listens")
        });

        let server = Self {
            _process: process,
            port,
            _dir: dir,
        };
        let output = Command::new("node")
            .args(["--eval", CREATE_CONTAINER_SCRIPT])
            .args([&server.endpoint(), ACCOUNT, ACCESS_KEY])
            .output()
            .expect("node is installed");
        assert!(output.status.success(), "no container: {output:?}");

        server
    }

    fn endpoint(&self) -> String {
        format!("http://127.0.0.1:{}/{ACCOUNT}", self.port)
    }

    /// Builds the backend configuration for the container.
    pub fn config(&self, scope: &Scope) -> BucketConfig {
        let login = Login {
            username: ACCOUNT.to_owned(),
            password: Secret::new(ACCESS_KEY.to_owned()),
        };

        BucketConfig {
            url: "az://locks/pawl".to_owned(),
            endpoint: Some(self.endpoint()),
            region: None,
            login: Arc::new(move || Ok(Some(login.clone()))),
            ..bucket::config(self.port, scope)
        }
    }
}
