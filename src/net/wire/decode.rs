//! Decodes bytes into frames and frames into messages, without I/O. Each length is checked as soon
//! as it is known. Memory is allocated as the body arrives, so a header that claims a huge length
//! costs almost none. An unauthenticated sender may not send a message that spans several frames.

use crate::wire::{
    Frame, FrameError, FrameKind, LAYOUT_VERSION, LENGTH_FIELD_BYTES, LONG_HEADER_BYTES,
    SHORT_HEADER_BYTES,
};
use ringfort_base::checksum;
use ringfort_base::limits::{
    FRAME_ALLOCATION_STEP_BYTES, PEER_FRAME_BYTES_MAX, PEER_MESSAGE_BYTES_MAX,
    UNAUTHENTICATED_FRAME_BYTES_MAX,
};

/// Decodes one direction of a connection.
#[derive(Debug)]
pub struct Decoder {
    frame_bytes_max: usize,
    /// The concatenated bodies of the `Part` frames (the leading pieces of a long message) received
    /// so far. Empty between messages.
    joined_parts: Vec<u8>,
    header: [u8; LONG_HEADER_BYTES],
    received_header_len: usize,
    /// The body of the current frame, once its header is complete.
    body: Option<PartialBody>,
}

#[derive(Debug)]
struct PartialBody {
    kind: FrameKind,
    missing_len: usize,
    /// The bodies of the preceding `Part` frames, followed by this frame's body, which begins at
    /// `frame_body_offset`.
    bytes: Vec<u8>,
    frame_body_offset: usize,
}

impl Default for Decoder {
    fn default() -> Self {
        Self {
            frame_bytes_max: UNAUTHENTICATED_FRAME_BYTES_MAX,
            joined_parts: Vec::new(),
            header: [0; LONG_HEADER_BYTES],
            received_header_len: 0,
            body: None,
        }
    }
}

impl Decoder {
    /// Raises the frame size limit, and allows `Part` frames. Call it once the sender is
    /// authenticated.
    pub fn allow_large_frames(&mut self) {
        self.frame_bytes_max = PEER_FRAME_BYTES_MAX;
    }

    /// Consumes `input` up to the end of the next message. Returns `None` if more input is needed.
    /// After an error the rest of the stream is meaningless.
    pub fn next(&mut self, input: &mut &[u8]) -> Result<Option<Frame>, FrameError> {
        loop {
            if let Some(body) = &mut self.body {
                body.fill(input);
                if body.missing_len > 0 {
                    return Ok(None);
                }

                let frame = self.finish_frame()?;
                if frame.kind == FrameKind::Part {
                    self.joined_parts = frame.body;
                    continue;
                }
                return Ok(Some(frame));
            }

            if !self.fill_header(input)? {
                return Ok(None);
            }
        }
    }

    /// Checks that the stream did not end inside a frame, or between the frames of one message.
    pub fn check_end_of_stream(&self) -> Result<(), FrameError> {
        let is_between_messages =
            self.received_header_len == 0 && self.body.is_none() && self.joined_parts.is_empty();
        if is_between_messages {
            Ok(())
        } else {
            Err(FrameError::Truncated)
        }
    }

    /// The number of bytes allocated for the incomplete message.
    pub fn allocated_bytes(&self) -> usize {
        self.joined_parts.capacity() + self.body.as_ref().map_or(0, |body| body.bytes.capacity())
    }

    /// Reads the header field by field. Returns true once the header is complete.
    fn fill_header(&mut self, input: &mut &[u8]) -> Result<bool, FrameError> {
        loop {
            let needed_len = self.header_bytes_needed()?;
            if self.received_header_len >= needed_len {
                return self.begin_body().map(|()| true);
            }

            let Some(unfilled_header) = self.header.get_mut(self.received_header_len..needed_len)
            else {
                return Err(FrameError::TooShort);
            };
            let copy_len = unfilled_header.len().min(input.len());
            let (copied_bytes, rest) = input.split_at_checked(copy_len).unwrap_or_default();
            for (slot, byte) in unfilled_header.iter_mut().zip(copied_bytes) {
                *slot = *byte;
            }
            *input = rest;
            self.received_header_len += copy_len;

            if self.received_header_len < needed_len {
                // The input is used up. Validate the partial header, so that an error is reported
                // as early as possible.
                return self.header_bytes_needed().map(|_| false);
            }
        }
    }

