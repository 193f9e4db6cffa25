//! The HTTP client for the sidecar's API.
//!
//! It speaks HTTP/1.0, so a response is never chunked and simply ends when the connection closes.

use std::{
    env, fs,
    io::{self, BufRead, BufReader, Read, Write},
    net::{SocketAddr, TcpStream, ToSocketAddrs},
    os::{fd::OwnedFd, unix::net::UnixStream},
    path::PathBuf,
    time::Duration,
};

use pawl_lock::{Instant, Key, PolicyName};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::Value;

use crate::{clock, duration, error::CliError};

const DEFAULT_URL: &str = "http://127.0.0.1:4600";
const NO_BODY: &str = "";
/// The maximum size of a response or an event. The largest list of leases is about 2 MB.
const MAX_RESPONSE_BYTES: u64 = 8 << 20;
/// How long the sidecar may send nothing before it is considered hung. This is two keep-alive
/// intervals of an event stream.
pub(crate) const READ_TIMEOUT: Duration = Duration::from_secs(30);

/// A connection to the sidecar. TCP connections use this type too, because the system calls that
/// are needed work the same for both kinds of socket.
pub(crate) type Socket = UnixStream;

/// The options that select a sidecar and a policy.
#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Sidecar")]
pub(crate) struct SidecarOptions {
    /// The policy that the key belongs to; `-` selects the sidecar's only policy
    #[arg(long, env = "PAWL_POLICY", default_value = "-", value_name = "NAME", value_parser = parse_policy)]
    policy: String,
    /// The sidecar's address, http://HOST:PORT or unix:/PATH. Default: the socket in PAWL_SOCKET,
    /// or else port 4600
    #[arg(long, env = "PAWL_URL", value_name = "URL")]
    sidecar: Option<String>,
    /// The file that contains the bearer token, if the policy requires one
    #[arg(long, env = "PAWL_TOKEN_FILE", value_name = "FILE")]
    token_file: Option<PathBuf>,
    /// How long to retry while the sidecar or its backend is unavailable
    #[arg(long, default_value = "10s", value_name = "DURATION", value_parser = duration::parse)]
    connect: Duration,
}

/// Validates the value of `--policy`.
fn parse_policy(name: &str) -> Result<String, pawl_lock::name::InvalidNameError> {
    if name != "-" {
        PolicyName::try_new(name)?;
    }
    Ok(name.into())
}

/// Sends requests to one sidecar, each over a new connection.
#[derive(Debug)]
pub(crate) struct SidecarClient<'a> {
    pub(crate) url: String,
    address: SidecarAddress,
    options: &'a SidecarOptions,
}

#[derive(Debug)]
enum SidecarAddress {
    Tcp {
        host: String,
        resolved: Vec<SocketAddr>,
    },
    Unix(PathBuf),
}

impl SidecarAddress {
    fn parse(url: &str) -> io::Result<Self> {
        if let Some(path) = url.strip_prefix("unix:") {
            return Ok(Self::Unix(path.into()));
        }

        let host = url
            .strip_prefix("http://")
            .ok_or_else(|| io::Error::other("unknown scheme"))?
            .trim_end_matches('/')
            .to_owned();
        let resolved = host.to_socket_addrs()?.collect();
        Ok(Self::Tcp { host, resolved })
    }

    /// Opens a connection. Returns it together with the value for the `Host` header.
    fn connect(&self, timeout: Duration) -> io::Result<(Socket, &str)> {
        let (host, resolved) = match self {
            Self::Unix(path) => return Ok((UnixStream::connect(path)?, "localhost")),
            Self::Tcp { host, resolved } => (host, resolved),
        };

        // Try each resolved address until one accepts the connection.
        let mut result = Err(io::ErrorKind::AddrNotAvailable.into());
        for address in resolved {
            result = result.or_else(|_| TcpStream::connect_timeout(address, timeout));
        }
        Ok((OwnedFd::from(result?).into(), host))
    }
}

