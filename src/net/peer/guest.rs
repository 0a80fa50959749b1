//! A guest is a machine that has not joined the cluster yet, and so has no certificate. It may send
//! only one request, the request to join. This file implements both the client and the server side
//! of that request.

use std::net::SocketAddr;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;

use crate::peer::arrive::{HandshakeSlot, IncomingStream};
use crate::peer::count::TransportEvent;
use crate::peer::stream::FramedStream;
use crate::peer::{Shared, stream};
use crate::wire::hello::{Hello, Purpose, Refusal};
use crate::wire::{FrameKind, NoResponseReason};
use crate::{resolve, tls};
use ringfort_base::id::NodeId;
use ringfort_base::limits::{PEER_CLOSE_TIMEOUT, UNAUTHENTICATED_FRAME_BYTES_MAX};

/// The maximum size of a guest's request and of the response. It leaves room for the header within
/// one frame.
pub const GUEST_BODY_BYTES_MAX: usize = UNAUTHENTICATED_FRAME_BYTES_MAX - 32;

pub(super) struct GuestConnection {
    stream: IncomingStream,
    guest_address: SocketAddr,
}

impl GuestConnection {
    pub(super) fn new(stream: IncomingStream, guest_address: SocketAddr) -> Self {
        Self {
            stream,
            guest_address,
        }
    }

    /// Receives the single request and responds to it.
    pub(super) async fn serve(mut self, shared: &Arc<Shared>, handshake_slot: HandshakeSlot) {
        let frame = match self.stream.reader.next().await {
            Ok(frame) if frame.kind == FrameKind::Request => frame,
            Ok(_) => return shared.counters.add(TransportEvent::NotAuthenticated),
            Err(disconnect) => return shared.count_disconnect(&disconnect),
        };

        let Ok(join_permit) = shared.join_permits.try_acquire() else {
            shared
                .counters
                .add(TransportEvent::JoinOrCrashReportOverLimit);
            let _decline_result = self
                .stream
                .decline_request(frame.request_id, NoResponseReason::Busy)
                .await;
            return self.stream.close().await;
        };
        handshake_slot.release();

        let guest_address = self.guest_address;
        let request = frame.body;
        let handler =
            AssertUnwindSafe(async { shared.inbox.on_join_request(guest_address, request).await })
                .catch_unwind();
        let send_result = match handler.await {
            Ok(response) if response.len() <= GUEST_BODY_BYTES_MAX => {
                shared.counters.add(TransportEvent::JoinRequestServed);
                self.stream
                    .send(FrameKind::Response, frame.request_id, &response)
                    .await
            }
            Ok(_) | Err(_) => {
                shared.counters.add(TransportEvent::HandlerFailed);
                self.stream
                    .decline_request(frame.request_id, NoResponseReason::HandlerFailed)
                    .await
            }
        };

        // Release the permit before closing the connection, because the guest may be slow to close
        // its side.
        drop(join_permit);
        if send_result.is_ok() {
            let _close_result = tokio::time::timeout(PEER_CLOSE_TIMEOUT, self.stream.close()).await;
        }
    }
}

/// Why a join request got no response.
#[derive(Debug, thiserror::Error)]
pub enum GuestError {
    /// The exchange failed, or the server is not a node of the expected cluster.
    #[error("{address}: {reason}")]
    ExchangeFailed { address: String, reason: String },
    #[error("{address} refuses: {reason}")]
    Refused { address: String, reason: String },
    /// The node is serving too many guests, and has not started the request.
    #[error("{address} has too much to do; try again")]
    Busy { address: String },
    /// The handler failed. The outcome is unknown.
    #[error("{address} failed while it handled the request")]
    HandlerFailed { address: String },
}

