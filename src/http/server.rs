//! Binds the listeners, serves their connections within limits, and stops gracefully. The server
//! speaks HTTP/1.1 and HTTP/2. TLS is required, except on loopback addresses and on the control
//! socket (a local Unix socket for operators).

mod web_port;

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::{DirBuilderExt, FileTypeExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::http::{HeaderValue, Request, StatusCode, Version, header};
use bytes::BytesMut;
use futures_util::TryFutureExt;
use hyper::body::{Body as _, Incoming};
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use ringfort_runtime::connections::ConnectionLimits;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpSocket, TcpStream, UnixListener};
use tokio::sync::watch;

use self::web_port::{WebPort, WebPortListeners};
use crate::connection::CloseReason;
use crate::connections::{ConnectionSlot, ConnectionTable};
use crate::conversation::{ConnectionContext, wait_for_stop};
use crate::cork::{Cork, CorkedStream, CorkingExecutor};
use crate::draining_body::DrainingBody;
use crate::lingering_close::LingeringStream;
use crate::peer::Peer;
use crate::served::ServedRoutes;
use crate::tls::{HandshakeError, Tls};
use crate::{handover, quick};
use ringfort_base::limits::{
    CONTROL_SOCKET_CONNECTIONS_MAX, H2_CHUNK_BYTES, HEAD_BYTES_MAX, HEAD_READ_TIMEOUT,
    KEEP_ALIVE_TIMEOUT, LINGER_TIMEOUT, RESPONSE_STALL_TIMEOUT,
};
use ringfort_base::listen::Listen;
use ringfort_base::socket_path::SocketPath;
use ringfort_base::{open_files, pulse, time};
use ringfort_node::Node;
use ringfort_runtime::worker;

/// How long a shutdown waits for requests in flight.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(10);
/// The limit on unsent bytes that the kernel buffers for one connection (`TCP_NOTSENT_LOWAT`). The
/// kernel may exceed it by one packet of up to 64 KiB. Without this limit, 1,000 clients that have
/// stopped reading would tie up about 4 GiB instead of 128 MiB. A small send buffer would also save
/// that memory, but would slow fast readers.
const UNSENT_BYTES_MAX: u32 = 64 * 1024;
/// The length of the kernel's queue of unaccepted connections. It is large enough to absorb a
/// burst.
const LISTEN_BACKLOG: u32 = 4096;

/// The maximum number of open HTTP/2 streams per connection.
const H2_STREAMS_MAX: u32 = 128;
/// A connection is closed if its client resets more than this many HTTP/2 streams before the server
/// accepts them. A normal client resets only a few.
const H2_CLIENT_RESETS_MAX: usize = 16;
/// A connection is closed after the server has reset this many HTTP/2 streams because of client
/// errors. Frames that arrive after an upload was refused count as errors, so a healthy connection
/// can reach hundreds of resets over days. A high limit is safe, because causing a reset costs an
/// attacker as much as sending a request.
const H2_SERVER_RESETS_MAX: usize = 1024;
/// The HTTP/2 flow-control window of one stream: the bytes that a client may send before the server
/// reads them.
const H2_STREAM_WINDOW_BYTES: u32 = 128 * 1024;
/// The HTTP/2 flow-control window of a whole connection.
const H2_CONNECTION_WINDOW_BYTES: u32 = 512 * 1024;

/// The pause after a failed `accept`, for example with too many open files. Retrying at once would
/// only spin.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);

/// Listeners that are bound, but do not accept connections yet.
pub struct Listeners {
    tcp_listeners: Vec<(TcpListener, Option<Tls>)>,
    control_socket: Option<(UnixListener, PathBuf)>,
    /// Why the control socket is missing, if one was requested.
    control_socket_error: Option<String>,
    /// Listeners from the previous process that match no configured address. They may belong to the
    /// web port, which serves the pages of the deployed app.
    inherited_listeners: Vec<std::net::TcpListener>,
    web_port_listeners: WebPortListeners,
}

/// Duplicates of the listening sockets. They are handed over to the process that replaces this one,
/// for example in an upgrade.
pub struct DuplicatedListeners {
    configured_sockets: Vec<OwnedFd>,
    web_port_listeners: WebPortListeners,
}

impl DuplicatedListeners {
    pub fn hand_over(&mut self) {
        self.configured_sockets.extend(
            self.web_port_listeners
                .lock()
                .iter()
                .filter_map(|listener| listener.as_fd().try_clone_to_owned().ok()),
        );
        handover::store_listeners(&self.configured_sockets);
    }
}

