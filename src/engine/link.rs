//! Reads and writes the socket that connects the JavaScript engine process to its parent, the node.
//! The socket is the engine's standard input.

use std::io;
use std::sync::atomic::Ordering;
use std::time::Duration;

use rustix::buffer::spare_capacity;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::retry_on_intr;

use crate::signals::IS_WRITING;
use crate::wire::{self, ToNode};

const BUFFER_BYTES: usize = 64 << 10;

/// Buffers outgoing messages, so that the responses to one batch of calls are sent in one write.
#[derive(Default)]
pub(crate) struct OutputBuffer(Vec<u8>);

impl OutputBuffer {
    /// Buffers a message, and flushes the buffer once it holds `BUFFER_BYTES`.
    pub(crate) fn send(&mut self, message: &ToNode<'_>) {
        wire::write_frame(&mut self.0, message);
        if self.0.len() >= BUFFER_BYTES {
            // Ignoring an error is safe: a broken socket also fails the next read, which ends the
            // process.
            let _flush_result = self.flush();
        }
    }

    pub(crate) fn flush(&mut self) -> io::Result<()> {
        let buffered = self.0.drain(..);
        let mut rest = buffered.as_slice();

        IS_WRITING.store(true, Ordering::SeqCst);
        while !rest.is_empty() {
            let written_len = retry_on_intr(|| rustix::io::write(io::stdin(), rest))?;
            rest = rest.split_at(written_len).1;
        }
        IS_WRITING.store(false, Ordering::SeqCst);
        Ok(())
    }
}

/// Appends to `input` any bytes that arrive before the timeout. Returns false once the node has
/// closed the socket.
pub(crate) fn receive(input: &mut Vec<u8>, timeout: Option<Duration>) -> io::Result<bool> {
    let socket = io::stdin();
    if let Some(timeout) = timeout.and_then(|timeout| Timespec::try_from(timeout).ok())
        && retry_on_intr(|| poll(&mut [PollFd::new(&socket, PollFlags::IN)], Some(&timeout)))? == 0
    {
        return Ok(true);
    }

    input.reserve(BUFFER_BYTES);
    Ok(retry_on_intr(|| rustix::io::read(&socket, spare_capacity(input)))? > 0)
}
