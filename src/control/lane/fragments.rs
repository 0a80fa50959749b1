//! Sends a large request in fragments, a few at a time. In one piece the request would occupy a
//! slow link for seconds. Heartbeats and pings would wait behind it, so the leader would lose its
//! leadership, and the connection would be considered dead.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use futures_util::{StreamExt, TryStreamExt, stream};
use parking_lot::Mutex;

use crate::lane::{LaneError, RaftLane, exchange};
use crate::message::{CONTROL_MESSAGE_BYTES_MAX, Request, Response};
use crate::random::random_u64;
use ringfort_base::codec::Blob;
use ringfort_base::id::NodeId;
use ringfort_base::time;

/// The size of a fragment. A request up to this size is sent whole.
pub const FRAGMENT_BYTES: usize = 8 * 1024;
/// The most fragments in flight to one peer. At 1 Mbit/s they delay a heartbeat by 200 ms at most.
const WINDOW: usize = 3;
/// A whole window arrives within this time at 80 kbit/s.
const FRAGMENT_TIMEOUT: Duration = Duration::from_secs(3);
/// The smallest transfer whose throughput is measured. The duration of a smaller one depends more
/// on latency than on throughput.
const MEASURED_BYTES_MIN: usize = 2 * WINDOW * FRAGMENT_BYTES;
/// How long a measured throughput stays valid. Large requests are rare, so a new measurement may
/// not come soon.
const THROUGHPUT_TTL: Duration = Duration::from_secs(600);
/// The most transfers that are kept for each peer. A peer sends one at a time, but may begin the
/// next before its [`Request::Assembled`] for the previous one has arrived.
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
    /// Transfers a request, and returns the small request that makes the peer handle it.
    pub async fn send(
        &self,
        lane: &dyn RaftLane,
        to: NodeId,
        body: &[u8],
    ) -> Result<Vec<u8>, LaneError> {
        let _send_guard = self.send_lock.lock().await;
        let started_at = time::mono();
        let transfer = random_u64();

        // The generation is 0 here, because the peer checks only that of the assembled request.
        let seal = |request: Request| request.seal(0);

        let fragments: Vec<Vec<u8>> = (0..)
            .step_by(FRAGMENT_BYTES)
            .zip(body.chunks(FRAGMENT_BYTES))
            .map(|(offset, bytes)| {
                seal(Request::Fragment {
                    transfer,
                    offset,
                    bytes: Blob(bytes.to_vec().into()),
                })
            })
            .collect();

        let acks = stream::iter(fragments).map(|fragment| async move {
            match exchange(lane, to, fragment, FRAGMENT_TIMEOUT).await {
                Ok(response) if response.answer == Response::Ack => Ok(()),
                // The peer cannot have acted on a part of the request.
                Ok(_) | Err(_) => Err(LaneError::NotSent),
            }
        });
        acks.buffered(WINDOW).try_collect::<()>().await?;

        if body.len() >= MEASURED_BYTES_MIN {
            let bytes_per_s = body.len() as u64 * 1000 / time::millis(started_at.elapsed()).max(1);
            *self.throughput.lock() = Some((bytes_per_s, time::mono()));
        }
        Ok(seal(Request::Assembled { transfer }))
    }

    /// The bytes per second of the last measured transfer, if that was recent.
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
    last_fragment: Option<Instant>,
}

struct Transfer {
    id: u64,
    bytes: Vec<u8>,
}

impl IncomingTransfers {
    /// Stores a fragment. Returns false if the request would be too large.
    pub fn store(&mut self, from: NodeId, transfer: u64, offset: u32, fragment: &[u8]) -> bool {
        let start = offset as usize;
        let end = start + fragment.len();
        if end > CONTROL_MESSAGE_BYTES_MAX {
            return false;
        }

        let mut bytes = self.take(from, transfer).unwrap_or_default();
        bytes.resize(bytes.len().max(end), 0);
        bytes.splice(start..end, fragment.iter().copied());

        // The most recently used transfer comes first, so the stalest one is evicted.
        let transfers = self.transfers.entry(from).or_default();
        transfers.push_front(Transfer {
            id: transfer,
            bytes,
        });
        transfers.truncate(TRANSFERS_PER_PEER_MAX);
        self.last_fragment = Some(time::mono());
        true
    }

    /// Whether a transfer is under way or has just ended.
    pub fn is_active(&self) -> bool {
        self.last_fragment
            .is_some_and(|at| at.elapsed() < FRAGMENT_TIMEOUT)
    }

    /// Removes a transfer and returns its bytes. If a fragment is missing, the checksum of the
    /// request fails when it is decoded.
    pub fn take(&mut self, from: NodeId, transfer: u64) -> Option<Vec<u8>> {
        let transfers = self.transfers.get_mut(&from)?;
        let position = transfers
            .iter()
            .position(|pending| pending.id == transfer)?;
        transfers.remove(position).map(|pending| pending.bytes)
    }
}
