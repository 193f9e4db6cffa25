//! The client of the sidecar. It speaks HTTP/1.0, where an answer has no chunks and ends with its connection.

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

use crate::{clock, duration, failure::Failure};

const DEFAULT_URL: &str = "http://127.0.0.1:4600";
/// The limit of an answer and of an event. The longest list has about 2 MB.
const MAX_ANSWER: u64 = 8 << 20;
/// The silence after which the sidecar counts as hung: two heartbeats of a stream.
pub(crate) const SILENCE: Duration = Duration::from_secs(30);

/// A connection, also over TCP: the system calls in use are the same for both kinds.
pub(crate) type Socket = UnixStream;

/// The options that select a sidecar and a policy.
#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Sidecar")]
pub(crate) struct Options {
    /// The policy of the key; `-` is the only policy of the sidecar
    #[arg(long, env = "PAWL_POLICY", default_value = "-", value_name = "NAME", value_parser = policy)]
    policy: String,
    /// The sidecar's address, http://HOST:PORT or unix:/PATH. Default: the socket in PAWL_SOCKET, or else port 4600
    #[arg(long, env = "PAWL_URL", value_name = "URL")]
    sidecar: Option<String>,
    /// The file with the bearer token, for a policy that requires one
    #[arg(long, env = "PAWL_TOKEN_FILE", value_name = "FILE")]
    token_file: Option<PathBuf>,
    /// How long to retry while the sidecar or its backend is unavailable
    #[arg(long, default_value = "10s", value_name = "DURATION", value_parser = duration::parse)]
    connect: Duration,
}

fn policy(name: &str) -> Result<String, pawl_lock::name::InvalidName> {
    if name != "-" {
        PolicyName::try_new(name)?;
    }
    Ok(name.into())
}

#[derive(Debug)]
pub(crate) struct Sidecar<'a> {
    pub(crate) url: String,
    address: Address,
    options: &'a Options,
}

#[derive(Debug)]
enum Address {
    Tcp {
        host: String,
        resolved: Vec<SocketAddr>,
    },
    Unix(PathBuf),
}

impl Address {
    fn parse(url: &str) -> io::Result<Self> {
        if let Some(path) = url.strip_prefix("unix:") {
            return Ok(Self::Unix(path.into()));
        }
        let host = url.strip_prefix("http://");
        let host = host.ok_or_else(|| io::Error::other("unknown scheme"))?;
        let host = host.trim_end_matches('/').to_owned();
        let resolved = host.to_socket_addrs()?.collect();
        Ok(Self::Tcp { host, resolved })
    }

    /// Returns a connection and the value of `Host`.
    fn connect(&self, timeout: Duration) -> io::Result<(Socket, &str)> {
        let (host, resolved) = match self {
            Self::Unix(path) => return Ok((UnixStream::connect(path)?, "localhost")),
            Self::Tcp { host, resolved } => (host, resolved),
        };
        let mut connected = Err(io::ErrorKind::AddrNotAvailable.into());
        for address in resolved {
            connected = connected.or_else(|_| TcpStream::connect_timeout(address, timeout));
        }
        Ok((OwnedFd::from(connected?).into(), host))
    }
}

impl<'a> Sidecar<'a> {
    pub(crate) fn new(options: &'a Options) -> Result<Self, Failure> {
        let socket = || Some(format!("unix:{}", env::var("PAWL_SOCKET").ok()?));
        let url = options.sidecar.clone().or_else(socket);
        let url = url.unwrap_or_else(|| DEFAULT_URL.into());
        let address = Address::parse(&url).map_err(|error| {
            Failure::Usage(format!(
                "--sidecar (PAWL_URL): `{url}` is no address ({error}); give http://HOST:PORT or unix:/PATH"
            ))
        })?;
        Ok(Self {
            url,
            address,
            options,
        })
    }

    /// The path of a policy's `locks`.
    pub(crate) fn policy_path(&self, collection: &str) -> String {
        format!("/v1/{collection}/{}", self.options.policy)
    }

    /// The path of a key among the `locks`, `once` or `fences`.
    pub(crate) fn key_path(&self, collection: &str, key: &Key) -> String {
        let key = utf8_percent_encode(key.as_str(), NON_ALPHANUMERIC);
        format!("{}/{key}", self.policy_path(collection))
    }

    pub(crate) const fn retries(&self) -> Retries {
        Retries {
            limit: self.options.connect,
            failing_since: None,
        }
    }

    /// Sends a request and returns the body of its answer, which is `null` if there is none. `timeout` is for each step.
    pub(crate) fn call(
        &self,
        method: &str,
        path: &str,
        body: &str,
        timeout: Duration,
    ) -> Result<Value, Failure> {
        let socket = self.send(method, path, "application/json", body, timeout)?;
        self.read_body(self.read_head(&socket)?)
    }

