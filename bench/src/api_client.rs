//! A minimal client for the sidecar's API, which speaks HTTP/1.1 on one connection.

use std::io::Write as _;

use pawl_e2e::{http::GrantedLease, sidecar::SidecarProcess};

use crate::{Error, wire::RawConnection};

/// A connection to a sidecar's API.
#[derive(Debug)]
pub(crate) struct ApiClient {
    connection: RawConnection,
    /// A buffer that is reused for each request.
    request: Vec<u8>,
}

impl ApiClient {
    /// Connects to the TCP address of a sidecar.
    pub(crate) async fn connect_to(sidecar: &SidecarProcess) -> Result<Self, Error> {
        Ok(Self {
            connection: RawConnection::open(sidecar.api).await?,
            request: Vec::new(),
        })
    }

    /// Acquires the lock at `path`. `body` is JSON or empty.
    pub(crate) async fn acquire(&mut self, path: &str, body: &str) -> Result<GrantedLease, Error> {
        self.post(path, body, GrantedLease::parse).await
    }

    /// Sends a POST request, and returns what `parse` extracts from the response body. `body` is
    /// JSON or empty.
    pub(crate) async fn post<T>(
        &mut self,
        path: &str,
        body: &str,
        parse: impl Fn(&[u8]) -> Option<T>,
    ) -> Result<T, Error> {
        self.request.clear();
        write!(self.request, "POST {path} HTTP/1.1\r\nhost: localhost\r\n")?;
        if !body.is_empty() {
            write!(
                self.request,
                "content-type: application/json\r\ncontent-length: {}\r\n",
                body.len()
            )?;
        }
        write!(self.request, "\r\n{body}")?;

        let response = self.connection.round_trip(&self.request, |response| {
            let Some(body) = parse_response(response, 200)? else {
                return Ok(None);
            };
            let unexpected = || format!("{path} answered {}", String::from_utf8_lossy(body));
            Ok(Some(parse(body).ok_or_else(unexpected)?))
        });
        response.await
    }

    /// Releases the lease with this id.
    pub(crate) async fn release(&mut self, lease: &str) -> Result<(), Error> {
        self.delete(lease, 204).await
    }

    /// Releases the lease with this id, and fails unless it was lost.
    pub(crate) async fn release_lost(&mut self, lease: &str) -> Result<(), Error> {
        self.delete(lease, 410).await
    }

    async fn delete(&mut self, lease: &str, expected_status: u16) -> Result<(), Error> {
        self.request.clear();
        write!(
            self.request,
            "DELETE /v1/leases/{lease} HTTP/1.1\r\nhost: localhost\r\n\r\n"
        )?;

        self.connection
            .round_trip(&self.request, |response| {
                Ok(parse_response(response, expected_status)?.map(drop))
            })
            .await
    }
}

/// Returns the body of the response in `received`, or `None` while the response is incomplete.
/// Fails if the status is not `expected`.
fn parse_response(received: &[u8], expected: u16) -> Result<Option<&[u8]>, Error> {
    let mut headers = [httparse::EMPTY_HEADER; 32];
    let mut head = httparse::Response::new(&mut headers);
    let httparse::Status::Complete(start) = head.parse(received)? else {
        return Ok(None);
    };
    if head.code != Some(expected) {
        return Err(String::from_utf8_lossy(received).into());
    }

    let length = head
        .headers
        .iter()
        .find(|header| header.name.eq_ignore_ascii_case("content-length"));
    let length: usize = match length {
        Some(length) => str::from_utf8(length.value)?.parse()?,
        None => 0,
    };
    Ok(received.get(start..start + length))
}

#[cfg(test)]
mod tests {
    use super::parse_response;

    #[test]
    fn a_response_is_complete_when_its_body_is() {
        let response = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nab";
        for end in 0..response.len() {
            assert_eq!(
                parse_response(&response[..end], 200).unwrap(),
                None,
                "{end}"
            );
        }
        assert_eq!(parse_response(response, 200).unwrap(), Some(&b"ab"[..]));

        let empty = b"HTTP/1.1 204 No Content\r\n\r\n";
        assert!(parse_response(empty, 204).unwrap().is_some());
        assert!(parse_response(response, 204).is_err());
    }
}
