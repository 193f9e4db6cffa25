//! Measures the responses of a Postgres server, which consist of
//! [messages](https://www.postgresql.org/docs/current/protocol-message-formats.html).

use std::{collections::HashSet, io};

use futures::{TryFutureExt as _, future::MapOk};
use tokio_postgres::tls::{ChannelBinding, TlsConnect, TlsStream};

use crate::connection::limit::{Framing, LimitedStream, ResponseSize};

/// The length of a message's header: a byte for its type, and four for its length.
const HEADER_BYTES: usize = 5;
/// An estimate of the driver's memory for one message, apart from its content.
const MESSAGE_BYTES: usize = 256;
/// The type of `ReadyForQuery`, which ends a response.
const READY_FOR_QUERY: u8 = b'Z';
/// The type of `NotificationResponse`, which can arrive between two responses.
const NOTIFICATION: u8 = b'A';
/// The type of `ParameterStatus`. The driver keeps the last one of each name.
const PARAMETER_STATUS: u8 = b'S';
/// Postgres reports about 15 parameters, with short values.
const MAX_PARAMETERS: usize = 128;
const MAX_PARAMETER_BYTES: usize = 16 * 1024;

pub(super) type PostgresStream<S> = LimitedStream<S, PostgresFraming>;

/// Finds the end of each response.
#[derive(Default)]
pub(super) struct PostgresFraming {
    size: ResponseSize,
    /// The part of the next header that has arrived.
    header: Vec<u8>,
    /// How many bytes of the current message are still to come.
    pending_bytes: usize,
    /// The part of the current message that has arrived, if that is a `ParameterStatus`.
    parameter: Option<Vec<u8>>,
    parameter_names: HashSet<Vec<u8>>,
}

impl Framing for PostgresFraming {
    fn observe(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        loop {
            let skipped = self.pending_bytes.min(bytes.len());
            self.pending_bytes -= skipped;
            self.observe_parameter(&bytes[..skipped])?;
            bytes = &bytes[skipped..];

            let missing = (HEADER_BYTES - self.header.len()).min(bytes.len());
            self.header.extend_from_slice(&bytes[..missing]);
            bytes = &bytes[missing..];

            let &[kind, a, b, c, d] = self.header.as_slice() else {
                return Ok(());
            };
            self.header.clear();
            self.start_message(kind, u32::from_be_bytes([a, b, c, d]) as usize)?;
        }
    }
}

impl PostgresFraming {
    /// Counts a message. Its `length` includes the four bytes of the length itself.
    fn start_message(&mut self, kind: u8, length: usize) -> io::Result<()> {
        let is_last = kind == READY_FOR_QUERY || (kind == NOTIFICATION && self.size.is_zero());
        self.size.add(length.saturating_add(MESSAGE_BYTES))?;
        self.pending_bytes = length.saturating_sub(size_of::<u32>());
        self.parameter = (kind == PARAMETER_STATUS).then(Vec::new);

        if is_last {
            self.size = ResponseSize::default();
        }
        Ok(())
    }

    /// Takes the next bytes of a message's content. Limits the parameters, which outlive their
    /// response.
    fn observe_parameter(&mut self, bytes: &[u8]) -> io::Result<()> {
        let Some(content) = &mut self.parameter else {
            return Ok(());
        };
        content.extend_from_slice(bytes);

        if content.len() > MAX_PARAMETER_BYTES || self.parameter_names.len() > MAX_PARAMETERS {
            let message = "the server reported too many parameters, or one that is too long";
            return Err(io::Error::new(io::ErrorKind::InvalidData, message));
        }

        if self.pending_bytes == 0 {
            let name = content.split(|byte| *byte == 0).next().unwrap_or_default();
            self.parameter_names.insert(name.to_vec());
            self.parameter = None;
        }
        Ok(())
    }
}

/// A TLS connector whose streams limit the decrypted responses.
pub(super) struct LimitedTls<T>(pub(super) T);

impl<S, T: TlsConnect<S>> TlsConnect<S> for LimitedTls<T> {
    type Stream = PostgresStream<T::Stream>;
    type Error = T::Error;
    type Future = MapOk<T::Future, fn(T::Stream) -> Self::Stream>;

    fn connect(self, stream: S) -> Self::Future {
        self.0.connect(stream).map_ok(LimitedStream::new)
    }
}

impl<S: TlsStream + Unpin> TlsStream for PostgresStream<S> {
    fn channel_binding(&self) -> ChannelBinding {
        self.stream.channel_binding()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(kind: u8, content_bytes: u32) -> Vec<u8> {
        let content = vec![READY_FOR_QUERY; content_bytes as usize];
        [&[kind][..], &(content_bytes + 4).to_be_bytes(), &content].concat()
    }

    #[test]
    fn a_response_ends_with_ready_for_query_however_it_is_split() {
        let rows = [message(b'D', 9), message(NOTIFICATION, 9), message(b'n', 0)].concat();
        for split in 1..rows.len() {
            let mut framing = PostgresFraming::default();
            framing.observe(&rows[..split]).unwrap();
            framing.observe(&rows[split..]).unwrap();
            assert!(!framing.size.is_zero());

            framing.observe(&message(READY_FOR_QUERY, 1)).unwrap();
            assert!(framing.size.is_zero());
        }
    }

    #[test]
    fn the_limit_applies_to_each_response() {
        let observe = |bytes: &[u8]| PostgresFraming::default().observe(bytes);
        let row = message(b'D', 1 << 20);

        assert!(observe(&[b'D', 0x7f, 0, 0, 0]).is_err());
        assert!(observe(&row.repeat(9)).is_err());
        assert!(observe(&message(b'D', 2).repeat(40_000)).is_err());

        let response = [row, message(READY_FOR_QUERY, 1)].concat();
        observe(&response.repeat(9)).unwrap();
        observe(&message(NOTIFICATION, 100).repeat(40_000)).unwrap();
    }

    #[test]
    fn parameters_are_limited_across_responses() {
        let report = |framing: &mut PostgresFraming, name: usize| {
            let content = format!("{name:04}\0on\0");
            framing.observe(&[PARAMETER_STATUS, 0, 0, 0, 12])?;
            framing.observe(content.as_bytes())?;
            framing.observe(&message(READY_FOR_QUERY, 1))
        };

        let mut framing = PostgresFraming::default();
        assert!((0..1000).all(|_| report(&mut framing, 0).is_ok()));
        assert!((0..1000).any(|name| report(&mut framing, name).is_err()));

        let long = message(PARAMETER_STATUS, 1 << 20);
        assert!(PostgresFraming::default().observe(&long).is_err());
    }
}
