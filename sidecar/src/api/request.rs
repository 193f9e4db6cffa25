//! A request of HTTP/1.1, read from its raw bytes.
//!
//! HTTP parsers differ in what they tolerate, and attacks use these differences (request smuggling, DNS rebinding). So
//! everything ambiguous is refused here, before anything acts on it: bare LF, control bytes, folded headers, two
//! lengths, a length beside a coding, a foreign `Host`, a browser's `Origin`. [`Request::read`] is a pure function
//! without state: it is called again when more bytes have arrived. Only a body in chunks costs an allocation.
//!
//! Sources: RFC 9110, RFC 9112, the Fetch standard (`Sec-Fetch-*`).

use std::{borrow::Cow, mem::MaybeUninit, net::Ipv4Addr};

use httparse::Status;

pub use reject::Reject;

mod chunked;
mod reject;
#[cfg(test)]
mod tests;

/// The most bytes of a head, from the request line to the empty line.
pub const MAX_HEAD: usize = 16 * 1024;
/// The most bytes of a request target.
pub const MAX_TARGET: usize = 8 * 1024;
/// The most header fields.
const MAX_HEADERS: usize = 64;
/// The most bytes of a body, chunk framing not counted. A call for 64 keys of the greatest length fits, with room for escapes.
pub const MAX_BODY: usize = 32 * 1024;

/// A whole and valid request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Request<'a> {
    /// The method, as it was written. Any token.
    pub method: &'a str,
    /// The path, from its `/` to the query, as it was written.
    pub path: &'a str,
    /// The part after the `?`; empty without one.
    pub query: &'a str,
    /// The header fields that the API reads.
    pub headers: Headers<'a>,
    /// The body, without the framing of chunks.
    pub body: Cow<'a, [u8]>,
    /// The form that its answer must have.
    pub form: Form,
    /// The number of its bytes on the connection.
    pub length: usize,
}

/// The form of an answer. The default is that for bytes that are no valid request.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Form {
    /// The method is HEAD: the answer has no body.
    pub is_head: bool,
    /// The version is HTTP/1.0: an event stream has no chunks, which the recipes rely on.
    pub is_http10: bool,
    /// Whether the connection goes on after the answer.
    pub keep_alive: bool,
}

/// The header fields that the API reads. Most may be there only once. Of `accept` and `tracestate` the first counts;
/// two `traceparent` count as none.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Headers<'a> {
    /// `Content-Type`.
    pub content_type: Option<&'a [u8]>,
    /// `Accept`.
    pub accept: Option<&'a [u8]>,
    /// `Authorization`.
    pub authorization: Option<&'a [u8]>,
    /// `Idempotency-Key`.
    pub idempotency_key: Option<&'a [u8]>,
    /// `traceparent`.
    pub traceparent: Option<&'a [u8]>,
    /// `tracestate`.
    pub tracestate: Option<&'a [u8]>,
    host: Option<&'a [u8]>,
    content_length: Option<&'a [u8]>,
    transfer_encoding: Option<&'a [u8]>,
    says_close: bool,
    expects_continue: bool,
}

/// How much of a request has arrived.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Arrived<'a> {
    /// All of it.
    Whole(Request<'a>),
    /// The head of a caller that waits for `100 Continue` before it sends the body.
    Expectation,
    /// Any other beginning.
    Partial,
}

impl<'a> Request<'a> {
    /// Reads the request that `bytes` begin with. `port` is that of the listener; on a Unix socket any well-formed `Host` is
    /// accepted, because no browser reaches it.
    ///
    /// # Errors
    /// [`Reject`] for the first fault, also before the request is complete.
    pub fn read(bytes: &'a [u8], port: Option<u16>) -> Result<Arrived<'a>, Reject> {
        // httparse would skip any number of empty lines.
        if matches!(bytes, [b'\r' | b'\n', ..]) {
            return Err(Reject::NotHttp);
        }
        let mut fields = [const { MaybeUninit::uninit() }; MAX_HEADERS];
        let mut head = httparse::Request::new(&mut []);
        let parsed = head
            .parse_with_uninit_headers(&bytes[..bytes.len().min(MAX_HEAD)], &mut fields)
            .map_err(|error| Reject::of_head(error, bytes))?;
        let unended = head
            .method
            .map_or(0, |method| bytes.len() - method.len() - 1);
        if head.path.map_or(unended, str::len) > MAX_TARGET {
            return Err(Reject::TargetTooLong);
        }
        let (Status::Complete(end), Some(method), Some(target)) = (parsed, head.method, head.path)
        else {
            let has_room = bytes.len() < MAX_HEAD;
            return has_room
                .then_some(Arrived::Partial)
                .ok_or(Reject::HeadTooLong);
        };
        check_line_ends(&bytes[..end], head.headers.len() + 2)?;
        let (path, query) = split_target(target)?;
        let mut headers = Headers::default();
        for field in head.headers.iter() {
            headers.take(field.name, field.value)?;
        }
        check_host(headers.host, port)?;
        let is_http10 = head.version == Some(0);
        let Some((body, length)) = headers.body(&bytes[end..], is_http10)? else {
            return Ok(
                if headers.expects_continue && !is_http10 && bytes.len() == end {
                    Arrived::Expectation
                } else {
                    Arrived::Partial
                },
            );
        };
        Ok(Arrived::Whole(Self {
            method,
            path,
            query,
            headers,
            body,
            form: Form {
                is_head: method == "HEAD",
                is_http10,
                keep_alive: !headers.says_close && !is_http10,
            },
            length: end + length,
        }))
    }
}

/// A body, and the number of bytes that it takes on the connection. `None` while it is incomplete.
type Framed<'a> = Option<(Cow<'a, [u8]>, usize)>;