#[derive(Debug, thiserror::Error)]
#[error("cannot listen on {address}: {source}")]
pub struct BindError {
    pub address: String,
    pub source: io::Error,
}

/// Binds all addresses and the control socket. Fails if an address cannot be bound, or if an
/// address needs HTTPS and `tls` is `None`. If the control socket cannot be bound, logs a warning
/// and continues without it.
pub async fn bind(
    addresses: &[Listen],
    tls: Option<&Tls>,
    control_socket_path: Option<&Path>,
) -> Result<Listeners, BindError> {
    let mut tcp_listeners = Vec::with_capacity(addresses.len());
    let mut inherited_listeners = handover::take_listeners();
    for listen in addresses {
        let to_bind_error = |source| BindError {
            address: listen.to_string(),
            source,
        };
        let tls = match (listen.tls, tls) {
            (true, Some(tls)) => Some(tls.clone()),
            (true, None) => return Err(to_bind_error(io::Error::other("there is no certificate"))),
            (false, _) => None,
        };
        tcp_listeners.push((
            inherit_or_bind(listen.address, &mut inherited_listeners).map_err(to_bind_error)?,
            tls,
        ));
    }

    let mut control_socket_error = None;
    let control_socket = control_socket_path.and_then(|path| match bind_control_socket(path) {
        Ok(listener) => Some((listener, path.to_owned())),
        Err(error) => {
            tracing::warn!(%error, path = %path.display(), "there is no local control socket");
            control_socket_error = Some(format!("{}: {error}", path.display()));
            None
        }
    });

    std::future::ready(Ok(Listeners {
        tcp_listeners,
        control_socket,
        control_socket_error,
        inherited_listeners,
        web_port_listeners: WebPortListeners::default(),
    }))
    .await
}

fn inherit_or_bind(
    address: SocketAddr,
    inherited_listeners: &mut Vec<std::net::TcpListener>,
) -> io::Result<TcpListener> {
    // Take the first match. Several listeners may be configured with port 0, and only their order
    // distinguishes them.
    let match_index = inherited_listeners.iter().position(|listener| {
        listener
            .local_addr()
            .is_ok_and(|bound_address| matches_address(address, bound_address))
    });
    let listener = match match_index.map(|index| inherited_listeners.remove(index)) {
        Some(listener) => listener
            .set_nonblocking(true)
            .and_then(|()| TcpListener::from_std(listener))?,
        None => bind_tcp(address)?,
    };

    // Disable Nagle's algorithm, so that small responses are sent at once. Accepted sockets inherit
    // the option.
    let _nodelay_result = rustix::net::sockopt::set_tcp_nodelay(&listener, true);
    Ok(listener)
}

/// Whether an inherited listener matches a configured address. A configured port of 0 matches any
/// port, so the port that the system chose is reused.
fn matches_address(configured_address: SocketAddr, bound_address: SocketAddr) -> bool {
    configured_address.ip() == bound_address.ip()
        && (configured_address.port() == 0 || configured_address.port() == bound_address.port())
}

fn bind_tcp(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = if address.is_ipv4() {
        TcpSocket::new_v4()
    } else {
        TcpSocket::new_v6()
    }?;
    socket.set_reuseaddr(true)?;
    // Accepted sockets inherit this limit on unsent bytes.
    socket2::SockRef::from(&socket).set_tcp_notsent_lowat(UNSENT_BYTES_MAX)?;
    socket.bind(address)?;
    socket.listen(LISTEN_BACKLOG)
}

fn bind_control_socket(path: &Path) -> io::Result<UnixListener> {
    if let Some(dir) = path
        .parent()
        .filter(|dir| !dir.as_os_str().is_empty() && !dir.exists())
    {
        // Create the directory if no service manager has. Mode 0755 is safe, because the socket
        // itself has mode 0600.
        std::fs::DirBuilder::new().mode(0o755).create(dir)?;
    }

    let address = SocketPath::new(path)?;
    match std::fs::symlink_metadata(path) {
        // A socket that nobody listens on was left by a dead process, and is removed. Any other
        // file is left in place.
        Ok(metadata) if metadata.file_type().is_socket() => {
            match std::os::unix::net::UnixStream::connect(&address) {
                Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => {
                    std::fs::remove_file(path)?
                }
                Ok(_) | Err(_) => {
                    return Err(io::Error::new(
                        io::ErrorKind::AddrInUse,
                        "another process listens there",
                    ));
                }
            }
        }
        Ok(_) => {
            return Err(io::Error::new(
                io::ErrorKind::AlreadyExists,
                "a file that is no socket is there",
            ));
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => return Err(error),
    }

    let listener = UnixListener::bind(&address)?;
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o600))?;
    Ok(listener)
}

