//! A strict parser for HTTP/1.1 requests.
//!
//! HTTP parsers differ in what they tolerate, and attacks such as request smuggling and DNS
//! rebinding exploit that leniency. This parser therefore rejects anything ambiguous before it can
//! have an effect: bare LF, control bytes, folded headers, two `Content-Length` headers,
//! `Content-Length` together with `Transfer-Encoding`, a foreign `Host`, and a browser's `Origin`.
//!
//! [`Request::parse`] is a pure function that is simply called again when more bytes have arrived.
//! It allocates only for a chunked body.
//!
//! Sources: RFC 9110, RFC 9112, the Fetch standard (`Sec-Fetch-*`).

use std::{borrow::Cow, mem::MaybeUninit, net::Ipv4Addr};

use httparse::Status;

pub use error::RequestError;

mod chunked;
mod error;
#[cfg(test)]
mod tests;

/// The maximum size of a request head, from the request line to the empty line.
pub const MAX_HEAD_BYTES: usize = 16 * 1024;
/// The maximum size of a request target (the path and the query).
pub const MAX_TARGET_BYTES: usize = 8 * 1024;
/// The maximum number of header fields.
const MAX_HEADERS: usize = 64;
/// The maximum size of a body, excluding chunk framing. It fits 64 keys of the maximum length, with
/// room for escapes.
pub const MAX_BODY_BYTES: usize = 32 * 1024;

/// A complete and valid request, which borrows from the connection's buffer.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Request<'a> {
    /// The method, exactly as it was sent. It can be any HTTP token.
    pub method: &'a str,
    /// The path from the leading `/` up to the query, not percent-decoded.
    pub path: &'a str,
    /// The part after the `?`, or an empty string if there is none.
    pub query: &'a str,
    /// The header fields that the API reads.
    pub headers: RequestHeaders<'a>,
    /// The body, with any chunk framing removed.
    pub body: Cow<'a, [u8]>,
    /// How the response to this request must be written.
    pub response_format: ResponseFormat,
    /// The number of bytes that the request occupies on the connection.
    pub encoded_len: usize,
}

/// How a response must be written. The default applies when there is no valid request to respond
/// to.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ResponseFormat {
    /// Whether the method is HEAD, in which case the response has no body.
    pub is_head: bool,
    /// Whether the request uses HTTP/1.0, in which case an event stream is not chunked. The client
    /// examples in the documentation rely on getting the events without chunk framing.
    pub is_http10: bool,
    /// Whether the connection stays open after the response.
    pub keep_alive: bool,
}

/// The header fields that the API reads. Most of them may appear only once. For `Accept` and
/// `tracestate` the first occurrence wins, and a repeated `traceparent` is ignored.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct RequestHeaders<'a> {
    /// `Content-Type`, which must be JSON if the request has a body.
    pub content_type: Option<&'a [u8]>,
    /// `Accept`, with which an acquire requests an event stream.
    pub accept: Option<&'a [u8]>,
    /// `Authorization`, which carries the pod's bearer token.
    pub authorization: Option<&'a [u8]>,
    /// `Idempotency-Key`, which makes a request safe to retry.
    pub idempotency_key: Option<&'a [u8]>,
    /// `traceparent` of W3C Trace Context. The value is empty if the header was repeated.
    pub traceparent: Option<&'a [u8]>,
    /// `tracestate` of W3C Trace Context.
    pub tracestate: Option<&'a [u8]>,
    host: Option<&'a [u8]>,
    content_length: Option<&'a [u8]>,
    transfer_encoding: Option<&'a [u8]>,
    wants_close: bool,
    expects_continue: bool,
}

/// How much of a request has arrived.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ParseStatus<'a> {
    /// The whole request has arrived.
    Complete(Request<'a>),
    /// The head has arrived, and the caller is waiting for `100 Continue` before it sends the body.
    ExpectsContinue,
    /// More bytes are needed.
    Partial,
}

