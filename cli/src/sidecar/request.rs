//! Sends requests to the sidecar.
//!
//! They use HTTP/1.0, so a response is never chunked and simply ends when the connection closes.

use std::{fs, io::Write, time::Duration};

use serde::de::DeserializeOwned;

use super::{PendingResponse, SidecarClient, address::Connection};
use crate::{clock, error::CliError};

const JSON: &str = "application/json";
const NO_BODY: &str = "";

impl SidecarClient<'_> {
    pub(crate) fn get<T: DeserializeOwned>(
        &self,
        path: &str,
        timeout: Duration,
    ) -> Result<T, CliError> {
        self.call("GET", path, NO_BODY, timeout)
    }

    pub(crate) fn post<T: DeserializeOwned>(
        &self,
        path: &str,
        body: &str,
        timeout: Duration,
    ) -> Result<T, CliError> {
        self.call("POST", path, body, timeout)
    }

    pub(crate) fn delete<T: DeserializeOwned>(
        &self,
        path: &str,
        timeout: Duration,
    ) -> Result<T, CliError> {
        self.call("DELETE", path, NO_BODY, timeout)
    }

    /// Sends a request, and returns the response body. An empty one is parsed as `null`.
    fn call<T: DeserializeOwned>(
        &self,
        method: &str,
        path: &str,
        body: &str,
        timeout: Duration,
    ) -> Result<T, CliError> {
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
}
