//! The client for the sidecar's API. This module finds or starts the sidecar that it talks to.

use std::{
    borrow::Cow,
    os::{fd::OwnedFd, unix::net::UnixStream},
    process::Command,
    time::Duration,
};

pub(crate) use self::{
    access::SidecarAccess,
    address::connect_unix,
    options::{SidecarOptions, unless_empty, variable},
    paths::{encode_key, semaphore_keys},
    private::PrivateSidecar,
    response::PendingResponse,
    retry::RetryBackoff,
    selection::BACKEND_VARIABLE,
};
use self::{
    address::SidecarAddress,
    private::Access,
    selection::{OuterSidecar, SelectedSidecar},
};
use crate::{error::CliError, print_stderr};

mod access;
mod address;
mod options;
mod paths;
mod private;
mod problem;
mod request;
mod response;
mod retry;
mod selection;

/// How long the sidecar may take to respond before it is considered hung.
pub(crate) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

/// A connection to the sidecar. TCP connections use this type too, because the system calls that
/// are needed work the same for both kinds of socket.
pub(crate) type Socket = UnixStream;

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
    /// one. A private sidecar only reads from its server.
    pub(crate) fn new(options: &'a SidecarOptions) -> Result<Self, CliError> {
        Self::with_access(options, Access::ReadOnly, RESPONSE_TIMEOUT)
    }

    /// Like [`Self::new`], but a private sidecar may also break leases and forget marks.
    pub(crate) fn for_repair(options: &'a SidecarOptions) -> Result<Self, CliError> {
        Self::with_access(options, Access::Guest, RESPONSE_TIMEOUT)
    }

    /// Like [`Self::new`], but a private sidecar grants locks, and has only `timeout` to start.
    pub(crate) fn for_locking(
        options: &'a SidecarOptions,
        timeout: Duration,
    ) -> Result<Self, CliError> {
        Self::with_access(options, Access::Full, timeout)
    }

    fn with_access(
        options: &'a SidecarOptions,
        access: Access,
        timeout: Duration,
    ) -> Result<Self, CliError> {
        let backend = match options.select()? {
            SelectedSidecar::Running(url) => return Self::for_url(options, url),
            SelectedSidecar::Outer(outer) => {
                return Self::for_private_url(options, outer.url, outer.location);
            }
            SelectedSidecar::Private(backend) => backend,
        };

        let private = PrivateSidecar::start(&backend, &options.policy_fields, access, timeout)?;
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
}
