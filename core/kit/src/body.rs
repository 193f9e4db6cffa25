//! Reads HTTP bodies from peers that are not trusted.

use std::{error::Error, pin::pin};

use bytes::Bytes;
use http_body_util::BodyExt as _;
use hyper::body::Body;

/// The reason why a body could not be read.
#[derive(Debug, thiserror::Error)]
pub enum ReadBodyError {
    /// The body has more bytes than this limit.
    #[error("the body is larger than {0} bytes")]
    TooLarge(usize),
    /// The connection failed before the body was complete.
    #[error("the body is incomplete: {0}")]
    Incomplete(#[source] Box<dyn Error + Send + Sync>),
}

/// Reads a body of at most `max_bytes` into one buffer.
///
/// Collecting a `Limited` body would keep each chunk separately, so a peer that sends chunks of one
/// byte could use many times `max_bytes` of memory.
///
/// # Errors
/// Fails as soon as the body is known to be too large, or if it ends early.
pub async fn read_body<B>(body: B, max_bytes: usize) -> Result<Bytes, ReadBodyError>
where
    B: Body<Data = Bytes, Error: Into<Box<dyn Error + Send + Sync>>>,
{
    let announced = usize::try_from(body.size_hint().lower()).unwrap_or(usize::MAX);
    if announced > max_bytes {
        return Err(ReadBodyError::TooLarge(max_bytes));
    }

    let mut buffer = Vec::with_capacity(announced);
    let mut body = pin!(body);
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|error| ReadBodyError::Incomplete(error.into()))?;
        let data = frame.into_data().unwrap_or_default();
        if buffer.len() + data.len() > max_bytes {
            return Err(ReadBodyError::TooLarge(max_bytes));
        }
        buffer.extend_from_slice(&data);
    }

    Ok(buffer.into())
}
