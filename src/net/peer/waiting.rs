//! The send buffer holds the encoded frames for one connection. The writer takes all of them at
//! once by swapping two buffers. It does no I/O.

use crate::wire;
use crate::wire::{EncodedMessage, Lane};

/// The limit on queued frames per peer and lane: several times the number of requests that a node
/// admits.
const PEER_QUEUE_FRAMES_MAX: usize = 8192;
/// The limit on queued bytes per peer and lane: one second of a slow disk, or eight of the largest
/// frames. An empty queue also accepts a longer message.
const PEER_QUEUE_BYTES_MAX: usize = 16 * 1024 * 1024;
/// The limit for the gossip lane, whose frames are small and soon stale.
const GOSSIP_QUEUE_BYTES_MAX: usize = 256 * 1024;
/// The largest buffer that is kept for reuse.
const PEER_QUEUE_BYTES_KEPT: usize = 128 * 1024;

/// A bounded queue of frames.
#[derive(Debug)]
pub(super) struct SendBuffer {
    bytes: Vec<u8>,
    /// The offset of the oldest frame. Frames before it were dropped.
    start: usize,
    frames: usize,
    bytes_max: usize,
    drops_oldest: bool,
    /// Running totals of the bytes pushed, and of those taken or dropped.
    pushed: u64,
    taken: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Full;

impl SendBuffer {
    /// When full, the gossip lane drops its oldest frames, and the other lanes refuse new ones.
    pub(super) fn to_peer(lane: Lane) -> Self {
        let drops_oldest = lane == Lane::Gossip;
        let bytes_max = if drops_oldest {
            GOSSIP_QUEUE_BYTES_MAX
        } else {
            PEER_QUEUE_BYTES_MAX
        };
        Self::new(bytes_max, drops_oldest)
    }

    pub(super) fn for_responses() -> Self {
        Self::new(PEER_QUEUE_BYTES_MAX, false)
    }

    fn new(bytes_max: usize, drops_oldest: bool) -> Self {
        Self {
            bytes: Vec::new(),
            start: 0,
            frames: 0,
            bytes_max,
            drops_oldest,
            pushed: 0,
            taken: 0,
        }
    }

    /// Appends a message. Returns its offset in all bytes ever pushed, and how many older frames
    /// were dropped for it.
    pub(super) fn push(&mut self, frame: &EncodedMessage<'_>) -> Result<(u64, usize), Full> {
        // Frames are dropped one by one, which would tear a message that has several.
        if self.drops_oldest && frame.is_long() {
            return Err(Full);
        }

        let mut dropped = 0;
        while self.is_full_for(frame.len()) {
            if !self.drops_oldest {
                return Err(Full);
            }
            let Some(oldest) = self.bytes.get(self.start..).and_then(wire::first_len) else {
                return Err(Full);
            };

            self.start += oldest;
            self.frames -= 1;
            self.taken += oldest as u64;
            dropped += 1;
        }

        // Compact only when over half of the buffer is dropped frames, so that the cost of moving
        // is amortized.
        if self.start > self.bytes.len() / 2 {
            self.bytes.drain(..self.start);
            self.start = 0;
        }

        let offset = self.pushed;
        frame.append(&mut self.bytes);
        self.frames += 1;
        self.pushed += frame.len() as u64;
        Ok((offset, dropped))
    }

    fn is_full_for(&self, len: usize) -> bool {
        self.frames > 0
            && (self.frames >= PEER_QUEUE_FRAMES_MAX
                || self.bytes.len() - self.start + len > self.bytes_max)
    }

    pub(super) fn len(&self) -> usize {
        self.bytes.len() - self.start
    }

    pub(super) fn is_empty(&self) -> bool {
        self.frames == 0
    }

    /// Moves all queued bytes into `batch` and reuses the old buffer of `batch`. Returns false if
    /// the queue is empty.
    pub(super) fn take(&mut self, batch: &mut Vec<u8>) -> bool {
        batch.clear();
        if self.frames == 0 {
            return false;
        }

        if batch.capacity() > PEER_QUEUE_BYTES_KEPT {
            *batch = Vec::new();
        }
        core::mem::swap(&mut self.bytes, batch);
        batch.drain(..self.start);
        (self.start, self.frames, self.taken) = (0, 0, self.pushed);
        true
    }

