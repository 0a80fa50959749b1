//! The messages between a node and its engine, and the limits that both enforce. The engine is the
//! child process that runs the app's JavaScript. Both run the same binary, so the format has no
//! version. A *call* is one invocation of the app's code. In all messages, the field `call` is the
//! id of a call, and `request` is the id of a request that the app sends during a call.
//!
//! ```text
//! frame = length u32, little-endian · the message in postcard
//! ```

use std::io;
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// The CPU time limit of one call. It counts CPU time and not wall time, so that the app is not
/// blamed when the machine is busy.
pub const CALL_CPU_MAX: Duration = Duration::from_secs(1);
/// The wall time limit of one call, including its waits.
pub const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// How much CPU time a job (a call that does background work) may use between two awaits. The node
/// enforces the job's overall timeout.
pub const JOB_CPU_MAX: Duration = Duration::from_secs(30);
pub const HEAP_BYTES_MAX: usize = 128 << 20;
/// The maximum body size. It applies to the app's responses, to nested requests (those that the app
/// sends during a call), and to the replies to nested requests. The largest stored value fits, even
/// in base64.
pub const BODY_BYTES_MAX: usize = 2 << 20;
/// The size limit of a message's path and headers.
pub const HEAD_BYTES_MAX: usize = 32 << 10;
pub const TOO_LARGE_MESSAGE: &str = "a body may have 2 MiB, and the path and headers 32 KiB";
pub const FRAME_TO_NODE_BYTES_MAX: usize = BODY_BYTES_MAX + 2 * HEAD_BYTES_MAX;
/// The maximum number of nested requests in flight, for each of four kinds, in this order: requests
/// to the store, calls to the app's objects, requests to one external server, and cache lookups.
/// Further requests wait in the app's heap. The limits are separate so that slow external servers
/// or cache lookups cannot block access to the store.
pub const NESTED_REQUESTS_MAX: [usize; 4] = [64, 512, 16, 512];
/// The size limit of an error message, a stack trace or a log line.
pub const TEXT_BYTES_MAX: usize = 2048;
/// The module name of the app's code in stack traces.
pub const APP_MODULE_NAME: &str = "app.js";
/// The call id that is reserved for loading the app's code.
pub const LOAD_CALL_ID: u64 = 0;
/// How much of the native stack a [`Snapshot`] copies. A deeper stack loses its outer frames.
pub const SNAPSHOT_STACK_BYTES: usize = 128 << 10;

/// The headers and body of an HTTP request or response.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub struct Content<'m> {
    /// Alternating names and values, each followed by a line feed. Each character stands for one
    /// byte (Latin-1).
    pub headers: &'m str,
    #[serde(serialize_with = "serialize_as_bytes")]
    pub body: &'m [u8],
}

fn serialize_as_bytes<S: serde::Serializer>(
    bytes: &&[u8],
    serializer: S,
) -> Result<S::Ok, S::Error> {
    serializer.serialize_bytes(bytes)
}

#[derive(Debug, Serialize, Deserialize)]
pub enum ToEngine<'m> {
    /// Loads the app's code. This is the first message.
    Load {
        runs_jobs: bool,
        code: &'m str,
        /// What the app's manifest declares, as JSON.
        manifest_json: &'m str,
    },
    /// An HTTP request for the app's `fetch` handler. Call ids increase with each new call. If a
    /// device is calling, `sender` is a numeric id for it, and `device` holds its fleet and its id.
    Fetch {
        call: u64,
        sender: Option<u64>,
        method: &'m str,
        url: &'m str,
        device: Option<(&'m str, &'m str)>,
        /// Who is calling. For a device, this is its token's claims in base64url. For a user or an
        /// anonymous visitor of the app's web pages, it is JSON. Otherwise it is empty.
        identity: &'m str,
        content: Content<'m>,
    },
    /// Runs a job or one of the app's methods. `input` and the response are JSON; see
    /// `prelude/exports.js`.
    Invoke {
        call: u64,
        sender: Option<u64>,
        input: &'m str,
    },
    /// Cancels a job whose result is no longer needed.
    Cancel { call: u64 },
    /// A liveness check, which the node needs because a job may send nothing for a long time.
    Ping,
    /// Replaces the values of `ctx.secret` with those in this JSON object.
    SetSecrets { json: &'m str },
    /// Shifts the app's clock, because fault injection or `ringfort app test` has moved the node's
    /// wall clock.
    ShiftClock { by_ms: i64 },
    /// The response to a [`ToNode::Request`].
    Reply {
        request: u64,
        status: u16,
        content: Content<'m>,
    },
}

