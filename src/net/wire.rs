//! Defines and encodes the frames between nodes, without I/O. [`decode`] reads them, and [`hello`]
//! defines the handshake.
//!
//! ```text
//!  0  u32  length of all that follows          all numbers little-endian
//!  4  u8   version of this layout
//!  5  u8   kind
//!  6  u64  request id                          kinds Request, Response and NoResponse only
//!  …  u32  CRC32C of all other bytes of the frame
//!  …       body
//! ```
//!
//! A long message spans consecutive frames. The last frame has the message's kind, and the earlier
//! frames have the kind `Part`.
//!
//! The checksum detects corruption that happens before encryption, which TLS cannot detect.
//!
//! The layout of the handshake frames (Hello and Refusal) never changes, so even incompatible
//! releases can exchange the reason for a refusal.

use ringfort_base::checksum;
use ringfort_base::limits::{PEER_FRAME_BYTES_MAX, PEER_MESSAGE_BYTES_MAX};

pub mod decode;
pub mod hello;

#[cfg(test)]
mod tests;

/// The version of the frame layout.
pub const LAYOUT_VERSION: u8 = 1;
const LENGTH_FIELD_BYTES: usize = 4;
/// The size of a frame header without a request id: length, version, kind and checksum.
const SHORT_HEADER_BYTES: usize = 10;
/// The size of a frame header with a request id.
const LONG_HEADER_BYTES: usize = 18;
/// The longest body that fits in one frame of any kind.
pub const BODY_BYTES_MAX: usize = PEER_FRAME_BYTES_MAX + LENGTH_FIELD_BYTES - LONG_HEADER_BYTES;

/// A class of traffic between two nodes. Each lane has its own connection, so that slow traffic
/// does not delay urgent traffic.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Lane {
    /// Membership gossip and failure detection.
    Gossip,
    /// The Raft messages that replicate the cluster's metadata.
    Control,
    /// Reads, writes and other small requests.
    Requests,
    /// Large transfers, such as repair and the moving of partitions.
    Bulk,
}

impl Lane {
    pub const ALL: [Self; 4] = [Self::Gossip, Self::Control, Self::Requests, Self::Bulk];

    pub fn name(self) -> &'static str {
        match self {
            Self::Gossip => "gossip",
            Self::Control => "control",
            Self::Requests => "requests",
            Self::Bulk => "bulk",
        }
    }
}

/// The type of a frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FrameKind {
    /// The first frame from either side.
    Hello,
    /// Rejects the connection. The listener sends this frame instead of its Hello, and then closes
    /// the connection.
    Refusal,
    /// A one-way message, which gets no response.
    Message,
    /// A request. Its response carries the same id.
    Request,
    Response,
    /// The request with this id gets no response. The body is a [`NoResponseReason`].
    NoResponse,
    Ping,
    Pong,
    /// A piece of a long message, request or response. More pieces follow, and the last piece has
    /// the real kind.
    Part,
}

impl FrameKind {
    const ALL: [Self; 9] = [
        Self::Hello,
        Self::Refusal,
        Self::Message,
        Self::Request,
        Self::Response,
        Self::NoResponse,
        Self::Ping,
        Self::Pong,
        Self::Part,
    ];

    fn code(self) -> u8 {
        match self {
            Self::Hello => 1,
            Self::Refusal => 2,
            Self::Message => 3,
            Self::Request => 4,
            Self::Response => 5,
            Self::NoResponse => 6,
            Self::Ping => 7,
            Self::Pong => 8,
            Self::Part => 9,
        }
    }

    fn from_code(code: u8) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| kind.code() == code)
    }

    fn has_request_id(self) -> bool {
        matches!(self, Self::Request | Self::Response | Self::NoResponse)
    }

    /// Whether a body of this kind may span several frames.
    fn may_span_frames(self) -> bool {
        matches!(self, Self::Message | Self::Request | Self::Response)
    }

    /// The number of bytes before the body.
    fn header_len(self) -> usize {
        if self.has_request_id() {
            LONG_HEADER_BYTES
        } else {
            SHORT_HEADER_BYTES
        }
    }
}

/// Why a request gets no response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NoResponseReason {
    /// Too many requests are running, so this request was not started.
    Busy,
    /// The handler failed. The outcome is unknown.
    HandlerFailed,
}

impl NoResponseReason {
    pub fn encode(self) -> [u8; 1] {
        match self {
            Self::Busy => [1],
            Self::HandlerFailed => [2],
        }
    }

    /// An unknown code decodes as `HandlerFailed`, which leaves the request's outcome unknown.
    pub fn decode(body: &[u8]) -> Self {
        if body == Self::Busy.encode() {
            Self::Busy
        } else {
            Self::HandlerFailed
        }
    }
}

/// A decoded frame. For a long message, `body` includes the bodies of the preceding `Part` frames.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Frame {
    pub kind: FrameKind,
    /// The request id, or 0 for a kind of frame that has none.
    pub request_id: u64,
    pub body: Vec<u8>,
}