    /// Validates the header bytes received so far. Returns the header length that must be reached
    /// before the next field can be validated.
    fn header_bytes_needed(&self) -> Result<usize, FrameError> {
        let received_header = self
            .header
            .get(..self.received_header_len)
            .unwrap_or_default();
        let Some(length) = received_header.first_chunk::<LENGTH_FIELD_BYTES>() else {
            return Ok(LENGTH_FIELD_BYTES);
        };

        let length = u32::from_le_bytes(*length);
        let frame_len = usize::try_from(length).unwrap_or(usize::MAX);
        if length == 0 {
            return Err(FrameError::Empty);
        }
        if frame_len > self.frame_bytes_max {
            return Err(FrameError::TooLong {
                length,
                max: self.frame_bytes_max,
            });
        }
        if frame_len + LENGTH_FIELD_BYTES < SHORT_HEADER_BYTES {
            return Err(FrameError::TooShort);
        }

        if let Some(version) = received_header.get(4)
            && *version != LAYOUT_VERSION
        {
            return Err(FrameError::UnknownVersion(*version));
        }

        let Some(kind_code) = received_header.get(5) else {
            return Ok(LENGTH_FIELD_BYTES + 2);
        };
        let kind = FrameKind::from_code(*kind_code).ok_or(FrameError::UnknownKind(*kind_code))?;
        let header_len = kind.header_len();
        let Some(body_len) = (frame_len + LENGTH_FIELD_BYTES).checked_sub(header_len) else {
            return Err(FrameError::TooShort);
        };
        self.check_parts(kind, body_len, length)?;
        Ok(header_len)
    }

    /// Checks the rules for messages that span several frames. A `Part` frame must come from an
    /// authenticated sender, and must not be empty. The frame after it must be another part, a
    /// message, a request or a response. The joined body must not exceed `PEER_MESSAGE_BYTES_MAX`.
    fn check_parts(&self, kind: FrameKind, body_len: usize, length: u32) -> Result<(), FrameError> {
        let is_part = kind == FrameKind::Part;
        let is_unauthenticated_part = is_part && self.frame_bytes_max < PEER_FRAME_BYTES_MAX;
        let interrupts_message =
            !self.joined_parts.is_empty() && !is_part && !kind.may_span_frames();
        if is_unauthenticated_part || interrupts_message {
            return Err(FrameError::UnexpectedKind);
        }
        if is_part && body_len == 0 {
            return Err(FrameError::TooShort);
        }

        let body_bytes_max = PEER_MESSAGE_BYTES_MAX.saturating_sub(self.joined_parts.len());
        if body_len > body_bytes_max {
            Err(FrameError::TooLong {
                length,
                max: body_bytes_max,
            })
        } else {
            Ok(())
        }
    }

    fn begin_body(&mut self) -> Result<(), FrameError> {
        let kind = self
            .header
            .get(5)
            .and_then(|kind_code| FrameKind::from_code(*kind_code))
            .ok_or(FrameError::TooShort)?;
        let length = self
            .header
            .first_chunk::<LENGTH_FIELD_BYTES>()
            .map_or(0, |bytes| u32::from_le_bytes(*bytes));
        let frame_len = usize::try_from(length).unwrap_or(usize::MAX);
        let missing_len = (frame_len + LENGTH_FIELD_BYTES)
            .checked_sub(kind.header_len())
            .ok_or(FrameError::TooShort)?;

        // Reserve at most `FRAME_ALLOCATION_STEP_BYTES` in advance, because the sender may claim a
        // length and never send that many bytes.
        let mut bytes = core::mem::take(&mut self.joined_parts);
        let frame_body_offset = bytes.len();
        bytes.reserve(missing_len.min(FRAME_ALLOCATION_STEP_BYTES));
        self.body = Some(PartialBody {
            kind,
            missing_len,
            bytes,
            frame_body_offset,
        });
        Ok(())
    }

    /// Verifies the checksum of the completed frame, and resets the decoder for the next one.
    fn finish_frame(&mut self) -> Result<Frame, FrameError> {
        let body = self.body.take().ok_or(FrameError::TooShort)?;
        self.received_header_len = 0;

        let header = self
            .header
            .get(..body.kind.header_len())
            .ok_or(FrameError::TooShort)?;
        let (header_fields, crc) = header.split_last_chunk::<4>().ok_or(FrameError::TooShort)?;
        let frame_body = body.bytes.get(body.frame_body_offset..).unwrap_or_default();
        if checksum::crc32c(&[header_fields, frame_body]) != u32::from_le_bytes(*crc) {
            return Err(FrameError::ChecksumMismatch);
        }

        let request_id = if body.kind.has_request_id() {
            header_fields
                .last_chunk::<8>()
                .map_or(0, |request_id| u64::from_le_bytes(*request_id))
        } else {
            0
        };
        Ok(Frame {
            kind: body.kind,
            request_id,
            body: body.bytes,
        })
    }
}

impl PartialBody {
    fn fill(&mut self, input: &mut &[u8]) {
        let copy_len = self.missing_len.min(input.len());
        let (copied_bytes, rest) = input.split_at_checked(copy_len).unwrap_or_default();
        self.bytes.extend_from_slice(copied_bytes);
        self.missing_len -= copy_len;
        *input = rest;
    }
}
