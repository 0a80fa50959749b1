//! The send buffer holds the encoded frames for one connection. The writer (the loop that writes to
//! the socket) takes all of them at once by swapping two buffers. This module does no I/O.

use crate::wire;
use crate::wire::{EncodedMessage, Lane};

/// The limit on queued frames per peer and lane (class of traffic). The value is several times the
/// number of client requests that a node runs concurrently.
const PEER_QUEUE_FRAMES_MAX: usize = 8192;
/// The limit on queued bytes per peer and lane. It is eight frames of the maximum size, or about
/// one second of writes on a slow disk. An empty queue also accepts a message above this limit.
const PEER_QUEUE_BYTES_MAX: usize = 16 * 1024 * 1024;
/// The limit on queued bytes for the gossip lane, whose frames are small and soon stale.
const GOSSIP_QUEUE_BYTES_MAX: usize = 256 * 1024;
/// The largest buffer capacity that is reused. A larger buffer is freed.
const REUSED_BUFFER_BYTES_MAX: usize = 128 * 1024;

/// A bounded queue of frames.
#[derive(Debug)]
pub(super) struct SendBuffer {
    bytes: Vec<u8>,
    /// The offset in `bytes` of the oldest queued frame. The bytes before it belong to dropped
    /// frames.
    front_offset: usize,
    /// The number of queued frames. A message that spans several frames counts as one.
    frame_count: usize,
    bytes_max: usize,
    drops_oldest: bool,
    /// The total of all bytes ever pushed.
    pushed_bytes: u64,
    /// The total of all bytes that have left the queue, whether taken by the writer or dropped.
    consumed_bytes: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct BufferFull;

impl SendBuffer {
    /// Creates the buffer of an outgoing lane. When full, the gossip lane drops its oldest frames,
    /// and the other lanes refuse new ones.
    pub(super) fn for_outgoing_lane(lane: Lane) -> Self {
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
            front_offset: 0,
            frame_count: 0,
            bytes_max,
            drops_oldest,
            pushed_bytes: 0,
            consumed_bytes: 0,
        }
    }

    /// Appends a message. Returns its position in the stream of all bytes ever pushed, and how many
    /// older frames were dropped to make room.
    pub(super) fn push(
        &mut self,
        message: &EncodedMessage<'_>,
    ) -> Result<(u64, usize), BufferFull> {
        // With `drops_oldest`, refuse a message that spans several frames. Frames are dropped one
        // at a time, so the start of such a message could be dropped while its rest is sent.
        if self.drops_oldest && message.spans_frames() {
            return Err(BufferFull);
        }

        let mut dropped_count = 0;
        while self.lacks_room_for(message.len()) {
            if !self.drops_oldest {
                return Err(BufferFull);
            }
            let Some(oldest_frame_len) = self
                .bytes
                .get(self.front_offset..)
                .and_then(wire::first_frame_len)
            else {
                return Err(BufferFull);
            };

            self.front_offset += oldest_frame_len;
            self.frame_count -= 1;
            self.consumed_bytes += oldest_frame_len as u64;
            dropped_count += 1;
        }

        // Compact the buffer only when dropped frames fill more than half of it. This amortizes the
        // cost of moving the bytes.
        if self.front_offset > self.bytes.len() / 2 {
            self.bytes.drain(..self.front_offset);
            self.front_offset = 0;
        }

        let stream_offset = self.pushed_bytes;
        message.append_to(&mut self.bytes);
        self.frame_count += 1;
        self.pushed_bytes += message.len() as u64;
        Ok((stream_offset, dropped_count))
    }

    fn lacks_room_for(&self, message_len: usize) -> bool {
        self.frame_count > 0
            && (self.frame_count >= PEER_QUEUE_FRAMES_MAX
                || self.bytes.len() - self.front_offset + message_len > self.bytes_max)
    }

    pub(super) fn len(&self) -> usize {
        self.bytes.len() - self.front_offset
    }

    pub(super) fn is_empty(&self) -> bool {
        self.frame_count == 0
    }

    /// Moves all queued bytes into `batch` and reuses the allocation of `batch` for the queue.
    /// Returns false if the queue is empty.
    pub(super) fn take(&mut self, batch: &mut Vec<u8>) -> bool {
        batch.clear();
        if self.frame_count == 0 {
            return false;
        }

        if batch.capacity() > REUSED_BUFFER_BYTES_MAX {
            *batch = Vec::new();
        }
        core::mem::swap(&mut self.bytes, batch);
        batch.drain(..self.front_offset);
        (self.front_offset, self.frame_count, self.consumed_bytes) = (0, 0, self.pushed_bytes);
        true
    }