impl Listeners {
    /// Why the control socket is missing, if one was requested.
    pub fn control_socket_error(&self) -> Option<&str> {
        self.control_socket_error.as_deref()
    }

    pub fn duplicate_sockets(&self) -> DuplicatedListeners {
        let configured_sockets = self
            .tcp_listeners
            .iter()
            .filter_map(|(listener, _)| listener.as_fd().try_clone_to_owned().ok())
            .collect();
        DuplicatedListeners {
            configured_sockets,
            web_port_listeners: Arc::clone(&self.web_port_listeners),
        }
    }

    /// The bound TCP addresses. Port 0 is replaced by the port that the system chose.
    pub fn addresses(&self) -> Vec<Listen> {
        let bound_addresses = self
            .tcp_listeners
            .iter()
            .filter_map(|(listener, tls)| Some((listener.local_addr().ok()?, tls.is_some())));
        bound_addresses
            .map(|(address, tls)| Listen { address, tls })
            .collect()
    }

    /// Serves until `stop` is true, then gives requests in flight `SHUTDOWN_GRACE` to finish.
    /// Connections that are refused before their first request are recorded in `node`, if one is
    /// given.
    pub async fn serve(
        self,
        routes: impl Into<ServedRoutes>,
        node: Option<Node>,
        stop: watch::Receiver<bool>,
    ) {
        let connections = node.as_ref().map_or_else(
            || ConnectionTable::new(ConnectionLimits::for_machine(None)),
            ConnectionTable::for_node,
        );
        let server = Server {
            routes: Arc::new(routes.into()),
            node,
            connections,
            stop: stop.clone(),
        };

        // The control socket has its own connection table, so that a local operator can connect
        // even when all other connection slots are taken.
        let control_server = Server {
            connections: ConnectionTable::new(ConnectionLimits::with_total(
                CONTROL_SOCKET_CONNECTIONS_MAX,
            )),
            ..server.clone()
        };

        // Open the web port first, so that it is already serving when a readiness probe on another
        // listener succeeds.
        let web_port = WebPort::open(
            &server,
            &self.tcp_listeners,
            self.web_port_listeners,
            self.inherited_listeners,
        );
        let mut accept_tasks =
            Vec::from_iter(web_port.map(|port| worker::spawn_vital("web port", port.run())));

        for (listener, tls) in self.tcp_listeners {
            let server = server.clone();
            let listener = Arc::new(listener);
            let accept = move || {
                server
                    .clone()
                    .accept_tcp(Arc::clone(&listener), tls.clone())
            };
            accept_tasks.push(worker::spawn_supervised("accept", accept));
        }
        if let Some((listener, path)) = self.control_socket {
            let control_server = control_server.clone();
            let listener = Arc::new(listener);
            let accept = move || {
                control_server
                    .clone()
                    .accept_on_control_socket(Arc::clone(&listener), path.clone())
            };
            accept_tasks.push(worker::spawn_supervised("accept-control", accept));
        }

        for task in accept_tasks {
            let _join_result = task.await;
        }
        let all_closed = async {
            server.connections.wait_until_empty().await;
            control_server.connections.wait_until_empty().await;
        };
        if tokio::time::timeout(SHUTDOWN_GRACE, all_closed)
            .await
            .is_err()
        {
            tracing::warn!("some requests did not finish in time and were cut off");
        }
    }
}

#[derive(Clone)]
struct Server {
    routes: Arc<ServedRoutes>,
    /// This is `None` for the rescue console, which is served when the node cannot start.
    node: Option<Node>,
    connections: ConnectionTable,
    stop: watch::Receiver<bool>,
}