#[derive(Debug, Serialize, Deserialize)]
pub enum ToNode<'m> {
    /// The sandbox could not be set up. The process exits without running any code.
    SandboxFailed {
        reason: &'m str,
    },
    Responded {
        call: u64,
        status: u16,
        content: Content<'m>,
    },
    /// Reports a failure of the app. This ends the call, unless the cause is [`Cause::Status500`]
    /// or [`Cause::Unhandled`]. `call` may have ended already, because a timer can outlive its call
    /// and then fail.
    Failed {
        call: u64,
        cause: Cause,
        thrown: ThrownError,
    },
    /// The call ended through no fault of the app, typically because it did not catch a transient
    /// error of the store.
    Refused {
        call: u64,
        status: u16,
    },
    /// The call was not started, because the process has exceeded a limit or the call has waited
    /// too long.
    NotStarted {
        call: u64,
    },
    Pong,
    /// `call` is about to fail, probably because of a transient error that another call received.
    /// The two calls may await the same promise.
    SharedFailure {
        call: u64,
        /// The call that received the error.
        origin_call: u64,
    },
    /// The call could not be interrupted, so the CPU watchdog is ending the process. This is the
    /// process's last message.
    Stuck {
        call: u64,
    },
    /// A nested request: the app calls Ringfort or an external server during `call`.
    Request {
        request: u64,
        call: u64,
        method: &'m str,
        path: &'m str,
        content: Content<'m>,
    },
    Log {
        level: &'m str,
        parts: Vec<&'m str>,
    },
    /// The app raises or clears one of its own alarms.
    Alarm {
        name: &'m str,
        is_on: bool,
    },
    /// The call has read a secret that has no value in this cluster.
    MissingSecret {
        call: u64,
        name: &'m str,
    },
    /// Sent just before a signal ends the process. If the CPU watchdog sent the signal,
    /// [`Self::Stuck`] follows. The stack may contain user data.
    Snapshot {
        snapshot: Snapshot,
        stack: &'m [u8],
    },
}

/// The state of the process when a signal interrupted it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Snapshot {
    pub signal: i32,
    /// Whether another process sent the signal.
    pub is_external: bool,
    /// The program counter, the stack pointer, the frame pointer and ARM's link register.
    pub registers: [u64; 4],
    /// The address of the first byte of the copied stack.
    pub stack_address: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Cause {
    Threw,
    /// The handler returned status 500, as frameworks do for an exception. The response follows in
    /// its own message.
    Status500,
    /// A timer, or a promise that nobody awaits, has failed. The call continues.
    Unhandled,
    OutOfCpu,
    OutOfMemory,
    OutOfTime,
}

/// A JavaScript exception. Any of its texts may contain user data.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ThrownError {
    pub class: String,
    pub message: String,
    pub stack: String,
    /// The errors in the `cause` chain, and the `errors` of an `AggregateError`. The list is flat:
    /// in each entry, `causes` is empty.
    pub causes: Vec<ThrownError>,
    /// The name of the exported method or job function that threw. The node sets it after it
    /// receives the error.
    #[serde(skip)]
    pub export: Option<String>,
}

