//! A minimal HTTP client that sends exactly the bytes that a test specifies, even if they are
//! invalid.

use std::{
    io::{Read, Write},
    net::{Shutdown, SocketAddr, TcpStream},
    os::unix::net::UnixStream,
    path::Path,
    time::Duration,
};

use serde_json::Value;

use crate::sidecar::TEST_TIMEOUT;

/// The operations that the client needs from both TCP and Unix sockets.
trait ClientSocket: Read + Write + Send {
    fn set_timeout(&self, timeout: Duration);
    fn shutdown_write(&self);
}

impl ClientSocket for TcpStream {
    fn set_timeout(&self, timeout: Duration) {
        self.set_read_timeout(Some(timeout)).unwrap();
    }

    fn shutdown_write(&self) {
        self.shutdown(Shutdown::Write).unwrap();
    }
}

impl ClientSocket for UnixStream {
    fn set_timeout(&self, timeout: Duration) {
        self.set_read_timeout(Some(timeout)).unwrap();
    }

    fn shutdown_write(&self) {
        self.shutdown(Shutdown::Write).unwrap();
    }
}

/// A client connection. Its methods panic on unexpected I/O errors and timeouts.
pub(crate) struct RawConnection {
    stream: Box<dyn ClientSocket>,
    /// The bytes that have been received but not consumed yet.
    buffer: Vec<u8>,
}

/// A parsed response.
#[derive(Clone, PartialEq, Debug)]
pub(crate) struct HttpResponse {
    pub(crate) status: u16,
    pub(crate) headers: Vec<(String, String)>,
    pub(crate) body: String,
}

impl HttpResponse {
    /// Returns the value of the first header with this name, ignoring case.
    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        self.headers
            .iter()
            .find(|(header, _)| header.eq_ignore_ascii_case(name))
            .map(|(_, value)| &**value)
    }

    /// Parses the body as JSON.
    pub(crate) fn json(&self) -> Value {
        serde_json::from_str(&self.body).unwrap_or_else(|_| panic!("{self:?}"))
    }

    /// Asserts that the response is a well-formed problem document, and returns its `code`.
    pub(crate) fn problem_code(&self) -> String {
        assert_eq!(
            self.header("content-type"),
            Some("application/problem+json"),
            "{self:?}"
        );

        let body = self.json();
        assert_eq!(body["status"], self.status, "{self:?}");
        let code = body["code"].as_str().unwrap().to_owned();
        assert_eq!(body["type"], format!("https://pawl.dev/problems/{code}"));
        assert!(
            body["title"].is_string() && body["detail"].is_string(),
            "{self:?}"
        );

        code
    }
}

impl RawConnection {
    pub(crate) fn connect(address: SocketAddr) -> Self {
        let stream = TcpStream::connect(address).unwrap();
        stream.set_nodelay(true).unwrap();
        Self::from_socket(Box::new(stream))
    }

    pub(crate) fn connect_unix(path: &Path) -> Self {
        Self::from_socket(Box::new(UnixStream::connect(path).unwrap()))
    }

    fn from_socket(stream: Box<dyn ClientSocket>) -> Self {
        stream.set_timeout(TEST_TIMEOUT);
        Self {
            stream,
            buffer: Vec::new(),
        }
    }

    pub(crate) fn send(&mut self, bytes: impl AsRef<[u8]>) -> &mut Self {
        self.stream.write_all(bytes.as_ref()).unwrap();
        self
    }

    /// Like [`Self::send`], but returns `false` instead of panicking if the server has closed the
    /// connection.
    pub(crate) fn try_send(&mut self, bytes: impl AsRef<[u8]>) -> bool {
        self.stream.write_all(bytes.as_ref()).is_ok()
    }

    /// Closes the sending half of the connection.
    pub(crate) fn shutdown_write(&mut self) -> &mut Self {
        self.stream.shutdown_write();
        self
    }

    /// Sends a well-formed request, and reads the response. `body` is JSON, or empty for none.
    pub(crate) fn call(&mut self, method: &str, path: &str, body: &str) -> HttpResponse {
        self.send(format_request(method, path, "", body))
            .read_response()
    }

    /// Like [`Self::call`], with additional header lines. Each line must end in CRLF.
    pub(crate) fn call_with_headers(
        &mut self,
        method: &str,
        path: &str,
        headers: &str,
        body: &str,
    ) -> HttpResponse {
        self.send(format_request(method, path, headers, body))
            .read_response()
    }

    /// Reads the next response.
    pub(crate) fn read_response(&mut self) -> HttpResponse {
        self.try_read_response().unwrap_or_else(|| {
            panic!(
                "closed without a response; received {:?}",
                String::from_utf8_lossy(&self.buffer)
            )
        })
    }