impl Server {
    async fn accept_tcp(mut self, listener: Arc<TcpListener>, tls: Option<Tls>) {
        loop {
            let accept_result = tokio::select! {
                accept_result = listener.accept() => accept_result,
                () = wait_for_stop(&mut self.stop) => return,
            };

            match accept_result {
                // This process has just resumed from a suspension. A client that connected in the
                // meantime has probably moved to another node, so drop the connection.
                Ok(_) if pulse::has_just_resumed() => {}
                Ok((stream, address)) => {
                    let accepted_at = time::mono();
                    let slot = tokio::select! {
                        slot = self.connections.admit(address.ip()) => slot,
                        () = wait_for_stop(&mut self.stop) => return,
                    };
                    let Some(slot) = slot else {
                        self.record_refusal(
                            "connections_of_one_address",
                            "all connections that one address may have are busy; see `connections_per_address`",
                            address.ip(),
                        );
                        continue;
                    };
                    if accepted_at.elapsed() >= RESPONSE_STALL_TIMEOUT {
                        self.record_refusal(
                            "connections_full",
                            "all connections that may be are busy, and new ones wait",
                            address.ip(),
                        );
                    }

                    let server = self.clone();
                    match tls.clone() {
                        Some(tls) => worker::spawn_for_request(
                            "connection",
                            server.serve_tls_connection(stream, tls, address, slot),
                        ),
                        None => worker::spawn_for_request(
                            "connection",
                            server.serve_connection(stream, Peer::PlainTcp(address), slot),
                        ),
                    };
                }
                Err(error) => pause_after_accept_error(&error).await,
            }
        }
    }

    async fn accept_on_control_socket(mut self, listener: Arc<UnixListener>, path: PathBuf) {
        loop {
            let accept_result = tokio::select! {
                accept_result = listener.accept() => accept_result,
                () = wait_for_stop(&mut self.stop) => {
                    let _remove_result = std::fs::remove_file(&path);
                    return;
                }
            };

            match accept_result {
                Ok((stream, _)) => {
                    // The socket file's mode already excludes other users. The uid check is a
                    // second line of defence.
                    let process_uid = rustix::process::geteuid().as_raw();
                    if stream
                        .peer_cred()
                        .is_ok_and(|peer| peer.uid() == process_uid || peer.uid() == 0)
                        && let Some(slot) = self.connections.admit(Ipv4Addr::LOCALHOST.into()).await
                    {
                        worker::spawn(
                            "connection",
                            self.clone()
                                .serve_connection(stream, Peer::ControlSocket, slot),
                        );
                    }
                }
                Err(error) => pause_after_accept_error(&error).await,
            }
        }
    }

    fn record_refusal(&self, code: &'static str, text: &str, peer_ip: IpAddr) {
        if let Some(node) = &self.node {
            node.refusals
                .record_connection_refusal(code, text, Some(peer_ip));
        }
    }

    /// The handshake runs in the connection's own task, so a slow handshake holds a connection slot
    /// but delays no other client.
    async fn serve_tls_connection(
        self,
        stream: TcpStream,
        tls: Tls,
        address: SocketAddr,
        slot: ConnectionSlot,
    ) {
        let stream = tokio::select! {
            stream = Box::pin(tls.handshake(stream, Arc::clone(&slot.connection), self.stop.clone())) => stream.map(Box::new),
            _reason = slot.connection.wait_for_close_reason() => return,
        };
        match stream {
            Ok(stream) => Box::pin(self.serve_connection(stream, Peer::Tls(address), slot)).await,
            Err(HandshakeError::Aborted) => {}
            Err(error) => self.record_refusal("tls_handshake", &error.to_string(), address.ip()),
        }
    }

    async fn serve_connection<S>(self, stream: S, peer: Peer, slot: ConnectionSlot)
    where
        S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let Self {
            routes,
            connections: connection_table,
            stop,
            ..
        } = self;
        let connection = Arc::clone(&slot.connection);
        let connection_context = ConnectionContext {
            routes,
            connection_table,
            connection,
            peer,
            pause_count_at_accept: pulse::pause_count(),
        };

