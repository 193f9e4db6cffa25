//! Serializes HTTP responses.

use std::{borrow::Cow, io::Write, rc::Rc};

use http::StatusCode;
use tokio::sync::OwnedSemaphorePermit;

use super::{delivery::GrantDelivery, request::ResponseFormat};

/// A complete, non-streaming response.
#[derive(Debug)]
pub(super) struct Response {
    pub(super) status: StatusCode,
    /// The header lines in addition to those that all responses have, each terminated by CR LF.
    pub(super) headers: Cow<'static, str>,
    pub(super) body: Vec<u8>,
    /// The grant that this response delivers, if any.
    pub(super) delivery: Option<Rc<GrantDelivery>>,
    /// Counts a large response towards [its limit](super::limits) until it has been written.
    pub(super) large_response_permit: Option<OwnedSemaphorePermit>,
}

impl Response {
    /// Creates a `204 No Content` response.
    pub(super) const fn no_content() -> Self {
        Self {
            status: StatusCode::NO_CONTENT,
            headers: Cow::Borrowed(""),
            body: Vec::new(),
            delivery: None,
            large_response_permit: None,
        }
    }

    /// Creates a `200 OK` response with a JSON body.
    pub(super) fn json(body: Vec<u8>) -> Self {
        Self {
            status: StatusCode::OK,
            headers: Cow::Borrowed("content-type: application/json\r\n"),
            body,
            delivery: None,
            large_response_permit: None,
        }
    }

    /// Appends the serialized response to `out`. `date` is the value of the Date header.
    pub(super) fn write(&self, out: &mut Vec<u8>, format: ResponseFormat, date: &str) {
        write_common_head(out, self.status, date);
        out.extend_from_slice(self.headers.as_bytes());
        if self.status != StatusCode::NO_CONTENT {
            append(out, format_args!("content-length: {}\r\n", self.body.len()));
        }
        if !format.keep_alive {
            out.extend_from_slice(b"connection: close\r\n");
        }
        out.extend_from_slice(b"\r\n");

        if !format.is_head {
            out.extend_from_slice(&self.body);
        }
    }
}

/// Appends the response head of an event stream.
pub(super) fn write_stream_head(out: &mut Vec<u8>, format: ResponseFormat, date: &str) {
    write_common_head(out, StatusCode::OK, date);
    out.extend_from_slice(b"content-type: text/event-stream\r\n");
    if !format.keep_alive {
        out.extend_from_slice(b"connection: close\r\n");
    }
    if !format.is_http10 {
        out.extend_from_slice(b"transfer-encoding: chunked\r\n");
    }
    out.extend_from_slice(b"\r\n");
}

/// Appends a chunk of an event stream. An empty chunk ends the stream. HTTP/1.0 has no chunked
/// coding, so there the data is written without framing.
pub(super) fn write_chunk(out: &mut Vec<u8>, format: ResponseFormat, chunk: &str) {
    if format.is_http10 {
        out.extend_from_slice(chunk.as_bytes());
    } else {
        append(out, format_args!("{:x}\r\n{chunk}\r\n", chunk.len()));
    }
}

/// Appends the status line and the common headers. Responses must not be cached, because they are
/// out of date almost immediately.
fn write_common_head(out: &mut Vec<u8>, status: StatusCode, date: &str) {
    let reason = status.canonical_reason().unwrap_or_default();
    let common = "\r\ncache-control: no-store\r\ndate: ";
    for text in [
        "HTTP/1.1 ",
        status.as_str(),
        " ",
        reason,
        common,
        date,
        "\r\n",
    ] {
        out.extend_from_slice(text.as_bytes());
    }
}

fn append(out: &mut Vec<u8>, text: std::fmt::Arguments<'_>) {
    out.write_fmt(text).expect("writing to a Vec cannot fail");
}

#[cfg(test)]
mod tests {
    use super::*;

    fn serialize(response: &Response, keep_alive: bool) -> String {
        let format = ResponseFormat {
            keep_alive,
            ..ResponseFormat::default()
        };
        let mut out = Vec::new();
        response.write(&mut out, format, "DATE");
        String::from_utf8(out).unwrap()
    }

    #[test]
    fn content_length_is_sent_except_for_204() {
        let keep_alive = true;
        assert_eq!(
            serialize(&Response::json(b"{}".to_vec()), keep_alive),
            "HTTP/1.1 200 OK\r\ncache-control: no-store\r\ndate: DATE\r\ncontent-type: application/json\r\n\
             content-length: 2\r\n\r\n{}"
        );

        let keep_alive = false;
        assert_eq!(
            serialize(&Response::no_content(), keep_alive),
            "HTTP/1.1 204 No Content\r\ncache-control: no-store\r\ndate: DATE\r\nconnection: close\r\n\r\n"
        );
    }

    #[test]
    fn streams_are_chunked_except_for_http_10() {
        for (is_http10, expected) in [
            (false, "11\r\n0123456789abcdef!\r\n0\r\n\r\n"),
            (true, "0123456789abcdef!"),
        ] {
            let format = ResponseFormat {
                is_http10,
                ..ResponseFormat::default()
            };
            let mut out = Vec::new();
            write_chunk(&mut out, format, "0123456789abcdef!");
            write_chunk(&mut out, format, "");

            assert_eq!(out, expected.as_bytes());
        }
    }
}