    /// Reads the next response, or returns `None` if the connection closes before its first byte.
    pub(crate) fn try_read_response(&mut self) -> Option<HttpResponse> {
        let mut response = self.read_head()?;
        let length = response
            .header("content-length")
            .map_or(0, |length| length.parse().unwrap());

        while self.buffer.len() < length {
            assert!(self.fill_buffer(), "closed in the middle of a body");
        }

        response.body = String::from_utf8(self.buffer.drain(..length).collect()).unwrap();
        Some(response)
    }

    /// Reads only the status line and headers of the next response. Returns `None` if the
    /// connection closes before its first byte.
    pub(crate) fn read_head(&mut self) -> Option<HttpResponse> {
        let end = loop {
            if let Some(end) = find(&self.buffer, b"\r\n\r\n") {
                break end;
            }
            if !self.fill_buffer() {
                assert!(
                    self.buffer.is_empty(),
                    "closed in the middle of the headers: {:?}",
                    self.buffer
                );
                return None;
            }
        };

        let head = String::from_utf8(self.buffer.drain(..end + 4).collect()).unwrap();
        let mut lines = head.trim_end().split("\r\n");
        let status = lines.next().unwrap().strip_prefix("HTTP/1.1 ").unwrap();
        let headers = lines.map(|line| line.split_once(": ").unwrap());

        Some(HttpResponse {
            status: status.split(' ').next().unwrap().parse().unwrap(),
            headers: headers
                .map(|(name, value)| (name.into(), value.into()))
                .collect(),
            body: String::new(),
        })
    }

    /// Reads up to and including `delimiter`.
    pub(crate) fn read_until(&mut self, delimiter: &[u8]) -> String {
        loop {
            if let Some(position) = find(&self.buffer, delimiter) {
                return String::from_utf8(
                    self.buffer.drain(..position + delimiter.len()).collect(),
                )
                .unwrap();
            }
            assert!(
                self.fill_buffer(),
                "closed before {delimiter:?}: {:?}",
                String::from_utf8_lossy(&self.buffer)
            );
        }
    }

    /// Waits for the server to close the connection, and asserts that no unread bytes remain.
    pub(crate) fn assert_closed(&mut self) {
        let has_more = self.fill_buffer();
        assert!(
            !has_more && self.buffer.is_empty(),
            "{:?}",
            String::from_utf8_lossy(&self.buffer)
        );
    }

    /// Waits for `duration`, and returns whether the connection stayed open without receiving
    /// anything. If data does arrive, its first byte is discarded.
    pub(crate) fn is_silent_for(&mut self, duration: Duration) -> bool {
        self.stream.set_timeout(duration);
        let mut byte = [0];
        let read = retry_on_eintr(|| self.stream.read(&mut byte));
        self.stream.set_timeout(TEST_TIMEOUT);

        if matches!(read, Ok(1)) {
            self.buffer.extend_from_slice(&byte);
        }
        read.is_err_and(|error| error.kind() == std::io::ErrorKind::WouldBlock)
    }

    /// Reads more bytes into the buffer. Returns `false` if the connection was closed or reset.
    fn fill_buffer(&mut self) -> bool {
        let mut chunk = [0; 4096];
        match retry_on_eintr(|| self.stream.read(&mut chunk)) {
            Ok(0) => false,
            Ok(count) => {
                self.buffer.extend_from_slice(&chunk[..count]);
                true
            }
            Err(error) if error.kind() == std::io::ErrorKind::ConnectionReset => false,
            Err(error) => panic!(
                "{error}; received {:?}",
                String::from_utf8_lossy(&self.buffer)
            ),
        }
    }
}

/// Retries a read that was interrupted by a signal.
///
/// The child processes of other tests cause `SIGCHLD`, and Linux does not restart a read on a
/// socket that has a timeout.
pub(crate) fn retry_on_eintr(
    mut read: impl FnMut() -> std::io::Result<usize>,
) -> std::io::Result<usize> {
    loop {
        match read() {
            Err(error) if error.kind() == std::io::ErrorKind::Interrupted => {}
            result => return result,
        }
    }
}

/// Formats a well-formed request. Each line of `headers` must end in CRLF. `body` is JSON, or empty
/// for none.
pub(crate) fn format_request(method: &str, path: &str, headers: &str, body: &str) -> String {
    let body_headers = if body.is_empty() {
        String::new()
    } else {
        format!(
            "Content-Type: application/json\r\nContent-Length: {}\r\n",
            body.len()
        )
    };

    format!("{method} {path} HTTP/1.1\r\nHost: localhost\r\n{headers}{body_headers}\r\n{body}")
}

fn find(haystack: &[u8], needle: &[u8]) -> Option<usize> {
    haystack
        .windows(needle.len())
        .position(|window| window == needle)
}
