//! Sends a large request in fragments, a few at a time. In one piece it would occupy a slow line
//! for seconds. Heartbeats and pings would wait behind it, so the leader would lose its lead, and
//! the connection would count as dead.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use futures_util::{StreamExt, TryStreamExt, stream};
use parking_lot::Mutex;

use crate::group::draw;
use crate::lane::{LaneError, RaftLane, exchange};
use crate::message::{CONTROL_WORD_BYTES_MAX, Request, RequestFrame, Response};
use ringfort_base::codec::Blob;
use ringfort_base::id::NodeId;
use ringfort_base::time;

pub const FRAGMENT_BYTES: usize = 8 * 1024;
/// Fragments in flight to one peer. At 1 Mbit/s they delay a heartbeat by 200 ms at most.
const WINDOW: usize = 3;
/// A whole window arrives within this time at 80 kbit/s.
const FRAGMENT_TIMEOUT: Duration = Duration::from_secs(3);
/// The duration of a shorter transfer says more about latency than about throughput.
const MEASURED_BYTES_MIN: usize = 2 * WINDOW * FRAGMENT_BYTES;
/// How long a measured throughput counts. Large requests are rare, so a new one may not come.
const THROUGHPUT_KEPT: Duration = Duration::from_secs(600);
/// Transfers kept for each peer. It sends one at a time, but may begin the next before the last one
/// is claimed.
const TRANSFERS_KEPT: usize = 4;

/// The transfers to one peer.
#[derive(Default)]
pub struct Outgoing {
    turn: tokio::sync::Mutex<()>,
    /// In bytes a second, and when it was measured.
    throughput: Mutex<Option<(u64, Instant)>>,
}

impl Outgoing {
    /// Transfers a request, and returns the small request that makes the peer handle it.
    pub async fn send(
        &self,
        lane: &dyn RaftLane,
        to: NodeId,
        body: &[u8],
    ) -> Result<Vec<u8>, LaneError> {
        let _turn = self.turn.lock().await;
        let began = time::mono();
        let transfer = draw();
        // The generation of the assembled request counts.
        let seal = |ask| RequestFrame { generation: 0, ask }.seal();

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
        let sent = stream::iter(fragments).map(|fragment| async move {
            match exchange(lane, to, fragment, FRAGMENT_TIMEOUT).await {
                Ok(reply) if reply.answer == Response::Heard => Ok(()),
                // The peer cannot have acted on a part of the request.
                Ok(_) | Err(_) => Err(LaneError::NotSent),
            }
        });
        sent.buffered(WINDOW).try_collect::<()>().await?;

        if body.len() >= MEASURED_BYTES_MIN {
            let bytes_per_s = body.len() as u64 * 1000 / time::millis(began.elapsed()).max(1);
            *self.throughput.lock() = Some((bytes_per_s, time::mono()));
        }
        Ok(seal(Request::Assembled { transfer }))
    }

    pub fn throughput(&self) -> Option<u64> {
        self.throughput
            .lock()
            .filter(|(_, at)| at.elapsed() < THROUGHPUT_KEPT)
            .map(|(bytes_per_s, _)| bytes_per_s)
    }
}

/// The unfinished transfers from all peers.
#[derive(Default)]
pub struct Incoming {
    transfers: BTreeMap<NodeId, VecDeque<Transfer>>,
    last_fragment: Option<Instant>,
}

struct Transfer {
    id: u64,
    bytes: Vec<u8>,
}

impl Incoming {
    /// Stores a fragment. Returns false if the request would be too large.
    pub fn store(&mut self, from: NodeId, transfer: u64, offset: u32, fragment: &[u8]) -> bool {
        let start = offset as usize;
        let end = start + fragment.len();
        if end > CONTROL_WORD_BYTES_MAX {
            return false;
        }

        let mut bytes = self.take(from, transfer).unwrap_or_default();
        bytes.resize(bytes.len().max(end), 0);
        bytes.splice(start..end, fragment.iter().copied());

        let transfers = self.transfers.entry(from).or_default();
        transfers.push_front(Transfer {
            id: transfer,
            bytes,
        });
        transfers.truncate(TRANSFERS_KEPT);
        self.last_fragment = Some(time::mono());
        true
    }

    /// Whether a transfer is under way or has just ended.
    pub fn is_active(&self) -> bool {
        self.last_fragment
            .is_some_and(|at| at.elapsed() < FRAGMENT_TIMEOUT)
    }

    /// The bytes of a transfer. If a fragment is missing, their checksum fails.
    pub fn take(&mut self, from: NodeId, transfer: u64) -> Option<Vec<u8>> {
        let transfers = self.transfers.get_mut(&from)?;
        let at = transfers.iter().position(|known| known.id == transfer)?;
        transfers.remove(at).map(|known| known.bytes)
    }
}
