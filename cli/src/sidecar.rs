//! The HTTP client for the sidecar's API.
//!
//! It speaks HTTP/1.0, so a response is never chunked and simply ends when the connection closes.

use std::{
    borrow::Cow,
    env,
    fmt::Display,
    fs,
    io::{self, Write},
    os::{fd::OwnedFd, unix::net::UnixStream},
    path::PathBuf,
    process::Command,
    thread,
    time::Duration,
};

use pawl_lock::{
    Instant, Key, PolicyName,
    permit::{PermitCount, SemaphoreKeys},
};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::{Deserialize, Serialize};
use serde_json::Value;

pub(crate) use self::{
    address::connect_unix, handover::SidecarHandover, private::PrivateSidecar,
    response::PendingResponse, selection::BACKEND_VARIABLE,
};
use self::{
    address::{Connection, SidecarAddress},
    selection::{OuterSidecar, SelectedSidecar},
};
use crate::{clock, duration, error::CliError, print_stderr, show::describe_success};

mod address;
mod handover;
mod private;
mod response;
mod selection;

const JSON: &str = "application/json";
const NO_BODY: &str = "";
/// How long the sidecar may take to respond before it is considered hung.
pub(crate) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

/// The request fields that an option sets, each with that option.
const FIELD_OPTIONS: [(&str, &str); 5] = [
    ("keep", "--keep"),
    ("minHold", "--min-hold"),
    ("reason", "--reason"),
    ("ttl", "--ttl"),
    ("wait", "--wait"),
];

/// A connection to the sidecar. TCP connections use this type too, because the system calls that
/// are needed work the same for both kinds of socket.
pub(crate) type Socket = UnixStream;

/// The options that select a sidecar and a policy.
#[derive(Clone, Debug, clap::Args, Serialize, Deserialize)]
#[command(next_help_heading = "Sidecar")]
pub(crate) struct SidecarOptions {
    /// The policy that the key belongs to; `-` selects the sidecar's only policy
    #[arg(long, env = unless_empty("PAWL_POLICY"), default_value = "-", value_name = "NAME", value_parser = parse_policy)]
    policy: String,
    /// The sidecar's address, http://HOST:PORT or unix:/PATH. Default: the socket in PAWL_SOCKET,
    /// the address in PAWL_LISTEN, or else port 4600 [env: PAWL_URL]
    // These variables are not left to clap, which does not tell them apart from arguments.
    #[arg(long, value_name = "URL")]
    sidecar: Option<String>,
    /// Start a private sidecar on this backend, such as redis://cache or s3://bucket/prefix. The
    /// environment variable may contain a password, and cannot be combined with PAWL_URL
    /// [env: PAWL_BACKEND]
    #[arg(long, value_name = "URL")]
    #[serde(skip)]
    backend: Option<String>,
    /// Set a field of the private sidecar's policy, such as keys.prefix=shop. Can be repeated
    /// [env: PAWL_SET]
    #[arg(long = "set", value_name = "FIELD=VALUE")]
    #[serde(skip)]
    policy_fields: Vec<String>,
    /// The file that contains the bearer token, if the policy requires one
    #[arg(long, env = unless_empty("PAWL_TOKEN_FILE"), value_name = "FILE")]
    token_file: Option<PathBuf>,
    /// How long to retry while the sidecar or its backend is unavailable. For run and acquire,
    /// -w replaces this limit
    #[arg(long, default_value = "10s", value_name = "DURATION", value_parser = duration::parse)]
    connect: Duration,
}

/// Returns the value of an environment variable, unless it is empty. One that is not UTF-8 must not
/// count as unset, because the lock would then be somewhere else.
pub(crate) fn variable(name: &'static str) -> Option<String> {
    let value = env::var_os(unless_empty(name)?)?;
    Some(value.to_string_lossy().into_owned())
}

