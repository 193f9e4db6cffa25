//! Errors at the HTTP level, which are detected before a request is routed.

/// Why a request was rejected. The connection is always closed afterwards, because the start of the
/// next request cannot be determined safely.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum RequestError {
    /// The bytes are not HTTP/1.x, but for example a TLS hello, HTTP/0.9 or the HTTP/2 preface. No
    /// response is sent, because the client would not understand it.
    #[error("this is not HTTP/1.1")]
    NotHttp,
    /// The head or the body's framing is malformed or ambiguous.
    #[error("{0}")]
    Malformed(&'static str),
    /// A header that may appear only once is repeated.
    #[error("{0} is given twice")]
    DuplicateHeader(&'static str),
    /// `Host` names another server.
    #[error("Host names another server than this one; call localhost, 127.0.0.1 or [::1]")]
    ForeignHost,
    /// The request comes from a web page.
    #[error("the request has the header {0}, which browsers send: web pages have no access")]
    Browser(&'static str),
    /// The request target is too long.
    #[error("the request target is longer than 8 KiB")]
    TargetTooLong,
    /// The head is too long.
    #[error("the request's head is longer than 16 KiB")]
    HeadTooLong,
    /// There are too many header fields.
    #[error("the request has more than 64 headers")]
    TooManyHeaders,
    /// The body is too long, or its chunks have too much framing.
    #[error("the body is longer than 32 KiB")]
    BodyTooLarge,
    /// The body is compressed.
    #[error("the body has a Content-Encoding; send it as it is")]
    ContentEncoding,
    /// The `Expect` header has a value other than `100-continue`.
    #[error("Expect is refused: only 100-continue is known")]
    UnsupportedExpectation,
    /// The HTTP version is not supported.
    #[error("only HTTP/1.1 and HTTP/1.0 are supported")]
    UnsupportedVersion,
    /// The request did not arrive in time.
    #[error("the request did not arrive within 5 s")]
    Timeout,
}

impl RequestError {
    /// Classifies an error that httparse reported for the request head at the start of `bytes`.
    pub(super) fn from_httparse(error: httparse::Error, bytes: &[u8]) -> Self {
        use httparse::Error;

        let mut lines = bytes.split(|byte| matches!(byte, b'\r' | b'\n'));
        let line = lines.next().unwrap_or_default();
        let version = line.rsplit(|byte| *byte == b' ').next().unwrap_or_default();

        match error {
            Error::TooManyHeaders => Self::TooManyHeaders,
            Error::HeaderName => Self::Malformed("a header's name is not a token"),
            Error::HeaderValue => Self::Malformed("a header's value has a control byte"),
            Error::NewLine => Self::Malformed("a line does not end with CR LF"),
            _ if matches!(version, b"HTTP/1.1" | b"HTTP/1.0") => {
                Self::Malformed("the request line is not a method, a target and a version")
            }
            _ if version.starts_with(b"HTTP/") && !line.starts_with(b"PRI ") => {
                Self::UnsupportedVersion
            }
            _ => Self::NotHttp,
        }
    }
}