impl<'a> Request<'a> {
    /// Parses the request at the start of `bytes`.
    ///
    /// `port` is the listener's port, or `None` to accept any well-formed `Host`. That is safe on a
    /// Unix socket, because browsers cannot reach it.
    ///
    /// # Errors
    /// Returns a [`RequestError`] for the first problem found, even if the request is still
    /// incomplete.
    pub fn parse(bytes: &'a [u8], port: Option<u16>) -> Result<ParseStatus<'a>, RequestError> {
        // Reject leading empty lines here, because httparse would skip any number of them.
        if matches!(bytes, [b'\r' | b'\n', ..]) {
            return Err(RequestError::NotHttp);
        }

        let mut fields = [const { MaybeUninit::uninit() }; MAX_HEADERS];
        let mut head = httparse::Request::new(&mut []);
        let parsed = head
            .parse_with_uninit_headers(&bytes[..bytes.len().min(MAX_HEAD_BYTES)], &mut fields)
            .map_err(|error| RequestError::from_httparse(error, bytes))?;

        // While the target is incomplete, everything after the method counts towards its limit.
        let partial_target_len = head
            .method
            .map_or(0, |method| bytes.len() - method.len() - 1);
        if head.path.map_or(partial_target_len, str::len) > MAX_TARGET_BYTES {
            return Err(RequestError::TargetTooLong);
        }

        let (Status::Complete(head_len), Some(method), Some(target)) =
            (parsed, head.method, head.path)
        else {
            let has_room = bytes.len() < MAX_HEAD_BYTES;
            return has_room
                .then_some(ParseStatus::Partial)
                .ok_or(RequestError::HeadTooLong);
        };

        // The head has one line for each header, plus the request line and the empty line.
        check_line_ends(&bytes[..head_len], head.headers.len() + 2)?;
        let (path, query) = split_target(target)?;
        let mut headers = RequestHeaders::default();
        for field in head.headers.iter() {
            headers.insert(field.name, field.value)?;
        }
        check_host(headers.host, port)?;

        // httparse reports only the minor version.
        let is_http10 = head.version == Some(0);
        let Some((body, body_len)) = headers.parse_body(&bytes[head_len..], is_http10)? else {
            return Ok(
                if headers.expects_continue && !is_http10 && bytes.len() == head_len {
                    ParseStatus::ExpectsContinue
                } else {
                    ParseStatus::Partial
                },
            );
        };

        Ok(ParseStatus::Complete(Self {
            method,
            path,
            query,
            headers,
            body,
            response_format: ResponseFormat {
                is_head: method == "HEAD",
                is_http10,
                keep_alive: !headers.wants_close && !is_http10,
            },
            encoded_len: head_len + body_len,
        }))
    }
}

/// A body and the number of bytes that it occupies on the connection, or `None` if it is
/// incomplete.
type FramedBody<'a> = Option<(Cow<'a, [u8]>, usize)>;

impl<'a> RequestHeaders<'a> {
    /// Validates one header field, and stores it if the API reads it.
    fn insert(&mut self, name: &str, value: &'a [u8]) -> Result<(), RequestError> {
        let name_is = |known: &str| name.eq_ignore_ascii_case(known);
        let set_once = |field: &mut Option<&'a [u8]>, name| match field.replace(value) {
            None => Ok(()),
            Some(_) => Err(RequestError::DuplicateHeader(name)),
        };

