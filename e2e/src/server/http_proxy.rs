//! An HTTP proxy (tinyproxy) that requires a login.

use std::{fs, net::TcpStream};

use pawl_fixtures::wait::wait_until;
use tempfile::TempDir;

use super::{ChildProcess, ProgramSpec, free_port};

/// A running proxy that permits tunnels to any port. It is killed on drop.
pub struct HttpProxy {
    process: ChildProcess,
    port: u16,
    _dir: TempDir,
}

impl HttpProxy {
    /// Starts a proxy that accepts only this user and password.
    pub fn start(user: &str, password: &str) -> Self {
        let dir = TempDir::with_prefix("pawl-proxy-").expect("the directory can be created");
        let port = free_port();

        let config = dir.path().join("tinyproxy.conf");
        let settings = format!("Listen 127.0.0.1\nPort {port}\nBasicAuth {user} {password}\n");
        fs::write(&config, settings).expect("the directory is writable");

        let program = ProgramSpec {
            name: "tinyproxy",
            install_command: "apt-get install tinyproxy-bin",
        };
        let arguments = ["-d".as_ref(), "-c".as_ref(), config.as_os_str()];
        let process = ChildProcess::start(program, arguments, &[], None, &dir.path().join("log"));
        wait_until("the proxy listens", || {
            TcpStream::connect(("127.0.0.1", port)).is_ok()
        });

        Self {
            process,
            port,
            _dir: dir,
        }
    }

    /// The port on 127.0.0.1 that clients connect to.
    pub const fn port(&self) -> u16 {
        self.port
    }

    /// Returns the proxy's log, which has a line for each request.
    pub fn log(&self) -> String {
        self.process.log()
    }
}