        let mut stream = stream;
        // The fast path (`quick`) serves simple requests without hyper. The futures for the later
        // stages are boxed, so that they take no memory while the connection idles in the fast
        // path.
        match quick::serve(&mut stream, &connection_context, stop.clone()).await {
            quick::FastPathEnd::NeedsHyper(buffered_bytes) => {
                Box::pin(Self::serve_with_hyper(
                    Box::new(stream),
                    buffered_bytes,
                    connection_context,
                    &slot,
                    stop,
                ))
                .await
            }
            quick::FastPathEnd::Close => {
                let _shutdown_result = Box::new(LingeringStream::new(
                    Box::new(stream) as Box<dyn AnyStream>,
                    Arc::clone(&slot.connection),
                    stop,
                ))
                .shutdown()
                .await;
            }
            quick::FastPathEnd::Abort => {}
        }
    }

    async fn serve_with_hyper(
        stream: Box<dyn AnyStream>,
        buffered_bytes: BytesMut,
        connection_context: ConnectionContext,
        slot: &ConnectionSlot,
        mut stop: watch::Receiver<bool>,
    ) {
        // hyper reads this map from a response's extensions, to choose the letter case of the
        // header names.
        let header_case_map = crate::header_case::header_case_extension().await;
        // A cork can hold back the connection's writes, so that they are sent together.
        let cork = Cork::default();
        let stream = CorkedStream {
            stream,
            cork: cork.clone(),
        };

        let service = service_fn(move |request: Request<Incoming>| {
            let is_http_1 = request.version() <= Version::HTTP_11;
            let is_http_2_upload = !is_http_1 && !request.body().is_end_stream();
            let upload_cork = is_http_2_upload.then(|| cork.clone());
            let request = request.map(|body| {
                if is_http_2_upload {
                    Body::new(DrainingBody::new(body))
                } else {
                    Body::new(body)
                }
            });

            connection_context
                .respond(request)
                .map_ok(move |mut response| {
                    // Send `Connection: close` with a 413. hyper closes the connection because the
                    // request body is unread, but may decide that after it has sent the response
                    // head. Without the header, the client would reuse the connection and lose its
                    // next request.
                    if is_http_1 && response.status() == StatusCode::PAYLOAD_TOO_LARGE {
                        response
                            .headers_mut()
                            .insert(header::CONNECTION, HeaderValue::from_static("close"));
                    }
                    // If an HTTP/2 upload fails, send the head and the body of the error together.
                    // If curl received the head alone, it would end its upload early and never get
                    // the error's body (see `cork`).
                    if let Some(cork) = upload_cork
                        && !response.status().is_success()
                    {
                        cork.hold_until_yield();
                    }
                    response.extensions_mut().extend(header_case_map.clone());
                    response
                })
        });

        let builder = connection_builder();
        let stream = TokioIo::new(
            LingeringStream::new(stream, Arc::clone(&slot.connection), stop.clone())
                .with_buffered(buffered_bytes),
        );
        let mut connection = pin!(builder.serve_connection(stream, service));
        let connection_result = tokio::select! {
            connection_result = connection.as_mut() => connection_result,
            () = wait_for_stop(&mut stop) => {
                connection.as_mut().graceful_shutdown();
                connection.await
            }
            reason = slot.connection.wait_for_close_reason() => {
                if reason == CloseReason::Idle {
                    connection.as_mut().graceful_shutdown();
                    let _timeout_result = tokio::time::timeout(LINGER_TIMEOUT, connection).await;
                }
                Ok(())
            }
        };

        if let Err(error) = connection_result {
            tracing::debug!(%error, "a connection ended in an error");
        }
    }
}

/// Erases the stream's type. Otherwise hyper's generic code would be compiled once per stream type.
trait AnyStream: AsyncRead + AsyncWrite + Unpin + Send {}

impl<S: AsyncRead + AsyncWrite + Unpin + Send> AnyStream for S {}

fn connection_builder() -> auto::Builder<CorkingExecutor> {
    let mut builder = auto::Builder::new(CorkingExecutor);
    builder
        .http1()
        .timer(TokioTimer::new())
        // hyper counts idle time between requests as time spent reading a head, so include the
        // keep-alive timeout. This is only a backstop for the stricter timeouts in the modules
        // `lingering_close` and `connection`.
        .header_read_timeout(KEEP_ALIVE_TIMEOUT + HEAD_READ_TIMEOUT)
        // Do not enable `pipeline_flush`. With that option, hyper 1.12 never sends the 400 or 431
        // for an unreadable head.
        .max_buf_size(HEAD_BYTES_MAX);
    builder
        .http2()
        .timer(TokioTimer::new())
        .max_header_list_size(u32::try_from(HEAD_BYTES_MAX).unwrap_or(u32::MAX))
        .max_concurrent_streams(H2_STREAMS_MAX)
        .max_pending_accept_reset_streams(H2_CLIENT_RESETS_MAX)
        .max_local_error_reset_streams(H2_SERVER_RESETS_MAX)
        .initial_stream_window_size(H2_STREAM_WINDOW_BYTES)
        .initial_connection_window_size(H2_CONNECTION_WINDOW_BYTES)
        .max_send_buf_size(H2_CHUNK_BYTES)
        .keep_alive_interval(Some(HEAD_READ_TIMEOUT));
    builder
}

