//! Limits floods of HTTP/2 control frames (PING and SETTINGS). Each such frame demands a reply, and
//! the `h2` library replies without limit. This module deliberately corrupts the first frame over
//! the limit before `h2` reads it. `h2` then sends GOAWAY and closes the connection.

use std::time::{Duration, Instant};

use ringfort_base::time;

/// The maximum number of PING and SETTINGS frames that a client may send within
/// `H2_CONTROL_FRAMES_WINDOW`. For comparison:
/// - A normal client sends one every few seconds.
/// - A proxy sends one per cancelled request: about 1,300 per window, if it cancels all its streams
///   every second.
/// - A flood has about 100,000 per window.
pub const H2_CONTROL_FRAMES_MAX: u32 = 4000;
const H2_CONTROL_FRAMES_WINDOW: Duration = Duration::from_secs(10);

/// The size of a frame header:
///
/// ```text
/// length (3) ‖ type (1) ‖ flags (1) ‖ stream (4)
/// ```
/// Numbers are big-endian (RFC 9113 §4.1).
const HEADER_BYTES: usize = 9;
const SETTINGS_TYPE: u8 = 4;
const PING_TYPE: u8 = 6;

/// Setting this bit in a frame's stream id corrupts the frame. PING and SETTINGS belong to no
/// stream, so a nonzero stream id causes a connection error.
const CORRUPT_BIT: u8 = 1;

/// Tracks the frame boundaries in the input of one connection, starting after the HTTP/2 preface.
#[derive(Debug, Default)]
pub struct ControlFrameLimiter {
    header: [u8; HEADER_BYTES],
    header_len: usize,
    /// The number of bytes of the current frame's payload that are still to come.
    remaining_payload_bytes: usize,
    counter: FrameCounter,
    is_over_limit: bool,
}

impl ControlFrameLimiter {
    /// Scans incoming bytes, and corrupts the first frame over the limit.
    pub fn inspect(&mut self, bytes: &mut [u8]) {
        let mut rest = bytes;
        while !rest.is_empty() && !self.is_over_limit {
            let consumed_bytes = if self.remaining_payload_bytes > 0 {
                self.skip_payload(rest.len())
            } else {
                self.read_header(rest)
            };
            rest = rest
                .split_at_mut_checked(consumed_bytes)
                .map_or(&mut [][..], |(_, rest)| rest);
        }
    }

    fn skip_payload(&mut self, available_bytes: usize) -> usize {
        let consumed_bytes = self.remaining_payload_bytes.min(available_bytes);
        self.remaining_payload_bytes -= consumed_bytes;
        consumed_bytes
    }

    fn read_header(&mut self, rest: &mut [u8]) -> usize {
        let consumed_bytes = (HEADER_BYTES - self.header_len).min(rest.len());
        let Some(header_part) = rest.get_mut(..consumed_bytes) else {
            return consumed_bytes;
        };
        if let Some(header_slot) = self
            .header
            .get_mut(self.header_len..self.header_len + consumed_bytes)
        {
            header_slot.copy_from_slice(header_part);
        }
        self.header_len += consumed_bytes;
        if self.header_len < HEADER_BYTES {
            return consumed_bytes;
        }

        self.header_len = 0;
        let [len_high, len_mid, len_low, frame_type, ..] = self.header;
        self.remaining_payload_bytes =
            usize::try_from(u32::from_be_bytes([0, len_high, len_mid, len_low]))
                .unwrap_or(usize::MAX);

        if matches!(frame_type, SETTINGS_TYPE | PING_TYPE)
            && self.counter.count_and_check_limit(time::mono())
        {
            self.is_over_limit = true;
            if let Some(last_byte) = header_part.last_mut() {
                *last_byte |= CORRUPT_BIT;
            }
        }
        consumed_bytes
    }
}

/// Counts the control frames in the current time window.
#[derive(Debug, Default)]
struct FrameCounter {
    window_start: Option<Instant>,
    frame_count: u32,
}