        // Match on the length first, which cheaply skips the many headers that the API ignores.
        match name.len() {
            4 if name_is("host") => set_once(&mut self.host, "Host")?,
            6 if name_is("accept") => self.accept = self.accept.or(Some(value)),
            6 if name_is("expect") && value.eq_ignore_ascii_case(b"100-continue") => {
                self.expects_continue = true;
            }
            6 if name_is("expect") => return Err(RequestError::UnsupportedExpectation),
            6 if name_is("origin") => return Err(RequestError::Browser("Origin")),
            10 if name_is("connection") => {
                let is_close = |option: &[u8]| option.trim_ascii().eq_ignore_ascii_case(b"close");
                self.wants_close |= value.split(|byte| *byte == b',').any(is_close);
            }
            10 if name_is("tracestate") => self.tracestate = self.tracestate.or(Some(value)),
            // A repeated `traceparent` is treated as absent (Trace Context, 3.2.1).
            11 if name_is("traceparent") => {
                self.traceparent = Some(self.traceparent.map_or(value, |_| b""));
            }
            12 if name_is("content-type") => set_once(&mut self.content_type, "Content-Type")?,
            13 if name_is("authorization") => set_once(&mut self.authorization, "Authorization")?,
            14 if name_is("content-length") => {
                set_once(&mut self.content_length, "Content-Length")?;
            }
            14 if name_is("sec-fetch-site") => return Err(RequestError::Browser("Sec-Fetch-Site")),
            15 if name_is("idempotency-key") => {
                set_once(&mut self.idempotency_key, "Idempotency-Key")?;
            }
            16 if name_is("content-encoding") && !value.eq_ignore_ascii_case(b"identity") => {
                return Err(RequestError::ContentEncoding);
            }
            17 if name_is("transfer-encoding") => {
                set_once(&mut self.transfer_encoding, "Transfer-Encoding")?;
            }
            _ => {}
        }
        Ok(())
    }

    /// Parses the body at the start of `rest`, using the framing that the headers specify.
    fn parse_body(&self, rest: &'a [u8], is_http10: bool) -> Result<FramedBody<'a>, RequestError> {
        let problem = match (self.content_length, self.transfer_encoding) {
            (None, None) => return Ok(Some((Cow::Borrowed(&[]), 0))),
            (Some(digits), None) if !digits.is_empty() && digits.iter().all(u8::is_ascii_digit) => {
                // A number that overflows usize also exceeds the limit.
                let length = str::from_utf8(digits)
                    .unwrap_or_default()
                    .parse()
                    .ok()
                    .filter(|length| *length <= MAX_BODY_BYTES)
                    .ok_or(RequestError::BodyTooLarge)?;
                return Ok(rest.get(..length).map(|body| (body.into(), length)));
            }
            (Some(_), None) => "Content-Length is not a number",
            (Some(_), Some(_)) => "Content-Length and Transfer-Encoding exclude each other",
            (None, Some(_)) if is_http10 => "HTTP/1.0 has no Transfer-Encoding",
            (None, Some(coding)) if coding.eq_ignore_ascii_case(b"chunked") => {
                return chunked::parse(rest);
            }
            (None, Some(_)) => "only the transfer coding \"chunked\" is known",
        };
        Err(RequestError::Malformed(problem))
    }
}

/// Checks that every line in `bytes` ends with CR LF, given that httparse found `line_count` lines.
/// httparse accepts a bare LF but no stray CR, so it is enough to count the CRs.
#[expect(clippy::naive_bytecount, reason = "a head is short")]
fn check_line_ends(bytes: &[u8], line_count: usize) -> Result<(), RequestError> {
    if bytes.iter().filter(|byte| **byte == b'\r').count() == line_count {
        return Ok(());
    }
    Err(RequestError::Malformed("a line ends with LF alone"))
}

/// Splits a request target into its path and its query.
fn split_target(target: &str) -> Result<(&str, &str), RequestError> {
    let problem = if !target.starts_with('/') {
        "the request target is not a path; write /v1/…, and call the sidecar without a proxy"
    } else if !target.is_ascii() || target.contains('#') {
        "the request target has a # or a byte that is not ASCII; percent-encode it"
    } else {
        return Ok(target.split_once('?').unwrap_or((target, "")));
    };
    Err(RequestError::Malformed(problem))
}

/// Checks that `Host` is `localhost`, `[::1]` or an IPv4 loopback address, with either the
/// listener's port or no port. This defeats DNS rebinding, because the browser would send the
/// attacker's host name. If `port` is `None`, any well-formed host passes.
fn check_host(host: Option<&[u8]>, port: Option<u16>) -> Result<(), RequestError> {
    let is_allowed = |byte: &u8| byte.is_ascii_alphanumeric() || b".:-_[]".contains(byte);
    let host = host
        .filter(|host| !host.is_empty() && host.iter().all(is_allowed))
        .and_then(|host| str::from_utf8(host).ok())
        .ok_or(RequestError::Malformed("Host is missing or malformed"))?;

    let (name, host_port) = match host.rsplit_once(':') {
        Some((name, digits)) if !digits.ends_with(']') => (name, digits.parse().ok()),
        _ => (host, port),
    };
    let is_loopback = name.eq_ignore_ascii_case("localhost")
        || matches!(name, "127.0.0.1" | "[::1]")
        || name.parse().is_ok_and(|name: Ipv4Addr| name.is_loopback());

    if port.is_none() || (is_loopback && host_port == port) {
        return Ok(());
    }
    Err(RequestError::ForeignHost)
}