/// A violation of the framing. It ends the connection, because the start of the next frame is
/// unknown.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    #[error("an empty frame")]
    Empty,
    /// The frame is longer than the connection's current limit.
    #[error("a frame of {length} bytes where {max} are the most")]
    TooLong { length: u32, max: usize },
    #[error("a frame that ends within its head")]
    TooShort,
    #[error("a frame of layout {0}")]
    UnknownVersion(u8),
    #[error("a frame of kind {0}")]
    UnknownKind(u8),
    #[error("a frame whose checksum does not fit")]
    ChecksumMismatch,
    #[error("a frame that breaks off")]
    Truncated,
    #[error("a frame of a kind that is not expected here")]
    UnexpectedKind,
    /// A malformed Hello or Refusal.
    #[error("first words that cannot be understood")]
    MalformedHandshake,
}

/// One frame: `header[..header_len]`, then the body.
struct EncodedFrame<'a> {
    header: [u8; LONG_HEADER_BYTES],
    header_len: usize,
    body: &'a [u8],
}

impl<'a> EncodedFrame<'a> {
    /// Builds the header. `None` if the body is longer than [`BODY_BYTES_MAX`].
    fn new(kind: FrameKind, id: u64, body: &'a [u8]) -> Option<Self> {
        let header_len = kind.header_len();
        if body.len() > BODY_BYTES_MAX {
            return None;
        }

        let length = u32::try_from(header_len - LENGTH_FIELD_BYTES + body.len()).ok()?;
        let mut header = [0; LONG_HEADER_BYTES];
        let (header_fields, checksum) =
            header.get_mut(..header_len)?.split_last_chunk_mut::<4>()?;

        // A short header has no room for the id, so `zip` stops before the id's bytes.
        let field_bytes = length
            .to_le_bytes()
            .into_iter()
            .chain([LAYOUT_VERSION, kind.code()])
            .chain(id.to_le_bytes());
        for (slot, byte) in header_fields.iter_mut().zip(field_bytes) {
            *slot = byte;
        }
        *checksum = checksum::crc32c(&[header_fields, body]).to_le_bytes();

        Some(Self {
            header,
            header_len,
            body,
        })
    }

    fn len(&self) -> usize {
        self.header_len + self.body.len()
    }

    fn append_to(&self, buffer: &mut Vec<u8>) {
        buffer.extend_from_slice(self.header.get(..self.header_len).unwrap_or_default());
        buffer.extend_from_slice(self.body);
    }
}

/// A message split into frames, ready to be queued. The headers are built in advance, so that the
/// send queue is locked only for copying. The body is borrowed, and is copied only once, into the
/// queue.
pub struct EncodedMessage<'a> {
    /// The leading `Part` frames. Empty if the body fits in one frame.
    parts: Vec<EncodedFrame<'a>>,
    last_frame: EncodedFrame<'a>,
}

impl<'a> EncodedMessage<'a> {
    /// Splits `body` into frames. `None` if the body is too long for `kind`.
    pub fn new(kind: FrameKind, id: u64, mut body: &'a [u8]) -> Option<Self> {
        if body.len() > PEER_MESSAGE_BYTES_MAX {
            return None;
        }

        let mut parts = Vec::new();
        while body.len() > BODY_BYTES_MAX && kind.may_span_frames() {
            let (part, rest) = body.split_at_checked(BODY_BYTES_MAX)?;
            parts.push(EncodedFrame::new(FrameKind::Part, 0, part)?);
            body = rest;
        }

        Some(Self {
            parts,
            last_frame: EncodedFrame::new(kind, id, body)?,
        })
    }

    /// The total size of the frames in bytes.
    pub fn len(&self) -> usize {
        self.parts.iter().map(EncodedFrame::len).sum::<usize>() + self.last_frame.len()
    }

    pub fn is_empty(&self) -> bool {
        false
    }

    /// Whether the message spans several frames.
    pub fn spans_frames(&self) -> bool {
        !self.parts.is_empty()
    }

    pub fn append_to(&self, buffer: &mut Vec<u8>) {
        for part in &self.parts {
            part.append_to(buffer);
        }
        self.last_frame.append_to(buffer);
    }
}

/// Encodes one message into a new buffer. `None` if the body is too long.
pub fn encode(kind: FrameKind, id: u64, body: &[u8]) -> Option<Vec<u8>> {
    let message = EncodedMessage::new(kind, id, body)?;
    let mut bytes = Vec::with_capacity(message.len());
    message.append_to(&mut bytes);
    Some(bytes)
}

/// The total length of the first frame in `frames`, or `None` if there is no frame. The length is
/// not validated, so use this function only on frames that this node has encoded.
pub fn first_frame_len(frames: &[u8]) -> Option<usize> {
    let length = frames
        .first_chunk::<LENGTH_FIELD_BYTES>()
        .map(|bytes| u32::from_le_bytes(*bytes))?;
    usize::try_from(length)
        .ok()
        .map(|length| length + LENGTH_FIELD_BYTES)
}