    /// Drops all queued frames. Returns the position of the first dropped byte in the stream of all
    /// bytes ever pushed. The writer has not taken any frame at or after that position.
    pub(super) fn clear(&mut self) -> u64 {
        let first_unsent_offset = self.consumed_bytes;
        self.bytes = Vec::new();
        (self.front_offset, self.frame_count, self.consumed_bytes) = (0, 0, self.pushed_bytes);
        first_unsent_offset
    }
}

#[cfg(test)]
mod tests {
    use super::{
        BufferFull, GOSSIP_QUEUE_BYTES_MAX, PEER_QUEUE_BYTES_MAX, PEER_QUEUE_FRAMES_MAX,
        REUSED_BUFFER_BYTES_MAX, SendBuffer,
    };
    use crate::wire::decode::Decoder;
    use crate::wire::{EncodedMessage, FrameKind, Lane};

    fn push(buffer: &mut SendBuffer, body: &[u8]) -> Result<(u64, usize), BufferFull> {
        buffer.push(&EncodedMessage::new(FrameKind::Message, 0, body).unwrap())
    }

    fn decode_bodies(mut bytes: &[u8]) -> Vec<Vec<u8>> {
        let mut decoder = Decoder::default();
        decoder.allow_large_frames();
        core::iter::from_fn(|| decoder.next(&mut bytes).unwrap())
            .map(|frame| frame.body)
            .collect()
    }

    #[test]
    fn take_returns_all_queued_frames_in_order() {
        let mut buffer = SendBuffer::for_outgoing_lane(Lane::Requests);
        let mut batch = Vec::new();
        assert!(!buffer.take(&mut batch));
        assert!(buffer.is_empty());
        assert_eq!(
            (push(&mut buffer, b"a"), push(&mut buffer, b"bc")),
            (Ok((0, 0)), Ok((11, 0)))
        );
        assert!(buffer.take(&mut batch));
        assert!(buffer.is_empty());
        assert_eq!(decode_bodies(&batch), [b"a".to_vec(), b"bc".to_vec()]);
        assert_eq!(push(&mut buffer, b"d"), Ok((23, 0)));
        assert_eq!(buffer.clear(), 23, "a and bc were taken, d was not");
        assert!(!buffer.take(&mut batch));
    }

    #[test]
    fn a_large_buffer_is_freed_instead_of_reused() {
        let mut buffer = SendBuffer::for_outgoing_lane(Lane::Bulk);
        let mut batch = Vec::new();
        push(&mut buffer, &vec![1; 2 * REUSED_BUFFER_BYTES_MAX]).unwrap();
        for _ in 0..3 {
            assert!(buffer.take(&mut batch));
            push(&mut buffer, b"small").unwrap();
        }
        assert!(batch.capacity() + buffer.bytes.capacity() < REUSED_BUFFER_BYTES_MAX);
    }

    #[test]
    fn a_full_buffer_refuses_new_frames() {
        let mut buffer = SendBuffer::for_outgoing_lane(Lane::Control);
        let large_body = vec![1; PEER_QUEUE_BYTES_MAX / 16];
        let accepted_count = (0..100)
            .take_while(|_| push(&mut buffer, &large_body).is_ok())
            .count();
        assert_eq!(accepted_count, 15, "heads need room as well");
        let mut buffer = SendBuffer::for_responses();
        let accepted_count = (0..100_000)
            .take_while(|_| push(&mut buffer, b"x").is_ok())
            .count();
        assert_eq!(accepted_count, PEER_QUEUE_FRAMES_MAX);
    }

    #[test]
    fn a_full_gossip_buffer_drops_its_oldest_frames() {
        let mut buffer = SendBuffer::for_outgoing_lane(Lane::Gossip);
        let body =
            |message_number: u32| [message_number.to_le_bytes().as_slice(), &[0; 1000]].concat();
        let dropped_count: usize = (0..1000)
            .map(|message_number| push(&mut buffer, &body(message_number)).unwrap().1)
            .sum();
        assert!(buffer.bytes.len() <= 2 * GOSSIP_QUEUE_BYTES_MAX);
        let mut batch = Vec::new();
        assert!(buffer.take(&mut batch));
        assert!(batch.len() <= GOSSIP_QUEUE_BYTES_MAX);
        let remaining_bodies = decode_bodies(&batch);
        assert_eq!(remaining_bodies.len() + dropped_count, 1000);
        let first_remaining_number = u32::try_from(dropped_count).unwrap();
        assert_eq!(
            remaining_bodies,
            (first_remaining_number..1000).map(body).collect::<Vec<_>>()
        );
    }
}
