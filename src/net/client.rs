//! The HTTP/1.1 client that the CLI and a node's outgoing requests use. The caller decides which
//! addresses are allowed, and which certificates are trusted.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use http_body_util::combinators::BoxBody;
use http_body_util::{BodyExt, Full};
use hyper::body::{Bytes, Incoming};
use hyper::client::conn::http1;
use hyper::http::response::Parts;
use hyper::{Request, header};
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

use crate::task;

/// The timeout for each TCP connection attempt, and separately for the TLS handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

pub trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}
impl<S: AsyncRead + AsyncWrite + Unpin + Send> Stream for S {}

pub type RequestBody = BoxBody<Bytes, io::Error>;

/// A request body that is completely in memory.
pub fn full_body(bytes: impl Into<Bytes>) -> RequestBody {
    Full::new(bytes.into())
        .map_err(|never| match never {})
        .boxed()
}

/// Connects to the first address that accepts the connection.
pub async fn connect(addresses: &[SocketAddr]) -> io::Result<TcpStream> {
    let mut last_error = io::Error::from(io::ErrorKind::NotFound);
    for address in addresses {
        match timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await {
            // Disable Nagle's algorithm. With it, the last segment of a request would wait for an
            // ACK.
            Ok(Ok(stream)) => return stream.set_nodelay(true).map(|()| stream),
            Ok(Err(error)) => last_error = error,
            Err(_elapsed) => last_error = io::ErrorKind::TimedOut.into(),
        }
    }
    Err(last_error)
}

/// Performs the TLS handshake on `stream`.
pub async fn tls_handshake(
    stream: impl Stream + 'static,
    config: Arc<ClientConfig>,
    server_name: ServerName<'static>,
) -> io::Result<Box<dyn Stream>> {
    // The handshake is boxed, because its state is large.
    let handshake = Box::pin(TlsConnector::from(config).connect(server_name, stream));
    let stream = timeout(CONNECT_TIMEOUT, handshake)
        .await
        .map_err(|_elapsed| io::ErrorKind::TimedOut)??;
    Ok(Box::new(stream))
}

/// The task that reads and writes a connection. It is aborted once both the connection and its last
/// response have been dropped.
struct ConnectionTask(JoinHandle<()>);

impl Drop for ConnectionTask {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// A connection that carries consecutive requests.
pub struct Connection {
    sender: http1::SendRequest<RequestBody>,
    connection_task: Arc<ConnectionTask>,
}

impl Connection {
    pub async fn open(stream: Box<dyn Stream>) -> hyper::Result<Self> {
        // Some small servers recognise header names only in title case.
        let handshake = http1::Builder::new()
            .title_case_headers(true)
            .handshake(TokioIo::new(stream));
        let (sender, connection) = handshake.await?;

        // The result can be dropped, because a connection error also fails the pending request.
        let connection_task =
            task::spawn("client-connection", async move { drop(connection.await) });
        Ok(Self {
            sender,
            connection_task: Arc::new(ConnectionTask(connection_task)),
        })
    }

    /// Sends a request and waits, without a timeout, for the response headers. The previous
    /// response must have been read to its end. After an error the connection is unusable, and the
    /// server may have received the request.
    pub async fn send(&mut self, request: Request<RequestBody>) -> hyper::Result<Response> {
        self.sender.ready().await?;
        let (head, body) = self.sender.send_request(request).await?.into_parts();
        Ok(Response {
            head,
            body,
            _connection_task: Arc::clone(&self.connection_task),
        })
    }
}

/// The body of a response is truncated or malformed.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub struct BodyError(hyper::Error);

/// A response whose body has not been read yet.
pub struct Response {
    pub head: Parts,
    body: Incoming,
    _connection_task: Arc<ConnectionTask>,
}

impl Response {
    /// Whether the body is delimited by `Content-Length` or chunked encoding. Without either, a
    /// broken connection cannot be distinguished from the end of the body.
    pub fn is_delimited(&self) -> bool {
        let headers = &self.head.headers;
        match headers
            .get_all(header::TRANSFER_ENCODING)
            .iter()
            .next_back()
        {
            Some(transfer_encoding) => transfer_encoding
                .as_bytes()
                .to_ascii_lowercase()
                .ends_with(b"chunked"),
            None => headers.contains_key(header::CONTENT_LENGTH),
        }
    }

    /// The next chunk of the body, or `None` at its end. A broken connection is always an error.
    pub async fn next_chunk_strict(&mut self) -> Result<Option<Bytes>, BodyError> {
        let frame = self.body.frame().await.transpose().map_err(BodyError)?;
        Ok(frame.map(|frame| frame.into_data().unwrap_or_default()))
    }

    /// Like [`Self::next_chunk_strict`], but for an undelimited body, a broken connection counts as
    /// the end of the body. The reason is that many servers close without a TLS `close_notify`,
    /// which looks like a broken connection.
    pub async fn next_chunk(&mut self) -> Result<Option<Bytes>, BodyError> {
        match self.next_chunk_strict().await {
            Err(_) if !self.is_delimited() => Ok(None),
            result => result,
        }
    }
}
