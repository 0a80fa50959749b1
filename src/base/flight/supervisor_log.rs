//! Forwards log lines from the supervisor process to its worker process, which writes the log. The
//! supervisor appends the lines to the crash buffer, a shared memory region that the worker polls.
//! Neither process waits for the other. The buffer starts zeroed and no line contains a zero byte,
//! so the first zero byte marks the end of the lines.

use std::os::unix::fs::FileExt;
use std::sync::atomic::Ordering;

use crate::flight::{CrashBuffer, SUPERVISOR_LOG_OFFSET, WORKER_BUFFER, WorkerBuffer, word};
use crate::limits::SUPERVISOR_LOG_BYTES_MAX;

impl CrashBuffer {
    /// Whether the worker has opened its log and started to poll this buffer.
    pub fn has_reader(&self) -> bool {
        self.word(word::SUPERVISOR_LOG_READER_FLAG) != 0
    }

    /// Appends a line for the worker. `written_bytes` is the number of bytes written so far.
    /// Returns the new total, which is unchanged if the line does not fit.
    pub fn append_supervisor_line(&self, written_bytes: u64, line: &[u8]) -> u64 {
        let bytes = [line, b"\n"].concat();
        let end = written_bytes + bytes.len() as u64;
        let was_written = end <= SUPERVISOR_LOG_BYTES_MAX
            && self
                .file
                .write_all_at(&bytes, SUPERVISOR_LOG_OFFSET + written_bytes)
                .is_ok();
        if was_written { end } else { written_bytes }
    }
}

impl WorkerBuffer {
    fn read_supervisor_log(&self, offset: u64) -> Vec<u8> {
        if let Some(word) = self.word(word::SUPERVISOR_LOG_READER_FLAG) {
            word.store(1, Ordering::Relaxed);
        }

        // Read one byte first. A zero means that nothing new has been written.
        let mut first_byte = [0];
        if self
            .file
            .read_exact_at(&mut first_byte, SUPERVISOR_LOG_OFFSET + offset)
            .is_err()
            || first_byte == [0]
        {
            return Vec::new();
        }

        let mut bytes = vec![0; usize::try_from(SUPERVISOR_LOG_BYTES_MAX - offset).unwrap_or(0)];
        if self
            .file
            .read_exact_at(&mut bytes, SUPERVISOR_LOG_OFFSET + offset)
            .is_err()
        {
            return Vec::new();
        }

        let end = bytes.iter().position(|byte| *byte == 0);
        bytes.truncate(end.unwrap_or(bytes.len()));

        // Leave a partly written line for the next call.
        let last_newline = bytes.iter().rposition(|byte| *byte == b'\n');
        bytes.truncate(last_newline.map_or(0, |index| index + 1));
        bytes
    }
}

/// Returns the supervisor's complete lines from byte `offset` on. The result is empty if this
/// process has no crash buffer. The first call also signals to the supervisor that the worker is
/// reading.
pub fn read_from(offset: u64) -> Vec<u8> {
    WORKER_BUFFER
        .get()
        .map(|buffer| buffer.read_supervisor_log(offset))
        .unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use crate::flight::tests::buffer_handles;
    use crate::limits::SUPERVISOR_LOG_BYTES_MAX;

    #[test]
    fn the_worker_reads_each_line_once_and_an_oversized_line_is_dropped() {
        let (supervisor_buffer, worker_buffer) = buffer_handles();
        assert!(!supervisor_buffer.has_reader());
        assert_eq!(worker_buffer.read_supervisor_log(0), b"");
        assert!(supervisor_buffer.has_reader());
        let written_bytes = supervisor_buffer
            .append_supervisor_line(supervisor_buffer.append_supervisor_line(0, b"one"), b"two");
        assert_eq!(
            (
                worker_buffer.read_supervisor_log(0).as_slice(),
                worker_buffer.read_supervisor_log(4).as_slice()
            ),
            (&b"one\ntwo\n"[..], &b"two\n"[..])
        );
        assert_eq!(
            (
                written_bytes,
                worker_buffer.read_supervisor_log(written_bytes)
            ),
            (8, Vec::new())
        );
        let long_line =
            vec![b'x'; usize::try_from(SUPERVISOR_LOG_BYTES_MAX - written_bytes).unwrap()];
        assert_eq!(
            supervisor_buffer.append_supervisor_line(written_bytes, &long_line),
            written_bytes,
            "its end has no room"
        );
        let end_offset = supervisor_buffer.append_supervisor_line(written_bytes, &long_line[1..]);
        assert_eq!(
            (
                end_offset,
                worker_buffer.read_supervisor_log(written_bytes).len() as u64
            ),
            (
                SUPERVISOR_LOG_BYTES_MAX,
                SUPERVISOR_LOG_BYTES_MAX - written_bytes
            )
        );
        assert_eq!(worker_buffer.read_supervisor_log(end_offset), b"");
    }
}