/// Appends `message` to `buffer` as one frame.
pub fn write_frame(buffer: &mut Vec<u8>, message: &impl Serialize) {
    let start = buffer.len();
    buffer.extend_from_slice(&[0; 4]);
    *buffer = postcard::serialize_with_flavor(message, std::mem::take(buffer))
        .unwrap_or_else(|error| unreachable!("every message can be written to memory: {error}"));

    // Fill in the length prefix, which is known only now.
    let length = u32::try_from(buffer.len() - start - 4).unwrap_or(u32::MAX);
    for (byte, value) in buffer.iter_mut().skip(start).zip(length.to_le_bytes()) {
        *byte = value;
    }
}

/// Encodes [`ToNode::Stuck`] as a padded frame. A signal handler calls this, so it must not
/// allocate.
pub(crate) fn stuck_frame(call_id: u64) -> [u8; 16] {
    let mut frame = [0; 16];
    frame[0] = 12;
    // The message always fits.
    let _encode_result = postcard::to_slice(&ToNode::Stuck { call: call_id }, &mut frame[4..]);
    frame
}

/// Encodes the start of a [`ToNode::Snapshot`] frame: everything before the
/// [`SNAPSHOT_STACK_BYTES`] of stack. A signal handler calls this, so it must not allocate.
pub(crate) fn snapshot_frame_head<'b>(
    snapshot: &Snapshot,
    buffer: &'b mut [u8],
) -> Option<&'b [u8]> {
    let (prefix, message) = buffer.split_first_chunk_mut()?;

    // Encode the message with an empty stack. Its last byte is then the stack's length, 0. Replace
    // that byte with the real length.
    let stackless_message = ToNode::Snapshot {
        snapshot: *snapshot,
        stack: &[],
    };
    let fields_len = postcard::to_slice(&stackless_message, message).ok()?.len() - 1;
    let encoded_stack_len =
        postcard::to_slice(&SNAPSHOT_STACK_BYTES, message.get_mut(fields_len..)?).ok()?;
    let head_len = fields_len + encoded_stack_len.len();

    *prefix = u32::try_from(head_len + SNAPSHOT_STACK_BYTES)
        .ok()?
        .to_le_bytes();
    buffer.get(..4 + head_len)
}

/// Decodes the first message and advances `input` past it. Returns `None` if the message has not
/// arrived in full.
pub fn read_frame<'m, M: Deserialize<'m>>(
    input: &mut &'m [u8],
    bytes_max: usize,
) -> io::Result<Option<M>> {
    let Some((length, rest)) = input.split_first_chunk() else {
        return Ok(None);
    };
    let length = u32::from_le_bytes(*length) as usize;
    if length > bytes_max {
        return Err(io::ErrorKind::InvalidData.into());
    }

    let Some((message, rest)) = rest.split_at_checked(length) else {
        return Ok(None);
    };

    *input = rest;
    postcard::from_bytes(message)
        .map(Some)
        .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}

/// Returns the longest prefix of `text` that has at most `bytes_max` bytes and ends at a character
/// boundary.
pub fn truncate(text: &str, bytes_max: usize) -> &str {
    text.split_at(text.floor_char_boundary(bytes_max)).0
}

#[cfg(test)]
mod tests {
    use super::{ToNode, read_frame, write_frame};

    #[test]
    fn read_accepts_only_a_complete_frame_within_the_size_limit() {
        let mut frame = Vec::new();
        write_frame(
            &mut frame,
            &ToNode::Alarm {
                name: "leak",
                is_on: true,
            },
        );
        for end in 0..frame.len() {
            assert!(
                read_frame::<ToNode>(&mut &frame[..end], 100)
                    .unwrap()
                    .is_none()
            );
        }
        std::assert_matches!(
            read_frame(&mut &frame[..], 100),
            Ok(Some(ToNode::Alarm {
                name: "leak",
                is_on: true
            }))
        );
        assert!(read_frame::<ToNode>(&mut &frame[..4], 3).is_err());
        assert!(read_frame::<ToNode>(&mut &[1, 0, 0, 0, 99][..], 100).is_err());
    }
}
