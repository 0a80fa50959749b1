//! Splits a large Raft request into fragments, sends them a few at a time, and reassembles them on
//! the receiver. A transfer is the sending of all fragments of one request.
//!
//! An unfragmented request would occupy a slow link for seconds, and delay heartbeats and pings.
//! The leader would then lose its leadership, and the connection would be considered dead.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use futures_util::{StreamExt, TryStreamExt, stream};
use parking_lot::Mutex;

use crate::lane::{RaftTransport, TransportError, exchange};
use crate::message::{CONTROL_MESSAGE_BYTES_MAX, Request, Response};
use crate::random::random_u64;
use ringfort_base::codec::Blob;
use ringfort_base::id::NodeId;
use ringfort_base::time;

/// The size of a fragment. A request up to this size is sent whole.
pub const FRAGMENT_BYTES: usize = 8 * 1024;
/// The maximum number of fragments in flight to one peer. At 1 Mbit/s they delay a heartbeat by 200
/// ms at most.
const FRAGMENTS_IN_FLIGHT_MAX: usize = 3;
/// The timeout of a fragment. At 80 kbit/s, all fragments in flight arrive within this time.
const FRAGMENT_TIMEOUT: Duration = Duration::from_secs(3);
/// The smallest transfer whose throughput is measured. The duration of a smaller one depends more
/// on latency than on throughput.
const MEASURED_TRANSFER_BYTES_MIN: usize = 2 * FRAGMENTS_IN_FLIGHT_MAX * FRAGMENT_BYTES;
/// How long a measured throughput stays valid. Large requests are rare, so a new measurement may
/// not come soon.
const THROUGHPUT_TTL: Duration = Duration::from_secs(600);
/// The maximum number of incoming transfers that are buffered for each peer. One is not enough,
/// because a transfer may begin before the previous transfer's [`Request::FinishTransfer`] has
/// arrived.
const TRANSFERS_PER_PEER_MAX: usize = 4;

/// The transfers to one peer.
#[derive(Default)]
pub struct OutgoingTransfers {
    /// Allows only one transfer at a time.
    send_lock: tokio::sync::Mutex<()>,
    /// The throughput in bytes per second, and when it was measured.
    throughput: Mutex<Option<(u64, Instant)>>,
}

impl OutgoingTransfers {
    /// Sends the request `body` in fragments. Returns an encoded [`Request::FinishTransfer`]. The
    /// caller must send that message to make the peer handle the request.
    pub async fn send(
        &self,
        transport: &dyn RaftTransport,
        to: NodeId,
        body: &[u8],
    ) -> Result<Vec<u8>, TransportError> {
        let _send_guard = self.send_lock.lock().await;
        let started_at = time::mono();
        let transfer_id = random_u64();

        // Fragments carry 0 as the cluster's generation (a number that each disaster recovery
        // increases). The peer checks only the generation of the reassembled request.
        let encode = |request: Request| request.encode(0);

        let fragments: Vec<Vec<u8>> = (0..)
            .step_by(FRAGMENT_BYTES)
            .zip(body.chunks(FRAGMENT_BYTES))
            .map(|(offset, bytes)| {
                encode(Request::Fragment {
                    transfer_id,
                    offset,
                    bytes: Blob(bytes.to_vec().into()),
                })
            })
            .collect();

        let acks = stream::iter(fragments).map(|fragment| async move {
            match exchange(transport, to, fragment, FRAGMENT_TIMEOUT).await {
                Ok(response) if response.response == Response::Ack => Ok(()),
                // Report the request as not sent, because a peer never acts on an incomplete
                // request.
                Ok(_) | Err(_) => Err(TransportError::NotSent),
            }
        });
        acks.buffered(FRAGMENTS_IN_FLIGHT_MAX)
            .try_collect::<()>()
            .await?;

        if body.len() >= MEASURED_TRANSFER_BYTES_MIN {
            let bytes_per_s = body.len() as u64 * 1000 / time::millis(started_at.elapsed()).max(1);
            *self.throughput.lock() = Some((bytes_per_s, time::mono()));
        }
        Ok(encode(Request::FinishTransfer { transfer_id }))
    }

    /// The last measured throughput in bytes per second, unless it is older than `THROUGHPUT_TTL`.
    pub fn throughput(&self) -> Option<u64> {
        match *self.throughput.lock() {
            Some((bytes_per_s, measured_at)) if measured_at.elapsed() < THROUGHPUT_TTL => {
                Some(bytes_per_s)
            }
            Some(_) | None => None,
        }
    }
}

/// The unfinished transfers from all peers.
#[derive(Default)]
pub struct IncomingTransfers {
    transfers: BTreeMap<NodeId, VecDeque<Transfer>>,
    last_fragment_at: Option<Instant>,
}

struct Transfer {
    id: u64,
    bytes: Vec<u8>,
}

impl IncomingTransfers {
    /// Stores a fragment. Returns false if the request would be too large.
    pub fn store(&mut self, from: NodeId, transfer_id: u64, offset: u32, fragment: &[u8]) -> bool {
        let start = offset as usize;
        let end = start + fragment.len();
        if end > CONTROL_MESSAGE_BYTES_MAX {
            return false;
        }

        let mut bytes = self.take(from, transfer_id).unwrap_or_default();
        bytes.resize(bytes.len().max(end), 0);
        bytes.splice(start..end, fragment.iter().copied());

        // Order the transfers by most recent use, so that the least recently used is evicted.
        let transfers = self.transfers.entry(from).or_default();
        transfers.push_front(Transfer {
            id: transfer_id,
            bytes,
        });
        transfers.truncate(TRANSFERS_PER_PEER_MAX);
        self.last_fragment_at = Some(time::mono());
        true
    }

    /// Whether a fragment has arrived within the last `FRAGMENT_TIMEOUT`.
    pub fn is_active(&self) -> bool {
        self.last_fragment_at
            .is_some_and(|arrived_at| arrived_at.elapsed() < FRAGMENT_TIMEOUT)
    }

    /// Removes a transfer and returns its bytes. A missing fragment is detected later, by the
    /// request's checksum.
    pub fn take(&mut self, from: NodeId, transfer_id: u64) -> Option<Vec<u8>> {
        let transfers = self.transfers.get_mut(&from)?;
        let position = transfers
            .iter()
            .position(|transfer| transfer.id == transfer_id)?;
        transfers.remove(position).map(|transfer| transfer.bytes)
    }
}
