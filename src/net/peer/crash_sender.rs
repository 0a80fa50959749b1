//! Sends and receives crash reports between nodes. A *crash sender* is a process that delivers one
//! report to a peer without opening the node's data store. It authenticates with the node's
//! certificate. Its connection carries only the report, and the peer does not take it as a sign
//! that the node has started again.

use std::io;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use tokio::net::TcpStream;

use crate::peer::arrive::{HandshakeSlot, IncomingStream};
use crate::peer::count::TransportEvent;
use crate::peer::stream::{Disconnect, FramedStream};
use crate::peer::{Shared, stream};
use crate::resolve::{self, ResolveError};
use crate::tls::{PeerIdentity, PeerTls};
use crate::wire::hello::{Purpose, Refusal};
use crate::wire::{FrameKind, NoResponseReason};
use ringfort_base::id::NodeId;
use ringfort_base::limits::PEER_CLOSE_TIMEOUT;

/// Why a peer has not confirmed a crash report.
#[derive(Debug, thiserror::Error)]
pub enum SendError {
    #[error(transparent)]
    Identity(#[from] rustls::Error),
    #[error("is not written as host:port")]
    MalformedAddress,
    #[error(transparent)]
    Resolve(#[from] ResolveError),
    #[error("has no address")]
    NoAddress,
    #[error(transparent)]
    Connect(#[from] io::Error),
    #[error(transparent)]
    Disconnected(#[from] Disconnect),
    #[error("{}", refusal.text)]
    Refused { refusal: Refusal },
    #[error("the node is overloaded, or failed to handle the report")]
    NoResponse,
    #[error("no answer in time")]
    Timeout,
}

/// The receiving side of a crash sender's connection.
pub(super) struct CrashReportReceiver {
    stream: IncomingStream,
    node: NodeId,
}

impl CrashReportReceiver {
    pub(super) fn new(stream: IncomingStream, node: NodeId) -> Self {
        Self { stream, node }
    }

    /// Receives the single request and responds to it. If too many reports are being received,
    /// responds with `Busy` without reading the request.
    pub(super) async fn serve(mut self, shared: &Arc<Shared>, handshake_slot: HandshakeSlot) {
        let Ok(report_permit) = shared.crash_report_permits.try_acquire() else {
            shared
                .counters
                .add(TransportEvent::JoinOrCrashReportOverLimit);
            let _ignored = self.stream.decline_request(1, NoResponseReason::Busy).await;
            return self.stream.close().await;
        };
        handshake_slot.release();

        // Allowing large frames is safe here: the caller is authenticated and concurrency is
        // limited.
        self.stream.reader.allow_large_frames();
        let frame = match self.stream.reader.next().await {
            Ok(frame) if frame.kind == FrameKind::Request => frame,
            Ok(_) => return shared.counters.add(TransportEvent::FrameUnexpected),
            Err(disconnect) => return shared.count_disconnect(&disconnect),
        };

        let node = self.node;
        let request = frame.body;
        let handler_future =
            AssertUnwindSafe(async { shared.inbox.on_crash_report(node, request).await })
                .catch_unwind();
        let send_result = match handler_future.await {
            Ok(response) => {
                self.stream
                    .send(FrameKind::Response, frame.request_id, &response)
                    .await
            }
            Err(_panic) => {
                shared.counters.add(TransportEvent::HandlerFailed);
                self.stream
                    .decline_request(frame.request_id, NoResponseReason::HandlerFailed)
                    .await
            }
        };

        // Release the permit before closing the connection, because the caller may be slow to close
        // its side.
        drop(report_permit);
        if send_result.is_ok() {
            let _elapsed = tokio::time::timeout(PEER_CLOSE_TIMEOUT, self.stream.close()).await;
        }
    }
}

/// Sends one crash report to the node `peer` at `address` (`host:port`), and returns the body of
/// the response. After an error, the peer may or may not have received the report.
pub async fn send_report(
    identity: &PeerIdentity,
    peer: NodeId,
    address: &str,
    body: &[u8],
    timeout: Duration,
) -> Result<Vec<u8>, SendError> {
    let result = tokio::time::timeout(timeout, send_request(identity, peer, address, body)).await;
    result.unwrap_or(Err(SendError::Timeout))
}

async fn send_request(
    identity: &PeerIdentity,
    peer: NodeId,
    address: &str,
    body: &[u8],
) -> Result<Vec<u8>, SendError> {
    let tls = PeerTls::new(identity)?;

    let (host, port) = resolve::split_port(address).ok_or(SendError::MalformedAddress)?;
    let addresses = resolve::resolve(host, port).await?;

    let mut last_error = SendError::NoAddress;
    for socket_address in addresses {
        let tcp = match TcpStream::connect(socket_address).await {
            Ok(tcp) => tcp,
            Err(error) => {
                last_error = error.into();
                continue;
            }
        };

        stream::configure_socket(&tcp)?;
        let mut stream = FramedStream::new(tls.dial(tcp, peer).await?);
        stream.reader.allow_large_frames();
        let (kind, response) = stream.request_once(Purpose::CrashReport, body).await?;
        let _elapsed = tokio::time::timeout(PEER_CLOSE_TIMEOUT, stream.close()).await;

        return match kind {
            FrameKind::Response => Ok(response),
            FrameKind::Refusal => Err(SendError::Refused {
                refusal: Refusal::decode(&response).map_err(Disconnect::InvalidFrame)?,
            }),
            FrameKind::NoResponse
            | FrameKind::Hello
            | FrameKind::Message
            | FrameKind::Request
            | FrameKind::Ping
            | FrameKind::Pong
            | FrameKind::Part => Err(SendError::NoResponse),
        };
    }
    Err(last_error)
}