    /// Drops all queued frames. Returns the offset from which no frame was ever taken.
    pub(super) fn clear(&mut self) -> u64 {
        let first_unsent = self.taken;
        self.bytes = Vec::new();
        (self.start, self.frames, self.taken) = (0, 0, self.pushed);
        first_unsent
    }
}

#[cfg(test)]
mod tests {
    use super::{
        Full, GOSSIP_QUEUE_BYTES_MAX, PEER_QUEUE_BYTES_KEPT, PEER_QUEUE_BYTES_MAX,
        PEER_QUEUE_FRAMES_MAX, SendBuffer,
    };
    use crate::wire::decode::Decoder;
    use crate::wire::{EncodedMessage, Kind, Lane};

    fn push(buffer: &mut SendBuffer, body: &[u8]) -> Result<(u64, usize), Full> {
        buffer.push(&EncodedMessage::new(Kind::Message, 0, body).unwrap())
    }

    fn bodies(mut bytes: &[u8]) -> Vec<Vec<u8>> {
        let mut decoder = Decoder::default();
        decoder.trust();
        core::iter::from_fn(|| decoder.next(&mut bytes).unwrap())
            .map(|frame| frame.body)
            .collect()
    }

    #[test]
    fn all_that_waits_is_taken_at_once_and_in_order() {
        let mut buffer = SendBuffer::to_peer(Lane::Requests);
        let mut batch = Vec::new();
        assert!(!buffer.take(&mut batch));
        assert!(buffer.is_empty());
        assert_eq!(
            (push(&mut buffer, b"a"), push(&mut buffer, b"bc")),
            (Ok((0, 0)), Ok((11, 0)))
        );
        assert!(buffer.take(&mut batch));
        assert!(buffer.is_empty());
        assert_eq!(bodies(&batch), [b"a".to_vec(), b"bc".to_vec()]);
        assert_eq!(push(&mut buffer, b"d"), Ok((23, 0)));
        assert_eq!(buffer.clear(), 23, "a and bc were taken, d was not");
        assert!(!buffer.take(&mut batch));
    }

    #[test]
    fn memory_is_used_again_but_not_kept_for_ever() {
        let mut buffer = SendBuffer::to_peer(Lane::Bulk);
        let mut batch = Vec::new();
        push(&mut buffer, &vec![1; 2 * PEER_QUEUE_BYTES_KEPT]).unwrap();
        for _ in 0..3 {
            assert!(buffer.take(&mut batch));
            push(&mut buffer, b"small").unwrap();
        }
        assert!(batch.capacity() + buffer.bytes.capacity() < PEER_QUEUE_BYTES_KEPT);
    }

    #[test]
    fn a_full_lane_refuses_what_is_new() {
        let mut buffer = SendBuffer::to_peer(Lane::Control);
        let large = vec![1; PEER_QUEUE_BYTES_MAX / 16];
        let taken = (0..100)
            .take_while(|_| push(&mut buffer, &large).is_ok())
            .count();
        assert_eq!(taken, 15, "heads need room as well");
        let mut buffer = SendBuffer::for_responses();
        let taken = (0..100_000)
            .take_while(|_| push(&mut buffer, b"x").is_ok())
            .count();
        assert_eq!(taken, PEER_QUEUE_FRAMES_MAX);
    }

    #[test]
    fn a_full_lane_of_gossip_drops_the_oldest() {
        let mut buffer = SendBuffer::to_peer(Lane::Gossip);
        let body = |number: u32| [number.to_le_bytes().as_slice(), &[0; 1000]].concat();
        let dropped: usize = (0..1000)
            .map(|number| push(&mut buffer, &body(number)).unwrap().1)
            .sum();
        assert!(buffer.bytes.len() <= 2 * GOSSIP_QUEUE_BYTES_MAX);
        let mut batch = Vec::new();
        assert!(buffer.take(&mut batch));
        assert!(batch.len() <= GOSSIP_QUEUE_BYTES_MAX);
        let left = bodies(&batch);
        assert_eq!(left.len() + dropped, 1000);
        let first = u32::try_from(dropped).unwrap();
        assert_eq!(left, (first..1000).map(body).collect::<Vec<_>>());
    }
}
