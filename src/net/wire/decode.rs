//! Decodes bytes into frames and frames into messages, without I/O. It checks each length as soon
//! as it is known, including the sum of all parts. It allocates as the body arrives, so a claimed
//! length costs no memory. An unknown caller may not send parts.

use crate::wire::{Frame, FrameError, Kind, LAYOUT, LENGTH_BYTES, LONG_HEAD, SHORT_HEAD};
use ringfort_base::checksum;
use ringfort_base::limits::{
    FRAME_STEP_BYTES, GUEST_FRAME_BYTES_MAX, PEER_FRAME_BYTES_MAX, PEER_MESSAGE_BYTES_MAX,
};

/// Decodes one direction of a connection.
#[derive(Debug)]
pub struct Decoder {
    frame_bytes_max: usize,
    /// The parts received so far. It is empty between messages.
    parts: Vec<u8>,
    head: [u8; LONG_HEAD],
    head_len: usize,
    /// The body of the current frame, once its head is complete.
    body: Option<Body>,
}

#[derive(Debug)]
struct Body {
    kind: Kind,
    missing: usize,
    /// The bytes of the earlier parts, and from `frame_start` on those of this frame.
    bytes: Vec<u8>,
    frame_start: usize,
}

impl Default for Decoder {
    fn default() -> Self {
        Self {
            frame_bytes_max: GUEST_FRAME_BYTES_MAX,
            parts: Vec::new(),
            head: [0; LONG_HEAD],
            head_len: 0,
            body: None,
        }
    }
}

impl Decoder {
    /// Allows longer frames and parts, once the sender is authenticated.
    pub fn trust(&mut self) {
        self.frame_bytes_max = PEER_FRAME_BYTES_MAX;
    }

    /// Consumes `input` up to the end of the next message. Returns `None` if more input is needed.
    /// After an error the rest of the stream is meaningless.
    pub fn next(&mut self, input: &mut &[u8]) -> Result<Option<Frame>, FrameError> {
        loop {
            if let Some(body) = &mut self.body {
                body.fill(input);
                if body.missing > 0 {
                    return Ok(None);
                }

                let frame = self.finish()?;
                if frame.kind == Kind::Part {
                    self.parts = frame.body;
                    continue;
                }
                return Ok(Some(frame));
            }

            if !self.fill_head(input)? {
                return Ok(None);
            }
        }
    }

    /// Checks that the stream did not end inside a frame or after a part.
    pub fn end(&self) -> Result<(), FrameError> {
        let is_between_messages =
            self.head_len == 0 && self.body.is_none() && self.parts.is_empty();
        if is_between_messages {
            Ok(())
        } else {
            Err(FrameError::Truncated)
        }
    }

    /// The number of bytes allocated for the incomplete message.
    pub fn held(&self) -> usize {
        self.parts.capacity() + self.body.as_ref().map_or(0, |body| body.bytes.capacity())
    }

    /// Reads the head field by field. Returns true once it is complete.
    fn fill_head(&mut self, input: &mut &[u8]) -> Result<bool, FrameError> {
        loop {
            let needed = self.head_bytes_needed()?;
            if self.head_len >= needed {
                return self.begin_body().map(|()| true);
            }

            let Some(room) = self.head.get_mut(self.head_len..needed) else {
                return Err(FrameError::TooShort);
            };
            let taken = room.len().min(input.len());
            let (consumed, rest) = input.split_at_checked(taken).unwrap_or_default();
            for (slot, byte) in room.iter_mut().zip(consumed) {
                *slot = *byte;
            }
            *input = rest;
            self.head_len += taken;

            if self.head_len < needed {
                // The bytes so far may already be invalid.
                return self.head_bytes_needed().map(|_| false);
            }
        }
    }

