//! A raw connection that sends one request at a time and waits for its response.

use std::{net::SocketAddr, path::PathBuf};

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpStream, UnixStream},
};

use crate::Error;

/// The address of a server.
#[derive(Clone, Debug)]
pub(crate) enum Address {
    Tcp(SocketAddr),
    /// The path of a Unix socket.
    Unix(PathBuf),
}

/// A TCP or Unix connection, with a reusable buffer for responses.
#[derive(Debug)]
pub(crate) struct Wire {
    stream: Stream,
    answer: Vec<u8>,
}

#[derive(Debug)]
enum Stream {
    Tcp(TcpStream),
    Unix(UnixStream),
}

impl Wire {
    pub(crate) async fn open(address: &Address) -> Result<Self, Error> {
        let stream = match address {
            Address::Tcp(address) => {
                let stream = TcpStream::connect(address).await?;
                stream.set_nodelay(true)?;
                Stream::Tcp(stream)
            }
            Address::Unix(path) => Stream::Unix(UnixStream::connect(path).await?),
        };

        Ok(Self {
            stream,
            answer: Vec::with_capacity(4096),
        })
    }

    /// Sends `request`, and reads until `parse` returns a value. `parse` is called with everything
    /// received so far.
    pub(crate) async fn ask<T>(
        &mut self,
        request: &[u8],
        parse: impl Fn(&[u8]) -> Result<Option<T>, Error>,
    ) -> Result<T, Error> {
        match &mut self.stream {
            Stream::Tcp(stream) => stream.write_all(request).await?,
            Stream::Unix(stream) => stream.write_all(request).await?,
        }

        self.answer.clear();
        loop {
            let read = match &mut self.stream {
                Stream::Tcp(stream) => stream.read_buf(&mut self.answer).await?,
                Stream::Unix(stream) => stream.read_buf(&mut self.answer).await?,
            };
            if read == 0 {
                return Err("the server closed the connection".into());
            }

            if let Some(answer) = parse(&self.answer)? {
                return Ok(answer);
            }
        }
    }
}
