//! A guest is a machine that has not joined yet. It may send one request. This file has both sides
//! of that exchange.

use std::net::SocketAddr;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;

use crate::peer::arrive::{ArrivalPermit, Incoming};
use crate::peer::count::Count;
use crate::peer::stream::Stream;
use crate::peer::{Shared, stream};
use crate::wire::hello::{Hello, Purpose, Refusal};
use crate::wire::{Kind, NoResponseReason};
use crate::{resolve, tls};
use ringfort_base::id::NodeId;
use ringfort_base::limits::{GUEST_FRAME_BYTES_MAX, PEER_CLOSE_TIMEOUT};

/// The limit on a guest's request and on its response: one frame without the header.
pub const GUEST_BODY_BYTES_MAX: usize = GUEST_FRAME_BYTES_MAX - 32;

pub(super) struct Guest {
    stream: Incoming,
    from: SocketAddr,
}

impl Guest {
    pub(super) fn new(stream: Incoming, from: SocketAddr) -> Self {
        Self { stream, from }
    }

    /// Receives the single request and responds to it.
    pub(super) async fn serve(mut self, shared: &Arc<Shared>, arrival: ArrivalPermit) {
        let frame = match self.stream.reader.next().await {
            Ok(frame) if frame.kind == Kind::Request => frame,
            Ok(_) => return shared.counters.add(Count::NotAuthenticated),
            Err(ended) => return shared.count_disconnect(&ended),
        };

        let Ok(permit) = shared.guests.try_acquire() else {
            shared.counters.add(Count::GuestBusy);
            let _ignored = self.stream.decline(frame.id, NoResponseReason::Busy).await;
            return self.stream.close().await;
        };
        arrival.release();

        let from = self.from;
        let request = frame.body;
        let handler =
            AssertUnwindSafe(async { shared.inbox.guest(from, request).await }).catch_unwind();
        let sent = match handler.await {
            Ok(response) if response.len() <= GUEST_BODY_BYTES_MAX => {
                shared.counters.add(Count::GuestServed);
                self.stream.send(Kind::Response, frame.id, &response).await
            }
            Ok(_) | Err(_) => {
                shared.counters.add(Count::HandlerFailed);
                self.stream
                    .decline(frame.id, NoResponseReason::Failed)
                    .await
            }
        };

        // Release the permit first, because the guest may be slow to close.
        drop(permit);
        if sent.is_ok() {
            let _elapsed = tokio::time::timeout(PEER_CLOSE_TIMEOUT, self.stream.close()).await;
        }
    }
}

/// Why a join request got no response.
#[derive(Debug, thiserror::Error)]
pub enum GuestError {
    /// The exchange failed, or the server is not a node of the expected cluster.
    #[error("{address}: {reason}")]
    Unreachable { address: String, reason: String },
    #[error("{address} refuses: {reason}")]
    Refused { address: String, reason: String },
    /// The node serves too many guests, and has not started the request.
    #[error("{address} has too much to do; try again")]
    Busy { address: String },
    /// The handler failed. The outcome is unknown.
    #[error("{address} failed while it handled the request")]
    Failed { address: String },
}

/// Sends one request to `address` (`host:port`) without a client certificate. `authority_sha256`
/// pins the certificate of the cluster's authority.
pub async fn ask(
    address: &str,
    authority_sha256: [u8; 32],
    body: &[u8],
    timeout: Duration,
) -> Result<Vec<u8>, GuestError> {
    let exchange = send_request(address, authority_sha256, body);
    let timed_out = |_elapsed| GuestError::Unreachable {
        address: address.to_owned(),
        reason: "no answer in time".to_owned(),
    };
    tokio::time::timeout(timeout, exchange)
        .await
        .map_err(timed_out)?
}

/// Returns the id of the node at `address` (`host:port`), which must have a certificate from that
/// authority.
pub async fn identify(
    address: &str,
    authority_sha256: [u8; 32],
    timeout: Duration,
) -> Result<NodeId, GuestError> {
    let failed = |reason: &str| GuestError::Unreachable {
        address: address.to_owned(),
        reason: reason.to_owned(),
    };
    let exchange = async {
        let tls_stream = connect(address, authority_sha256).await?;
        let node = tls::node_of(&tls_stream);
        // Without a Hello, the other node would count a failed handshake.
        let mut stream = Stream::new(tls_stream);
        let hello = Hello::without_incarnation(Purpose::Join);
        if stream.send_hello(&hello).await.is_ok() {
            let _reply = stream.reader.next().await;
        }
        stream.close().await;

        node.ok_or_else(|| failed("its certificate names no node"))
    };

    tokio::time::timeout(timeout, exchange)
        .await
        .map_err(|_elapsed| failed("no answer in time"))?
}

async fn send_request(
    text: &str,
    authority_sha256: [u8; 32],
    body: &[u8],
) -> Result<Vec<u8>, GuestError> {
    let address = || text.to_owned();
    let failed = |reason: String| GuestError::Unreachable {
        address: address(),
        reason,
    };

    let mut stream = Stream::new(connect(text, authority_sha256).await?);
    let (kind, response) = stream
        .request_once(Purpose::Join, body)
        .await
        .map_err(|ended| failed(ended.to_string()))?;
    stream.close().await;

    match (kind, NoResponseReason::decode(&response)) {
        (Kind::Response, _) => Ok(response),
        (Kind::NoResponse, NoResponseReason::Busy) => Err(GuestError::Busy { address: address() }),
        (Kind::Refusal, _) => {
            let refusal = Refusal::decode(&response).map_err(|error| failed(error.to_string()))?;
            Err(GuestError::Refused {
                address: address(),
                reason: refusal.text,
            })
        }
        _ => Err(GuestError::Failed { address: address() }),
    }
}

/// Performs the TLS handshake with the first address of `text` (`host:port`) that accepts a TCP
/// connection.
async fn connect(
    text: &str,
    authority_sha256: [u8; 32],
) -> Result<TlsStream<TcpStream>, GuestError> {
    let failed = |reason: String| GuestError::Unreachable {
        address: text.to_owned(),
        reason,
    };

    let (host, port) = resolve::split_port(text)
        .ok_or_else(|| failed("is not written as host:port".to_owned()))?;
    let addresses = resolve::resolve(host, port)
        .await
        .map_err(|error| failed(error.to_string()))?;

    let mut last_error = failed("has no address".to_owned());
    for address in addresses {
        let tcp = match TcpStream::connect(address).await {
            Ok(tcp) => tcp,
            Err(error) => {
                last_error = failed(error.to_string());
                continue;
            }
        };

        stream::configure_socket(&tcp).map_err(|error| failed(error.to_string()))?;
        return tls::dial_as_guest(tcp, authority_sha256)
            .await
            .map_err(|error| failed(error.to_string()));
    }
    Err(last_error)
}