    /// Validates the head so far, and returns how many of its bytes are needed next.
    fn head_bytes_needed(&self) -> Result<usize, FrameError> {
        let known = self.head.get(..self.head_len).unwrap_or_default();
        let Some(length) = known.first_chunk::<LENGTH_BYTES>() else {
            return Ok(LENGTH_BYTES);
        };

        let length = u32::from_le_bytes(*length);
        let bytes = usize::try_from(length).unwrap_or(usize::MAX);
        if length == 0 {
            return Err(FrameError::Empty);
        }
        if bytes > self.frame_bytes_max {
            return Err(FrameError::TooLong {
                length,
                max: self.frame_bytes_max,
            });
        }
        if bytes + LENGTH_BYTES < SHORT_HEAD {
            return Err(FrameError::TooShort);
        }

        if let Some(version) = known.get(4)
            && *version != LAYOUT
        {
            return Err(FrameError::UnknownVersion(*version));
        }

        let Some(code) = known.get(5) else {
            return Ok(LENGTH_BYTES + 2);
        };
        let kind = Kind::from_code(*code).ok_or(FrameError::UnknownKind(*code))?;
        let head = kind.head_len();
        let Some(body) = (bytes + LENGTH_BYTES).checked_sub(head) else {
            return Err(FrameError::TooShort);
        };
        self.check_parts(kind, body, length)?;
        Ok(head)
    }

    /// Checks the rules for long messages. A part must come from a trusted sender, must not be
    /// empty, and must be followed by a kind that may be long. All parts together must fit the
    /// limit of a message.
    fn check_parts(&self, kind: Kind, body: usize, length: u32) -> Result<(), FrameError> {
        let is_part = kind == Kind::Part;
        let is_untrusted_part = is_part && self.frame_bytes_max < PEER_FRAME_BYTES_MAX;
        let interrupts_message = !self.parts.is_empty() && !is_part && !kind.may_be_long();
        if is_untrusted_part || interrupts_message {
            return Err(FrameError::Unexpected);
        }
        if is_part && body == 0 {
            return Err(FrameError::TooShort);
        }

        let max = PEER_MESSAGE_BYTES_MAX.saturating_sub(self.parts.len());
        if body > max {
            Err(FrameError::TooLong { length, max })
        } else {
            Ok(())
        }
    }

    fn begin_body(&mut self) -> Result<(), FrameError> {
        let kind = self
            .head
            .get(5)
            .and_then(|code| Kind::from_code(*code))
            .ok_or(FrameError::TooShort)?;
        let length = self
            .head
            .first_chunk::<LENGTH_BYTES>()
            .map_or(0, |bytes| u32::from_le_bytes(*bytes));
        let bytes = usize::try_from(length).unwrap_or(usize::MAX);
        let missing = (bytes + LENGTH_BYTES)
            .checked_sub(kind.head_len())
            .ok_or(FrameError::TooShort)?;

        // Reserve at most one step, because the sender may never deliver the length that it claims.
        let mut bytes = core::mem::take(&mut self.parts);
        let frame_start = bytes.len();
        bytes.reserve(missing.min(FRAME_STEP_BYTES));
        self.body = Some(Body {
            kind,
            missing,
            bytes,
            frame_start,
        });
        Ok(())
    }

    /// Verifies the checksum of the completed frame, and resets the decoder for the next one.
    fn finish(&mut self) -> Result<Frame, FrameError> {
        let body = self.body.take().ok_or(FrameError::TooShort)?;
        self.head_len = 0;

        let head = self
            .head
            .get(..body.kind.head_len())
            .ok_or(FrameError::TooShort)?;
        let (before, crc) = head.split_last_chunk::<4>().ok_or(FrameError::TooShort)?;
        let frame_body = body.bytes.get(body.frame_start..).unwrap_or_default();
        if checksum::crc32c(&[before, frame_body]) != u32::from_le_bytes(*crc) {
            return Err(FrameError::Checksum);
        }

        let id = if body.kind.has_id() {
            before
                .last_chunk::<8>()
                .map_or(0, |id| u64::from_le_bytes(*id))
        } else {
            0
        };
        Ok(Frame {
            kind: body.kind,
            id,
            body: body.bytes,
        })
    }
}

impl Body {
    fn fill(&mut self, input: &mut &[u8]) {
        let taken = self.missing.min(input.len());
        let (consumed, rest) = input.split_at_checked(taken).unwrap_or_default();
        self.bytes.extend_from_slice(consumed);
        self.missing -= taken;
        *input = rest;
    }
}
