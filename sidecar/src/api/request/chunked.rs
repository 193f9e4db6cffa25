//! Decodes request bodies in the chunked transfer coding (RFC 9112, 7.1).

use httparse::{EMPTY_HEADER, Status};

use super::{Framed, MAX_BODY, MAX_HEADERS, Reject, check_line_ends};

/// The maximum size of a body including its framing. It fits the largest body in chunks of 10
/// bytes.
const MAX_FRAMED: usize = MAX_BODY + MAX_BODY / 2;
const MALFORMED: Reject = Reject::Malformed("the chunks are not well-formed");

/// Parses the chunked body at the start of `bytes`.
///
/// Extensions and trailers are ignored, as RFC 9112 specifies, but their syntax is still checked. A
/// line that another parser would end at a different byte could smuggle a request.
pub(super) fn read(bytes: &[u8]) -> Result<Framed<'_>, Reject> {
    match decode(&bytes[..bytes.len().min(MAX_FRAMED)])? {
        None if bytes.len() >= MAX_FRAMED => Err(Reject::BodyTooLarge),
        framed => Ok(framed),
    }
}

fn decode(bytes: &[u8]) -> Result<Framed<'_>, Reject> {
    let mut body = Vec::new();
    let mut at = 0;

    loop {
        let size = httparse::parse_chunk_size(&bytes[at..]).map_err(|_| MALFORMED)?;
        let Status::Complete((length, size)) = size else {
            return Ok(None);
        };

        // httparse is too lenient here: it accepts a size without digits, and any byte in an
        // extension.
        let is_control = |byte: &u8| byte.is_ascii_control() && *byte != b'\t';
        if !bytes[at].is_ascii_hexdigit() || bytes[at..at + length - 2].iter().any(is_control) {
            return Err(MALFORMED);
        }
        at += length;

        let size = usize::try_from(size).unwrap_or(usize::MAX);
        if size == 0 {
            break;
        } else if size > MAX_BODY - body.len() {
            return Err(Reject::BodyTooLarge);
        }

        let Some(chunk) = bytes.get(at..at + size + 2) else {
            return Ok(None);
        };
        body.extend_from_slice(chunk.strip_suffix(b"\r\n").ok_or(MALFORMED)?);
        at += size + 2;
    }

    let mut trailers = [EMPTY_HEADER; MAX_HEADERS];
    let parsed = httparse::parse_headers(&bytes[at..], &mut trailers).map_err(|_| MALFORMED)?;
    let Status::Complete((length, trailers)) = parsed else {
        return Ok(None);
    };
    check_line_ends(&bytes[at..at + length], trailers.len() + 1)?;

    Ok(Some((body.into(), at + length)))
}