/// Sends a join request to `address` (`host:port`) without a client certificate. The server's
/// certificate must be issued by the authority with the fingerprint `authority_sha256`.
pub async fn send_join_request(
    address: &str,
    authority_sha256: [u8; 32],
    body: &[u8],
    timeout: Duration,
) -> Result<Vec<u8>, GuestError> {
    let exchange = send_request(address, authority_sha256, body);
    let timeout_error = |_elapsed| GuestError::ExchangeFailed {
        address: address.to_owned(),
        reason: "no answer in time".to_owned(),
    };
    tokio::time::timeout(timeout, exchange)
        .await
        .map_err(timeout_error)?
}

/// Returns the id of the node at `address` (`host:port`). The node's certificate must be issued by
/// the authority with the fingerprint `authority_sha256`.
pub async fn identify_node(
    address: &str,
    authority_sha256: [u8; 32],
    timeout: Duration,
) -> Result<NodeId, GuestError> {
    let exchange_error = |reason: &str| GuestError::ExchangeFailed {
        address: address.to_owned(),
        reason: reason.to_owned(),
    };
    let exchange = async {
        let tls_stream = connect(address, authority_sha256).await?;
        let node = tls::peer_node_id(&tls_stream);
        // Send the opening protocol message (Hello) even though the id is already known. Without a
        // Hello, the other node would count the connection as a failed handshake.
        let mut stream = FramedStream::new(tls_stream);
        let hello = Hello::without_incarnation(Purpose::Join);
        if stream.send_hello(&hello).await.is_ok() {
            let _reply = stream.reader.next().await;
        }
        stream.close().await;

        node.ok_or_else(|| exchange_error("its certificate names no node"))
    };

    tokio::time::timeout(timeout, exchange)
        .await
        .map_err(|_elapsed| exchange_error("no answer in time"))?
}

async fn send_request(
    host_port: &str,
    authority_sha256: [u8; 32],
    body: &[u8],
) -> Result<Vec<u8>, GuestError> {
    let address = || host_port.to_owned();
    let exchange_error = |reason: String| GuestError::ExchangeFailed {
        address: address(),
        reason,
    };

    let mut stream = FramedStream::new(connect(host_port, authority_sha256).await?);
    let (kind, response) = stream
        .request_once(Purpose::Join, body)
        .await
        .map_err(|disconnect| exchange_error(disconnect.to_string()))?;
    stream.close().await;

    match (kind, NoResponseReason::decode(&response)) {
        (FrameKind::Response, _) => Ok(response),
        (FrameKind::NoResponse, NoResponseReason::Busy) => {
            Err(GuestError::Busy { address: address() })
        }
        (FrameKind::Refusal, _) => {
            let refusal =
                Refusal::decode(&response).map_err(|error| exchange_error(error.to_string()))?;
            Err(GuestError::Refused {
                address: address(),
                reason: refusal.text,
            })
        }
        _ => Err(GuestError::HandlerFailed { address: address() }),
    }
}

/// Performs the TLS handshake with the first address of `host_port` (`host:port`) that accepts a
/// TCP connection.
async fn connect(
    host_port: &str,
    authority_sha256: [u8; 32],
) -> Result<TlsStream<TcpStream>, GuestError> {
    let exchange_error = |reason: String| GuestError::ExchangeFailed {
        address: host_port.to_owned(),
        reason,
    };

    let (host, port) = resolve::split_port(host_port)
        .ok_or_else(|| exchange_error("is not written as host:port".to_owned()))?;
    let addresses = resolve::resolve(host, port)
        .await
        .map_err(|error| exchange_error(error.to_string()))?;

    let mut last_error = exchange_error("has no address".to_owned());
    for address in addresses {
        let tcp = match TcpStream::connect(address).await {
            Ok(tcp) => tcp,
            Err(error) => {
                last_error = exchange_error(error.to_string());
                continue;
            }
        };

        stream::configure_socket(&tcp).map_err(|error| exchange_error(error.to_string()))?;
        return tls::dial_as_guest(tcp, authority_sha256)
            .await
            .map_err(|error| exchange_error(error.to_string()));
    }
    Err(last_error)
}