    /// Sends a request on a new connection.
    pub(crate) fn send(
        &self,
        method: &str,
        path: &str,
        accept: &str,
        body: &str,
        timeout: Duration,
    ) -> Result<Socket, Failure> {
        let broken = |error| self.unreachable(error);
        let (mut socket, host) = self.address.connect(timeout).map_err(broken)?;
        // The token is read after the connection is made, because a sidecar that starts may create the file.
        let request = format!(
            "{method} {path} HTTP/1.0\r\nHost: {host}\r\nAccept: {accept}\r\n{}\
             Content-Type: application/json\r\nContent-Length: {}\r\n\r\n{body}",
            self.authorization()?,
            body.len(),
        );
        socket.set_read_timeout(Some(timeout))?;
        socket.write_all(request.as_bytes()).map_err(broken)?;
        Ok(socket)
    }

    fn authorization(&self) -> Result<String, Failure> {
        let Some(file) = &self.options.token_file else {
            return Ok(String::new());
        };
        let token = fs::read_to_string(file).map_err(|error| {
            let file = file.display();
            Failure::Usage(format!(
                "--token-file (PAWL_TOKEN_FILE): cannot read {file}: {error}"
            ))
        })?;
        let token = token.lines().next().unwrap_or_default().trim();
        Ok(format!("Authorization: Bearer {token}\r\n"))
    }

    /// Reads the head of a successful answer, or the whole of another one.
    pub(crate) fn read_head<'s>(
        &self,
        socket: &'s Socket,
    ) -> Result<BufReader<&'s Socket>, Failure> {
        let mut reader = BufReader::new(socket);
        let head = self.read_block(&mut reader)?;
        match head.split(' ').nth(1) {
            Some("200" | "204") => Ok(reader),
            _ => Err(self.problem(&self.read_body(reader)?)),
        }
    }

    /// Reads up to the next empty line: a head, or an event.
    pub(crate) fn read_block(&self, reader: &mut impl BufRead) -> Result<String, Failure> {
        let (mut reader, mut block) = (reader.take(MAX_ANSWER), String::new());
        while !block.ends_with("\n\n") && !block.ends_with("\n\r\n") {
            match reader.read_line(&mut block) {
                Ok(0) => return Err(self.unreachable(io::ErrorKind::UnexpectedEof.into())),
                Ok(_) => {}
                Err(error) => return Err(self.unreachable(error)),
            }
        }
        Ok(block)
    }

    fn read_body(&self, reader: impl Read) -> Result<Value, Failure> {
        let mut body = Vec::new();
        match reader.take(MAX_ANSWER).read_to_end(&mut body) {
            Ok(0) => Ok(Value::Null),
            Ok(_) => serde_json::from_slice(&body).map_err(|error| self.unreachable(error.into())),
            Err(error) => Err(self.unreachable(error)),
        }
    }

    /// The failure that a problem of the API stands for.
    pub(crate) fn problem(&self, problem: &Value) -> Failure {
        let (Some(status), Some(detail)) = (problem["status"].as_u64(), problem["detail"].as_str())
        else {
            return self.unreachable(io::Error::other("the answer is not one of Pawl"));
        };
        let number = |value: &Value| value.as_u64().unwrap_or_default();
        match status {
            401 => Failure::Usage(format!("{detail}; check --token-file (PAWL_TOKEN_FILE)")),
            404 if problem["code"] != "unknown_lease" => {
                Failure::Usage(format!("{detail}; check --policy (PAWL_POLICY)"))
            }
            409 if problem["code"] == "already_done" => Failure::Done {
                token: number(&problem["done"]["fencingToken"]),
                ago: Duration::from_secs(number(&problem["done"]["agoMs"]) / 1_000),
            },
            409 | 410 => Failure::Lost(detail.into()),
            423 => Failure::Busy(detail.into()),
            202 | 408 | 429 | 500.. => Failure::Unavailable(detail.into()),
            _ => Failure::Usage(detail.into()),
        }
    }

    pub(crate) fn unreachable(&self, error: io::Error) -> Failure {
        let cause = match error.kind() {
            io::ErrorKind::WouldBlock => "timed out".into(),
            io::ErrorKind::UnexpectedEof => "it closed the connection".into(),
            _ => error.to_string(),
        };
        Failure::Unavailable(format!(
            "no answer from a sidecar at {}: {cause}; start pawl-sidecar, give the pod the label pawl.dev/inject, \
             or set PAWL_URL",
            self.url
        ))
    }
}

/// Decides whether to try again while the sidecar or its backend is unavailable.
#[derive(Debug)]
pub(crate) struct Retries {
    pub(crate) limit: Duration,
    failing_since: Option<Instant>,
}

impl Retries {
    /// Returns the pause before the next try, or the failure if there is no next try.
    pub(crate) fn pause(&mut self, failure: Failure) -> Result<Duration, Failure> {
        let now = clock::now();
        let failing = now.saturating_since(*self.failing_since.get_or_insert(now));
        if !matches!(failure, Failure::Unavailable(_)) || failing >= self.limit {
            return Err(failure);
        }
        let pause = (failing / 4).clamp(Duration::from_millis(20), Duration::from_secs(1));
        Ok(pause.min(self.limit.saturating_sub(failing)))
    }

    /// Notes that the sidecar works.
    pub(crate) const fn reset(&mut self) {
        self.failing_since = None;
    }
}
