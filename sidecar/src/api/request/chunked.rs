//! Decodes request bodies in the chunked transfer coding (RFC 9112, 7.1).

use httparse::{EMPTY_HEADER, Status};

use super::{FramedBody, MAX_BODY_BYTES, MAX_HEADERS, RequestError, check_line_ends};

/// The maximum size of a body including its framing. It fits the largest body in chunks of 10
/// bytes.
const MAX_FRAMED_BYTES: usize = MAX_BODY_BYTES + MAX_BODY_BYTES / 2;
const CRLF_LEN: usize = b"\r\n".len();
const MALFORMED_CHUNKS: RequestError = RequestError::Malformed("the chunks are not well-formed");

/// Parses the chunked body at the start of `bytes`.
///
/// Extensions and trailers are ignored, as RFC 9112 specifies, but their syntax is still checked. A
/// line that another parser would end at a different byte could smuggle a request.
pub(super) fn parse(bytes: &[u8]) -> Result<FramedBody<'_>, RequestError> {
    match decode(&bytes[..bytes.len().min(MAX_FRAMED_BYTES)])? {
        None if bytes.len() >= MAX_FRAMED_BYTES => Err(RequestError::BodyTooLarge),
        framed => Ok(framed),
    }
}

/// Concatenates the chunks in `bytes`. Returns `None` if the body is incomplete.
fn decode(bytes: &[u8]) -> Result<FramedBody<'_>, RequestError> {
    let mut body = Vec::new();
    let mut offset = 0;

    loop {
        let size = httparse::parse_chunk_size(&bytes[offset..]).map_err(|_| MALFORMED_CHUNKS)?;
        let Status::Complete((consumed, size)) = size else {
            return Ok(None);
        };

        // httparse is too lenient here: it accepts a size without digits, and any byte in an
        // extension.
        let is_control = |byte: &u8| byte.is_ascii_control() && *byte != b'\t';
        if !bytes[offset].is_ascii_hexdigit()
            || bytes[offset..offset + consumed - CRLF_LEN]
                .iter()
                .any(is_control)
        {
            return Err(MALFORMED_CHUNKS);
        }
        offset += consumed;

        let size = usize::try_from(size).unwrap_or(usize::MAX);
        if size == 0 {
            break;
        } else if size > MAX_BODY_BYTES - body.len() {
            return Err(RequestError::BodyTooLarge);
        }

        let Some(chunk) = bytes.get(offset..offset + size + CRLF_LEN) else {
            return Ok(None);
        };
        body.extend_from_slice(chunk.strip_suffix(b"\r\n").ok_or(MALFORMED_CHUNKS)?);
        offset += size + CRLF_LEN;
    }

    let mut trailers = [EMPTY_HEADER; MAX_HEADERS];
    let parsed =
        httparse::parse_headers(&bytes[offset..], &mut trailers).map_err(|_| MALFORMED_CHUNKS)?;
    let Status::Complete((consumed, trailers)) = parsed else {
        return Ok(None);
    };
    // There is one line for each trailer, plus the empty line.
    check_line_ends(&bytes[offset..offset + consumed], trailers.len() + 1)?;

    Ok(Some((body.into(), offset + consumed)))
}
