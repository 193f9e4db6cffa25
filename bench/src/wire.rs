//! A raw connection that sends one request at a time and waits for its response.

use std::{net::SocketAddr, path::PathBuf};

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpStream, UnixStream},
};

use crate::Error;

/// The address of a server.
#[derive(Clone, Debug)]
pub(crate) enum ServerAddress {
    Tcp(SocketAddr),
    /// The path of a Unix socket.
    Unix(PathBuf),
}

/// A TCP or Unix connection, with a reusable buffer for responses.
#[derive(Debug)]
pub(crate) struct RawConnection {
    stream: SocketStream,
    received: Vec<u8>,
}

#[derive(Debug)]
enum SocketStream {
    Tcp(TcpStream),
    Unix(UnixStream),
}

impl RawConnection {
    pub(crate) async fn open(address: &ServerAddress) -> Result<Self, Error> {
        let stream = match address {
            ServerAddress::Tcp(address) => {
                let stream = TcpStream::connect(address).await?;
                stream.set_nodelay(true)?;
                SocketStream::Tcp(stream)
            }
            ServerAddress::Unix(path) => SocketStream::Unix(UnixStream::connect(path).await?),
        };

        Ok(Self {
            stream,
            received: Vec::with_capacity(4096),
        })
    }

    /// Sends `request`, and reads until `parse` returns a value. `parse` is called with everything
    /// received so far.
    pub(crate) async fn round_trip<T>(
        &mut self,
        request: &[u8],
        parse: impl Fn(&[u8]) -> Result<Option<T>, Error>,
    ) -> Result<T, Error> {
        match &mut self.stream {
            SocketStream::Tcp(stream) => stream.write_all(request).await?,
            SocketStream::Unix(stream) => stream.write_all(request).await?,
        }

        self.received.clear();
        loop {
            let read = match &mut self.stream {
                SocketStream::Tcp(stream) => stream.read_buf(&mut self.received).await?,
                SocketStream::Unix(stream) => stream.read_buf(&mut self.received).await?,
            };
            if read == 0 {
                return Err("the server closed the connection".into());
            }

            if let Some(response) = parse(&self.received)? {
                return Ok(response);
            }
        }
    }
}