impl<'a> SidecarClient<'a> {
    pub(crate) fn new(options: &'a SidecarOptions) -> Result<Self, CliError> {
        let socket_url = || Some(format!("unix:{}", env::var("PAWL_SOCKET").ok()?));
        let url = options
            .sidecar
            .clone()
            .or_else(socket_url)
            .unwrap_or_else(|| DEFAULT_URL.into());

        let address = SidecarAddress::parse(&url).map_err(|error| {
            CliError::Usage(format!(
                "--sidecar (PAWL_URL): `{url}` is no address ({error}); give http://HOST:PORT or unix:/PATH"
            ))
        })?;

        Ok(Self {
            url,
            address,
            options,
        })
    }

    /// Returns the path of the selected policy in an API collection, such as `locks`.
    pub(crate) fn policy_path(&self, collection: &str) -> String {
        format!("/v1/{collection}/{}", self.options.policy)
    }

    /// Returns the path of a key in the collection `locks`, `once` or `fences`.
    pub(crate) fn key_path(&self, collection: &str, key: &Key) -> String {
        let key = utf8_percent_encode(key.as_str(), NON_ALPHANUMERIC);
        format!("{}/{key}", self.policy_path(collection))
    }

    pub(crate) const fn backoff(&self) -> RetryBackoff {
        RetryBackoff {
            max_outage: self.options.connect,
            failing_since: None,
        }
    }

    pub(crate) fn get(&self, path: &str, timeout: Duration) -> Result<Value, CliError> {
        self.call("GET", path, NO_BODY, timeout)
    }

    pub(crate) fn post(
        &self,
        path: &str,
        body: &str,
        timeout: Duration,
    ) -> Result<Value, CliError> {
        self.call("POST", path, body, timeout)
    }

    pub(crate) fn delete(&self, path: &str, timeout: Duration) -> Result<Value, CliError> {
        self.call("DELETE", path, NO_BODY, timeout)
    }

    /// Sends a request, and returns the response body, or `null` if it is empty. `timeout` applies
    /// separately to connecting and to each read.
    fn call(
        &self,
        method: &str,
        path: &str,
        body: &str,
        timeout: Duration,
    ) -> Result<Value, CliError> {
        let socket = self.send(method, path, "application/json", body, timeout)?;
        self.read_body(self.read_head(&socket)?)
    }

    /// Sends a request on a new connection, and returns the connection to read the response from.
    pub(crate) fn send(
        &self,
        method: &str,
        path: &str,
        accept: &str,
        body: &str,
        timeout: Duration,
    ) -> Result<Socket, CliError> {
        let unreachable = |error| self.unreachable_error(error);
        let (mut socket, host) = self.address.connect(timeout).map_err(unreachable)?;

        // Read the token only after connecting, because a sidecar that is still starting may not
        // have created the file yet.
        let request = format!(
            "{method} {path} HTTP/1.0\r\nHost: {host}\r\nAccept: {accept}\r\n{}\
             Content-Type: application/json\r\nContent-Length: {}\r\n\r\n{body}",
            self.authorization_header()?,
            body.len(),
        );

        socket.set_read_timeout(Some(timeout))?;
        socket.write_all(request.as_bytes()).map_err(unreachable)?;
        Ok(socket)
    }

    /// Returns the `Authorization` header line, or an empty string if there is no token file.
    fn authorization_header(&self) -> Result<String, CliError> {
        let Some(file) = &self.options.token_file else {
            return Ok(String::new());
        };

        let token = fs::read_to_string(file).map_err(|error| {
            let file = file.display();
            CliError::Usage(format!(
                "--token-file (PAWL_TOKEN_FILE): cannot read {file}: {error}"
            ))
        })?;

        let token = token.lines().next().unwrap_or_default().trim();
        Ok(format!("Authorization: Bearer {token}\r\n"))
    }