/// Returns the name of an environment variable, or `None` if it is empty. Templates often set a
/// variable to the empty string to mean that it is unset.
pub(crate) fn unless_empty(variable: &'static str) -> Option<&'static str> {
    let is_empty = env::var_os(variable).is_some_and(|value| value.is_empty());
    (!is_empty).then_some(variable)
}

/// Percent-encodes a key. The result has only letters, digits and `%`.
pub(crate) fn encode_key(key: &str) -> impl Display {
    utf8_percent_encode(key, NON_ALPHANUMERIC)
}

/// Returns the keys that `-j` refers to.
pub(crate) fn semaphore_keys(base: &Key, count: PermitCount) -> Result<SemaphoreKeys, CliError> {
    SemaphoreKeys::new(base, count).map_err(|error| {
        CliError::Usage(format!(
            "the key is invalid once -j adds a suffix such as ~1: {error}; use a shorter key"
        ))
    })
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
    url: String,
    address: SidecarAddress,
    options: Cow<'a, SidecarOptions>,
    /// The sidecar itself, if this client has started it.
    pub(crate) private: Option<PrivateSidecar>,
    /// The server and the prefix, if the sidecar is a private one of this run or an outer one.
    pub(crate) location: Option<String>,
    /// What the command of `pawl run` learns of the private sidecar.
    exported: Option<OuterSidecar>,
    /// Keeps `url` valid, if it is the socket of a private sidecar that another process has
    /// started.
    _pinned_socket: Option<OwnedFd>,
    /// Whether the subcommand accepts `--backend`, so that an error may suggest it.
    accepts_backend: bool,
}

impl<'a> SidecarClient<'a> {
    /// Creates a client for the sidecar that the options select, and starts it if it is a private
    /// one.
    pub(crate) fn new(options: &'a SidecarOptions) -> Result<Self, CliError> {
        Self::with_start_timeout(options, RESPONSE_TIMEOUT)
    }

    /// Like [`Self::new`], but gives a private sidecar only `timeout` to start.
    pub(crate) fn with_start_timeout(
        options: &'a SidecarOptions,
        timeout: Duration,
    ) -> Result<Self, CliError> {
        let backend = match options.select()? {
            SelectedSidecar::Running(url) => return Self::for_url(options, url),
            SelectedSidecar::Outer(outer) => {
                return Self::for_private_url(options, outer.url, outer.location);
            }
            SelectedSidecar::Private(backend) => backend,
        };

        let private = PrivateSidecar::start(&backend, &options.policy_fields, timeout)?;
        let location = private.location().to_owned();
        let exported = (!backend.is_argument).then(|| OuterSidecar {
            url: private.url().to_owned(),
            location: location.clone(),
            policy_fields: options.all_policy_fields(),
            has_password: private.has_password(),
        });

        let client = Self::for_private_url(options, private.stable_url(), location)?;
        Ok(Self {
            private: Some(private),
            exported,
            ..client
        })
    }

    /// Creates a client for a sidecar that is already running.
    pub(crate) fn for_running_sidecar(options: &'a SidecarOptions) -> Result<Self, CliError> {
        if options.backend.is_some() || !options.policy_fields.is_empty() {
            return Err(CliError::Usage(
                "--backend and --set start a new sidecar, which has no leases; select a running \
                 one with --sidecar, or ask the backend with `pawl who` or `pawl list --all`"
                    .into(),
            ));
        }

        let client = Self::for_url(options, options.running_url())?;
        if options.has_only_backend_variable() && client.address.connect(RESPONSE_TIMEOUT).is_err()
        {
            return Err(CliError::Usage(format!(
                "no sidecar is running at {}; to list the keys of PAWL_BACKEND, add --all",
                client.url
            )));
        }

        Ok(Self {
            accepts_backend: false,
            ..client
        })
    }

    fn for_url(options: &'a SidecarOptions, url: String) -> Result<Self, CliError> {
        if !options.policy_fields.is_empty() {
            return Err(CliError::Usage(
                "--set cannot change the policy of a running sidecar; add --backend, or remove it"
                    .into(),
            ));
        }
        Self::with_options(Cow::Borrowed(options), url)
    }

    fn for_private_url(
        options: &SidecarOptions,
        url: String,
        location: String,
    ) -> Result<Self, CliError> {
        // The policy and the token file in the environment belong to another sidecar.
        let options = SidecarOptions {
            policy: "-".into(),
            token_file: None,
            ..options.clone()
        };

        Ok(Self {
            location: Some(location),
            ..Self::with_options(Cow::Owned(options), url)?
        })
    }

    fn with_options(options: Cow<'a, SidecarOptions>, url: String) -> Result<Self, CliError> {
        let address = SidecarAddress::parse(&url).map_err(|error| {
            // A backend's URL that was put here by mistake may contain a password, so do not quote
            // it.
            CliError::Usage(format!(
                "--sidecar (PAWL_URL): this is not a valid address ({error}); use \
                 http://HOST:PORT or unix:/PATH"
            ))
        })?;

        Ok(Self {
            url,
            address,
            options,
            private: None,
            location: None,
            exported: None,
            _pinned_socket: None,
            accepts_backend: true,
        })
    }

    /// Returns the options with which a child process reaches the same sidecar.
    pub(crate) fn options_for_child(&self) -> SidecarOptions {
        SidecarOptions {
            sidecar: Some(self.url.clone()),
            ..self.options.clone().into_owned()
        }
    }

    /// Adjusts the variables that select a sidecar, for a process that `pawl run` starts.
    pub(crate) fn set_environment(&self, command: &mut Command) {
        if let Some(exported) = &self.exported {
            exported.export(command, &self.options);
        }
    }

    /// Describes where the locks are. A running sidecar does not reveal its server.
    pub(crate) fn describe_location(&self) -> String {
        match (&self.location, self.options.policy.as_str()) {
            (Some(location), _) => location.clone(),
            (None, "-") => format!("the only policy of the sidecar at {}", self.url),
            (None, policy) => format!("the policy {policy} of the sidecar at {}", self.url),
        }
    }

    /// Prints where a private sidecar keeps its locks, because a wrong server or prefix makes every
    /// key look free.
    pub(crate) fn report_location(&self) {
        if let Some(location) = &self.location {
            print_stderr(format_args!("using {location}"));
        }
    }

    /// Returns whether this client's private sidecar has exited. No retry can succeed then.
    pub(crate) fn has_lost_private_sidecar(&self) -> bool {
        self.private
            .as_ref()
            .is_some_and(PrivateSidecar::has_exited)
    }

    /// Returns whether the user has selected a policy by its name.
    pub(crate) fn has_named_policy(&self) -> bool {
        self.options.policy != "-"
    }

    /// Returns the path of the selected policy in an API collection, such as `locks`.
    pub(crate) fn policy_path(&self, collection: &str) -> String {
        format!("/v1/{collection}/{}", self.options.policy)
    }

    /// Returns the path of a key in the collection `locks`, `once` or `breaks`.
    pub(crate) fn key_path(&self, collection: &str, key: &Key) -> String {
        let key = encode_key(key.as_str());
        format!("{}/{key}", self.policy_path(collection))
    }

    pub(crate) fn backoff(&self) -> RetryBackoff {
        RetryBackoff {
            max_outage: self.options.connect,
            failing_since: None,
        }
    }

    /// Sends a request, and retries it while the sidecar or its backend is unavailable.
    pub(crate) fn with_retries<T>(
        &self,
        send_request: impl Fn() -> Result<T, CliError>,
    ) -> Result<T, CliError> {
        let mut backoff = self.backoff();
        loop {
            match send_request() {
                Ok(response) => return Ok(response),
                Err(error) => thread::sleep(backoff.next_delay(error)?),
            }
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

    /// Sends a request, and returns the response body, or `null` if it is empty.
    fn call(
        &self,
        method: &str,
        path: &str,
        body: &str,
        timeout: Duration,
    ) -> Result<Value, CliError> {
        let timeout_at = clock::now().saturating_add(timeout);
        self.send(method, path, JSON, body, timeout)?
            .wait_for_body(self, timeout_at)
    }

    /// Sends a `GET` request, as [`Self::send`] does.
    pub(crate) fn send_get(
        &self,
        path: &str,
        timeout: Duration,
    ) -> Result<PendingResponse, CliError> {
        self.send("GET", path, JSON, NO_BODY, timeout)
    }

    /// Sends a request on a new connection, without waiting for the response. `timeout` applies to
    /// connecting.
    pub(crate) fn send(
        &self,
        method: &str,
        path: &str,
        accept: &str,
        body: &str,
        timeout: Duration,
    ) -> Result<PendingResponse, CliError> {
        let unreachable = |error| self.unreachable_error(error);
        let Connection {
            mut socket,
            host,
            local_port,
        } = self.address.connect(timeout).map_err(unreachable)?;

        // Read the token only after connecting, because a sidecar that is still starting may not
        // have created the file yet.
        let request = format!(
            "{method} {path} HTTP/1.0\r\nHost: {host}\r\nAccept: {accept}\r\n{}\
             Pawl-Client-Port: {local_port}\r\n\
             Content-Type: {JSON}\r\nContent-Length: {}\r\n\r\n{body}",
            self.authorization_header()?,
            body.len(),
        );

        socket.write_all(request.as_bytes()).map_err(unreachable)?;
        Ok(PendingResponse::new(socket)?)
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

        let token = pawl_lock::invisible::trim(token.lines().next().unwrap_or_default());
        Ok(format!("Authorization: Bearer {token}\r\n"))
    }

    /// Converts a problem document, the API's error response, into an error.
    pub(crate) fn problem_to_error(&self, problem: &Value) -> CliError {
        let (Some(status), Some(detail)) = (problem["status"].as_u64(), problem["detail"].as_str())
        else {
            return self
                .unreachable_error(io::Error::other("the response is not from a Pawl sidecar"));
        };

        match status {
            401 => CliError::Usage(format!("{detail}; check --token-file (PAWL_TOKEN_FILE)")),
            _ if let Some("no_lease" | "other_lease" | "holder_no_answer") =
                problem["code"].as_str() =>
            {
                CliError::NotBroken(problem.clone())
            }
            404 if let Some(policies) = problem["policies"].as_array()
                && (problem["code"] == "unknown_policy" || policies.is_empty()) =>
            {
                CliError::UnknownPolicy {
                    detail: detail.into(),
                    has_others: !policies.is_empty(),
                }
            }
            404 if problem["code"] != "unknown_lease" => {
                CliError::Usage(format!("{detail}; check --policy (PAWL_POLICY)"))
            }
            409 if problem["code"] == "already_done" => {
                CliError::AlreadyDone(describe_success(&problem["done"]))
            }
            409 | 410 => CliError::Lost(detail.into()),
            423 => match problem["reason"].as_str() {
                Some("held" | "min_hold") => CliError::Held(detail.into()),
                _ => CliError::Blocked(detail.into()),
            },
            503 if problem["code"] == "backend_recovering" => CliError::Recovering {
                detail: detail.into(),
                remaining: Duration::from_millis(problem["retryAfterMs"].as_u64().unwrap_or(0)),
            },
            422 if problem["field"] == "maxHold" && problem["maxMs"].is_u64() => {
                let millis = problem["maxMs"].as_u64().unwrap_or_default();
                CliError::AbovePolicyMaxHold(Duration::from_millis(millis))
            }
            422 if problem["code"] == "too_many_occurrences" => {
                CliError::Usage(format!("{detail} (--keep)"))
            }
            422 => CliError::Usage(name_option(detail, &problem["field"])),
            408 | 429 | 500.. => CliError::from_outage(problem),
            _ => CliError::Usage(detail.into()),
        }
    }

    /// Builds the error for a sidecar that cannot be reached or sent no valid response.
    pub(crate) fn unreachable_error(&self, error: io::Error) -> CliError {
        let cause = match error.kind() {
            io::ErrorKind::UnexpectedEof => "it closed the connection".into(),
            _ => error.to_string(),
        };

        if self.has_lost_private_sidecar() {
            return CliError::Unavailable("the private sidecar has exited".into());
        } else if self.location.is_some() {
            return CliError::Unavailable(format!("no response from the private sidecar: {cause}"));
        }

        let option = if self.accepts_backend {
            "--backend"
        } else {
            "--sidecar"
        };
        CliError::Unavailable(format!(
            "no response from a sidecar at {}: {cause}; start pawl-sidecar, add the \
             pawl.dev/inject label to the pod, or set PAWL_URL or {option}",
            self.url
        ))
    }
}

/// Rewrites the message about an invalid request field, so that it names the option instead.
fn name_option(detail: &str, field: &Value) -> String {
    let option = FIELD_OPTIONS.iter().find(|(name, _)| field == name);
    let rewritten = option.and_then(|(name, option)| {
        // The sidecar's example is in JSON, which would be wrong on a command line.
        let problem = detail
            .strip_prefix(name)?
            .split("; for example, use")
            .next()?;
        let hint = match *name {
            "minHold" => "; to run a job once in a longer period, use --once-per",
            _ => "",
        };
        Some(format!("{option}{problem}{hint}"))
    });

    rewritten.unwrap_or_else(|| detail.into())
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
        if !error.is_outage() || outage >= self.max_outage {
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
