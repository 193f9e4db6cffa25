//! Lets a step use the sidecar of `pawl acquire`, whatever its own directory and variables are.

use std::{borrow::Cow, io, os::fd::OwnedFd, path};

use serde::{Deserialize, Serialize};

use super::{
    SidecarClient, SidecarOptions, private,
    selection::{self, OuterSidecar},
};
use crate::error::CliError;

/// What another process of this user needs to reach a sidecar.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct SidecarAccess {
    url: String,
    pub(crate) options: SidecarOptions,
    /// The values of `--set`, which `options` does not serialize.
    policy_fields: Vec<String>,
    location: Option<String>,
    exported: Option<OuterSidecar>,
    variables_digest: u64,
}

impl SidecarAccess {
    pub(crate) fn new(sidecar: &SidecarClient<'_>) -> io::Result<Self> {
        // A private sidecar's stable URL would end with this process.
        let url = sidecar
            .private
            .as_ref()
            .map_or(&*sidecar.url, |private| private.url());
        let url = match url.strip_prefix("unix:") {
            Some(socket) => format!("unix:{}", path::absolute(socket)?.display()),
            None => url.to_owned(),
        };
        let mut options = sidecar.options.clone().into_owned();
        options.token_file = options.token_file.map(path::absolute).transpose()?;

        Ok(Self {
            url,
            policy_fields: options.policy_fields.clone(),
            options,
            location: sidecar.location.clone(),
            exported: sidecar.exported.clone(),
            variables_digest: selection::variables_digest(),
        })
    }

    pub(crate) fn into_client(self) -> Result<SidecarClient<'static>, CliError> {
        let private_socket = self
            .url
            .strip_prefix("unix:")
            .filter(|_| self.location.is_some());
        let pinned = private_socket.and_then(|socket| private::pin_socket(socket.as_ref()));
        let stable_url = |socket: &OwnedFd| format!("unix:{}", private::proc_path(socket));
        let url = pinned.as_ref().map_or(self.url, stable_url);

        // A step with other variables means its inner runs to lock somewhere else.
        let has_same_variables = self.variables_digest == selection::variables_digest();
        let options = SidecarOptions {
            policy_fields: self.policy_fields,
            ..self.options
        };

        Ok(SidecarClient {
            location: self.location,
            exported: self.exported.filter(|_| has_same_variables),
            _pinned_socket: pinned,
            ..SidecarClient::with_options(Cow::Owned(options), url)?
        })
    }
}