    /// Reads the response head. On success, returns a reader that is positioned at the body.
    /// Otherwise reads the body too, and converts it to an error.
    pub(crate) fn read_head<'s>(
        &self,
        socket: &'s Socket,
    ) -> Result<BufReader<&'s Socket>, CliError> {
        let mut reader = BufReader::new(socket);
        let head = self.read_block(&mut reader)?;

        // The head starts with a status line, such as `HTTP/1.0 200 OK`.
        let status_code = head.split(' ').nth(1);
        match status_code {
            Some("200" | "204") => Ok(reader),
            _ => Err(self.problem_to_error(&self.read_body(reader)?)),
        }
    }

    /// Reads up to the next empty line, which ends both a response head and a server-sent event.
    pub(crate) fn read_block(&self, reader: &mut impl BufRead) -> Result<String, CliError> {
        let mut reader = reader.take(MAX_RESPONSE_BYTES);
        let mut block = String::new();

        while !block.ends_with("\n\n") && !block.ends_with("\n\r\n") {
            match reader.read_line(&mut block) {
                Ok(0) => return Err(self.unreachable_error(io::ErrorKind::UnexpectedEof.into())),
                Ok(_) => {}
                Err(error) => return Err(self.unreachable_error(error)),
            }
        }

        Ok(block)
    }

    fn read_body(&self, reader: impl Read) -> Result<Value, CliError> {
        let mut body = Vec::new();
        match reader.take(MAX_RESPONSE_BYTES).read_to_end(&mut body) {
            Ok(0) => Ok(Value::Null),
            Ok(_) => {
                serde_json::from_slice(&body).map_err(|error| self.unreachable_error(error.into()))
            }
            Err(error) => Err(self.unreachable_error(error)),
        }
    }

    /// Converts a problem document, the API's error response, into an error.
    pub(crate) fn problem_to_error(&self, problem: &Value) -> CliError {
        let (Some(status), Some(detail)) = (problem["status"].as_u64(), problem["detail"].as_str())
        else {
            return self.unreachable_error(io::Error::other("the response is not one of Pawl"));
        };

        let number = |value: &Value| value.as_u64().unwrap_or_default();
        match status {
            401 => CliError::Usage(format!("{detail}; check --token-file (PAWL_TOKEN_FILE)")),
            404 if problem["code"] != "unknown_lease" => {
                CliError::Usage(format!("{detail}; check --policy (PAWL_POLICY)"))
            }
            409 if problem["code"] == "already_done" => CliError::AlreadyDone {
                token: number(&problem["done"]["fencingToken"]),
                ago: Duration::from_secs(number(&problem["done"]["agoMs"]) / 1_000),
            },
            409 | 410 => CliError::Lost(detail.into()),
            423 => CliError::Busy {
                detail: detail.into(),
                free_in: (problem["reason"] == "overdue")
                    .then(|| Duration::from_millis(number(&problem["retryAfterMs"]))),
            },
            // 202 means that the backend has not confirmed a release yet, so it is retried too.
            202 | 408 | 429 | 500.. => CliError::Unavailable(detail.into()),
            _ => CliError::Usage(detail.into()),
        }
    }

    /// Builds the error for a sidecar that cannot be reached or sent no valid response.
    pub(crate) fn unreachable_error(&self, error: io::Error) -> CliError {
        let cause = match error.kind() {
            io::ErrorKind::WouldBlock => "timed out".into(),
            io::ErrorKind::UnexpectedEof => "it closed the connection".into(),
            _ => error.to_string(),
        };

        CliError::Unavailable(format!(
            "no response from a sidecar at {}: {cause}; start pawl-sidecar, give the pod the label pawl.dev/inject, \
             or set PAWL_URL",
            self.url
        ))
    }
}

/// Decides whether and when to retry while the sidecar or its backend is unavailable.
#[derive(Debug)]
pub(crate) struct RetryBackoff {
    /// How long an outage may last before its error is final.
    pub(crate) max_outage: Duration,
    failing_since: Option<Instant>,
}

impl RetryBackoff {
    /// Returns the delay before the next retry. Returns the error instead if it is not retryable,
    /// or if the outage has lasted too long.
    pub(crate) fn next_delay(&mut self, error: CliError) -> Result<Duration, CliError> {
        let now = clock::now();
        let outage = now.saturating_since(*self.failing_since.get_or_insert(now));
        if !matches!(error, CliError::Unavailable(_)) || outage >= self.max_outage {
            return Err(error);
        }

        // The delay grows with the length of the outage.
        let delay = (outage / 4).clamp(Duration::from_millis(20), Duration::from_secs(1));
        Ok(delay.min(self.max_outage.saturating_sub(outage)))
    }

    /// Records that the sidecar is working, which ends the current outage.
    pub(crate) const fn reset(&mut self) {
        self.failing_since = None;
    }
}