impl FrameCounter {
    /// Counts one frame, and returns whether it exceeds the limit.
    fn count_and_check_limit(&mut self, now: Instant) -> bool {
        let window_start = *self.window_start.get_or_insert(now);
        if now.saturating_duration_since(window_start) >= H2_CONTROL_FRAMES_WINDOW {
            *self = Self {
                window_start: Some(now),
                frame_count: 0,
            };
        }

        self.frame_count += 1;
        self.frame_count > H2_CONTROL_FRAMES_MAX
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use proptest::prelude::*;

    use super::{
        ControlFrameLimiter, FrameCounter, H2_CONTROL_FRAMES_MAX, H2_CONTROL_FRAMES_WINDOW,
        PING_TYPE, SETTINGS_TYPE,
    };
    use ringfort_base::time;

    const DATA_TYPE: u8 = 0;
    const HEADERS_TYPE: u8 = 1;
    const FRAME_LIMIT: usize = H2_CONTROL_FRAMES_MAX as usize;

    fn frame(frame_type: u8, payload: &[u8]) -> Vec<u8> {
        let len = u32::try_from(payload.len()).unwrap().to_be_bytes();
        [&len[1..], &[frame_type, 0, 0, 0, 0, 0], payload].concat()
    }

    /// Passes `bytes` through a limiter in chunks of `read_size` bytes. Returns the bytes, which
    /// the limiter may have corrupted.
    fn inspect_in_chunks(bytes: &[u8], read_size: usize) -> Vec<u8> {
        let mut limiter = ControlFrameLimiter::default();
        let mut bytes = bytes.to_vec();
        bytes
            .chunks_mut(read_size)
            .for_each(|chunk| limiter.inspect(chunk));
        bytes
    }

    #[test]
    fn first_frame_over_the_limit_is_corrupted_for_any_read_size() {
        for frame_type in [PING_TYPE, SETTINGS_TYPE] {
            let single_frame = frame(frame_type, b"a frame!");
            let flood = single_frame.repeat(FRAME_LIMIT + 10);
            for read_size in [1, 2, 9, 17, 4096, flood.len()] {
                let inspected_bytes = inspect_in_chunks(&flood, read_size);
                let changed_offsets: Vec<_> = (0..flood.len())
                    .filter(|offset| inspected_bytes[*offset] != flood[*offset])
                    .collect();
                assert_eq!(
                    changed_offsets,
                    [FRAME_LIMIT * single_frame.len() + 8],
                    "in pieces of {read_size}"
                );
            }
        }
    }

    #[test]
    fn data_and_headers_frames_and_their_payloads_are_not_counted() {
        let embedded_pings = frame(PING_TYPE, b"a frame!").repeat(FRAME_LIMIT + 10);
        let request_frames = [
            frame(DATA_TYPE, &embedded_pings),
            frame(HEADERS_TYPE, &[]).repeat(3 * FRAME_LIMIT),
        ]
        .concat();
        let within_limit = [
            frame(SETTINGS_TYPE, &[]),
            request_frames.clone(),
            frame(PING_TYPE, b"a frame!").repeat(FRAME_LIMIT - 1),
            request_frames,
        ]
        .concat();
        for read_size in [1, 10, 4096] {
            assert!(
                inspect_in_chunks(&within_limit, read_size) == within_limit,
                "in pieces of {read_size}"
            );
        }
    }

    #[test]
    fn occasional_pings_never_reach_the_limit() {
        let mut counter = FrameCounter::default();
        let mut now = time::mono();
        for _ in 0..10 * FRAME_LIMIT {
            assert!(!counter.count_and_check_limit(now));
            now += Duration::from_millis(100);
        }
        // The limit resets with each window.
        for _ in 0..3 {
            now += H2_CONTROL_FRAMES_WINDOW;
            assert!((0..FRAME_LIMIT).all(|_| !counter.count_and_check_limit(now)));
            assert!(counter.count_and_check_limit(now));
        }
    }

    proptest! {
        #[test]
        fn result_is_independent_of_read_size(
            frame_specs in prop::collection::vec((0_u8..10, 0_usize..40), 0..3 * FRAME_LIMIT),
            read_size in 1_usize..100,
        ) {
            let bytes: Vec<u8> = frame_specs.iter().flat_map(|(frame_type, len)| frame(*frame_type, &vec![6; *len])).collect();
            prop_assert!(inspect_in_chunks(&bytes, read_size) == inspect_in_chunks(&bytes, bytes.len().max(1)));
        }
    }
}