async fn pause_after_accept_error(error: &io::Error) {
    open_files::record_if_limit_hit(error);
    tracing::warn!(%error, "a connection could not be accepted");
    tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixListener;
    use std::sync::Arc;
    use std::time::Duration;

    use axum::Router;
    use axum::body::Body;
    use axum::http::StatusCode;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::sync::watch;
    use tokio::time::{Instant, sleep};

    use super::{ConnectionTable, LINGER_TIMEOUT, Peer, Server, bind_control_socket};

    #[tokio::test]
    async fn control_socket_replaces_only_a_stale_socket() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("run/ctl.sock");
        assert!(bind_control_socket(&path).is_ok(), "its directory is made");
        std::fs::remove_file(&path).unwrap();
        std::fs::write(&path, "somebody's work").unwrap();
        assert!(bind_control_socket(&path).is_err());
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "somebody's work");
        std::fs::remove_file(&path).unwrap();
        let other_listener = UnixListener::bind(&path).unwrap();
        assert!(bind_control_socket(&path).is_err());
        drop(other_listener);
        assert!(bind_control_socket(&path).is_ok());
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn head_and_body_of_an_http2_upload_error_arrive_together() {
        // The handler blocks between the head and the body, so that the connection's task can run
        // in that gap.
        let refusing_handler = async || {
            let reason = futures_util::stream::once(async {
                #[expect(
                    clippy::disallowed_methods,
                    reason = "stands for a preempted thread, which does not yield"
                )]
                tokio::task::block_in_place(|| std::thread::sleep(Duration::from_millis(100)));
                Ok::<_, std::io::Error>("the reason")
            });
            (StatusCode::NOT_FOUND, Body::from_stream(reason))
        };
        let (_stop_sender, stop) = watch::channel(false);
        let routes = Arc::new(Router::new().fallback(refusing_handler).into());
        let server = Server {
            routes,
            node: None,
            connections: ConnectionTable::new(super::ConnectionLimits::with_total(4)),
            stop,
        };
        let slot = server
            .connections
            .admit([127, 0, 0, 1].into())
            .await
            .unwrap();
        let (mut client, stream) = tokio::io::duplex(4096);
        ringfort_runtime::worker::spawn(
            "connection",
            server.serve_connection(stream, Peer::ControlSocket, slot),
        );

        // The preface, empty SETTINGS, and HEADERS for `POST http://a/` without END_STREAM.
        let request =
            b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0\0\0\x06\x01\x04\0\0\0\x01\x83\x86\x84\x41\x01a";
        client.write_all(request).await.unwrap();

        let contains =
            |bytes: &[u8], part: &[u8]| bytes.windows(part.len()).any(|window| window == part);
        let mut received = Vec::with_capacity(4096);
        // Read until the response's HEADERS frame arrives: END_HEADERS, stream 1, and the HPACK
        // index of status 404.
        while !contains(&received, b"\x01\x04\0\0\0\x01\x8d") {
            assert_ne!(client.read_buf(&mut received).await.unwrap(), 0);
        }
        assert!(contains(&received, b"the reason"), "{received:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn fast_path_and_hyper_cancel_an_abandoned_request_but_wait_after_a_half_close() {
        let (_stop_sender, stop) = watch::channel(false);
        let routes = Arc::new(Router::new().fallback(std::future::pending::<()>).into());
        let server = Server {
            routes,
            node: None,
            connections: ConnectionTable::new(super::ConnectionLimits::with_total(4)),
            stop,
        };
        let one_second = Duration::from_secs(1);
        for path in ["/v1/kv/b/k", "/through/hyper"] {
            for (close_delay, expected_duration) in
                [(one_second, one_second), (Duration::ZERO, LINGER_TIMEOUT)]
            {
                let (mut client, stream) = tokio::io::duplex(100);
                client
                    .write_all(format!("DELETE {path} HTTP/1.1\r\nhost: a\r\n\r\n").as_bytes())
                    .await
                    .unwrap();
                let slot = server
                    .connections
                    .admit([127, 0, 0, 1].into())
                    .await
                    .unwrap();
                let started_at = Instant::now();
                let close_client = async {
                    sleep(close_delay).await;
                    drop(client);
                };
                tokio::join!(
                    Box::pin(
                        server
                            .clone()
                            .serve_connection(stream, Peer::ControlSocket, slot)
                    ),
                    close_client
                );
                assert_eq!(
                    started_at.elapsed().as_secs(),
                    expected_duration.as_secs(),
                    "{path}"
                );
            }
        }
    }
}