impl<'a> Headers<'a> {
    fn take(&mut self, name: &str, value: &'a [u8]) -> Result<(), Reject> {
        let is = |known: &str| name.eq_ignore_ascii_case(known);
        let once = |field: &mut Option<&'a [u8]>, name| match field.replace(value) {
            None => Ok(()),
            Some(_) => Err(Reject::Twice(name)),
        };
        // The length is compared first, because most fields are none of these.
        match name.len() {
            4 if is("host") => once(&mut self.host, "Host")?,
            6 if is("accept") => self.accept = self.accept.or(Some(value)),
            6 if is("expect") && value.eq_ignore_ascii_case(b"100-continue") => {
                self.expects_continue = true;
            }
            6 if is("expect") => return Err(Reject::Expectation),
            6 if is("origin") => return Err(Reject::Browser("Origin")),
            10 if is("connection") => {
                let is_close = |option: &[u8]| option.trim_ascii().eq_ignore_ascii_case(b"close");
                self.says_close |= value.split(|byte| *byte == b',').any(is_close);
            }
            10 if is("tracestate") => self.tracestate = self.tracestate.or(Some(value)),
            // Two parents count as none (Trace Context, 3.2.1).
            11 if is("traceparent") => {
                self.traceparent = Some(self.traceparent.map_or(value, |_| b""));
            }
            12 if is("content-type") => once(&mut self.content_type, "Content-Type")?,
            13 if is("authorization") => once(&mut self.authorization, "Authorization")?,
            14 if is("content-length") => once(&mut self.content_length, "Content-Length")?,
            14 if is("sec-fetch-site") => return Err(Reject::Browser("Sec-Fetch-Site")),
            15 if is("idempotency-key") => once(&mut self.idempotency_key, "Idempotency-Key")?,
            16 if is("content-encoding") && !value.eq_ignore_ascii_case(b"identity") => {
                return Err(Reject::ContentEncoding);
            }
            17 if is("transfer-encoding") => {
                once(&mut self.transfer_encoding, "Transfer-Encoding")?;
            }
            _ => {}
        }
        Ok(())
    }

    /// The body that `rest` begins with.
    fn body(&self, rest: &'a [u8], is_http10: bool) -> Result<Framed<'a>, Reject> {
        let problem = match (self.content_length, self.transfer_encoding) {
            (None, None) => return Ok(Some((Cow::Borrowed(&[]), 0))),
            (Some(digits), None) if !digits.is_empty() && digits.iter().all(u8::is_ascii_digit) => {
                // A number beyond usize is beyond the limit, too.
                let length = str::from_utf8(digits).unwrap_or_default().parse().ok();
                let length = length.filter(|length| *length <= MAX_BODY);
                let length = length.ok_or(Reject::BodyTooLarge)?;
                return Ok(rest.get(..length).map(|body| (body.into(), length)));
            }
            (Some(_), None) => "Content-Length is not a number",
            (Some(_), Some(_)) => "Content-Length and Transfer-Encoding exclude each other",
            (None, Some(_)) if is_http10 => "HTTP/1.0 has no Transfer-Encoding",
            (None, Some(coding)) if coding.eq_ignore_ascii_case(b"chunked") => {
                return chunked::read(rest);
            }
            (None, Some(_)) => "only the transfer coding \"chunked\" is known",
        };
        Err(Reject::Malformed(problem))
    }
}

/// Checks that each of the lines that httparse has read ends with CR LF. It also accepts LF alone, but no CR elsewhere.
#[expect(clippy::naive_bytecount, reason = "a head is short")]
fn check_line_ends(bytes: &[u8], lines: usize) -> Result<(), Reject> {
    if bytes.iter().filter(|byte| **byte == b'\r').count() == lines {
        return Ok(());
    }
    Err(Reject::Malformed("a line ends with LF alone"))
}

/// Splits `/path?query`.
fn split_target(target: &str) -> Result<(&str, &str), Reject> {
    Err(Reject::Malformed(if !target.starts_with('/') {
        "the request target is not a path; write /v1/…, and call the sidecar without a proxy"
    } else if !target.is_ascii() || target.contains('#') {
        "the request target has a # or a byte that is not ASCII; percent-encode it"
    } else {
        return Ok(target.split_once('?').unwrap_or((target, "")));
    }))
}

/// Checks that `Host` is `localhost`, `[::1]` or a loopback address of IPv4, with the listener's port or none. A browser that an
/// attacker's DNS name led here sends that name.
fn check_host(host: Option<&[u8]>, port: Option<u16>) -> Result<(), Reject> {
    let is_allowed = |byte: &u8| byte.is_ascii_alphanumeric() || b".:-_[]".contains(byte);
    let host = host.filter(|host| !host.is_empty() && host.iter().all(is_allowed));
    let host = host.and_then(|host| str::from_utf8(host).ok());
    let host = host.ok_or(Reject::Malformed("Host is missing or malformed"))?;
    let (name, named_port) = match host.rsplit_once(':') {
        Some((name, digits)) if !digits.ends_with(']') => (name, digits.parse().ok()),
        _ => (host, port),
    };
    let is_loopback = name.eq_ignore_ascii_case("localhost")
        || matches!(name, "127.0.0.1" | "[::1]")
        || name.parse().is_ok_and(|name: Ipv4Addr| name.is_loopback());
    if port.is_none() || (is_loopback && named_port == port) {
        return Ok(());
    }
    Err(Reject::ForeignHost)
}
