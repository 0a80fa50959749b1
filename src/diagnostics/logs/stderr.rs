//! Writes log lines to standard error without blocking, because a pipe that nobody reads must not
//! stop the node. If the pipe is full, lines are dropped from standard error and counted. They are
//! still written to the log file.

use std::fmt::Write as _;
use std::fs::{File, OpenOptions};
use std::io;
use std::io::Write as _;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::OpenOptionsExt as _;

use rustix::event::{PollFd, PollFlags, Timespec};
use rustix::fs::{FileType, OFlags};
use rustix::io::Errno;
use rustix::net::SendFlags;

/// How long a write waits for the reader of standard error. This is long enough for a terminal to
/// finish drawing.
const WRITE_TIMEOUT_MS: i64 = 20;

#[derive(Debug)]
pub(super) struct StderrWriter {
    destination: Destination,
    /// The number of lines dropped since the last successful write.
    dropped_count: u64,
    /// Whether the last line was written only in part.
    is_mid_line: bool,
}

#[derive(Debug)]
enum Destination {
    /// A regular file, or a descriptor that could not be reopened. It gets ordinary blocking
    /// writes.
    Blocking,
    /// A socket, such as that of systemd's journal.
    Socket,
    /// A pipe or a terminal, reopened in non-blocking mode. The original descriptor is left
    /// unchanged, because other processes share it and may rely on blocking writes.
    Reopened(File),
}

impl StderrWriter {
    pub(super) fn new() -> Self {
        Self::for_descriptor(io::stderr().as_fd(), "/proc/self/fd/2")
    }

    /// Creates a writer for `fd`. `path` must name the same file, and is used to reopen it.
    fn for_descriptor(fd: BorrowedFd<'_>, path: &str) -> Self {
        let file_type = rustix::fs::fstat(fd).map(|stat| FileType::from_raw_mode(stat.st_mode));
        let flags = i32::try_from((OFlags::NONBLOCK | OFlags::NOCTTY).bits()).unwrap_or(0);
        let open = || {
            OpenOptions::new()
                .write(true)
                .custom_flags(flags)
                .open(path)
        };

        let destination = match file_type {
            Ok(FileType::Socket) => Destination::Socket,
            Ok(FileType::Fifo | FileType::CharacterDevice) => {
                open().map_or(Destination::Blocking, Destination::Reopened)
            }
            Ok(_) | Err(_) => Destination::Blocking,
        };
        Self {
            destination,
            dropped_count: 0,
            is_mid_line: false,
        }
    }

    /// Writes `line`, which must end with a newline. Returns false if the line was dropped because
    /// the reader is too slow. The next successful write first reports how many lines were dropped.
    ///
    /// Waits briefly for a slow reader, unless the previous line was dropped.
    pub(super) fn write_line(&mut self, line: &str) -> bool {
        let mut text = if self.is_mid_line {
            "\n".to_owned()
        } else {
            String::new()
        };
        if self.dropped_count > 0 {
            let _never_fails = writeln!(
                text,
                "({} lines were left out here: nobody read them)",
                self.dropped_count
            );
        }
        text.push_str(line);

        let mut unwritten = text.as_bytes();
        while !unwritten.is_empty() {
            match self.write(unwritten) {
                Ok(written_len) if written_len > 0 => {
                    self.is_mid_line = written_len < unwritten.len();
                    unwritten = unwritten.get(written_len..).unwrap_or_default();
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error)
                    if error.kind() == io::ErrorKind::WouldBlock
                        && self.dropped_count == 0
                        && self.wait_until_writable() => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    self.dropped_count += 1;
                    return false;
                }
                // Standard error is closed or broken, so there is nowhere to report the error.
                Ok(_) | Err(_) => break,
            }
        }

        self.dropped_count = 0;
        true
    }

    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match &mut self.destination {
            Destination::Blocking => io::stderr().lock().write(bytes),
            Destination::Reopened(file) => file.write(bytes),
            Destination::Socket => {
                let sent = rustix::net::send(
                    io::stderr(),
                    bytes,
                    SendFlags::DONTWAIT | SendFlags::NOSIGNAL,
                );
                sent.map_err(|errno: Errno| errno.into())
            }
        }
    }

    /// Returns whether standard error becomes writable within [`WRITE_TIMEOUT_MS`].
    fn wait_until_writable(&self) -> bool {
        let stderr = io::stderr();
        let fd = match &self.destination {
            Destination::Reopened(file) => file.as_fd(),
            Destination::Blocking | Destination::Socket => stderr.as_fd(),
        };
        let timeout = Timespec {
            tv_sec: 0,
            tv_nsec: WRITE_TIMEOUT_MS * 1_000_000,
        };
        rustix::event::poll(
            &mut [PollFd::from_borrowed_fd(fd, PollFlags::OUT)],
            Some(&timeout),
        )
        .is_ok_and(|ready_count| ready_count > 0)
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;
    use std::os::fd::{AsFd as _, AsRawFd as _};

    use super::StderrWriter;

    #[test]
    fn full_pipe_drops_lines_without_blocking_and_resumes_once_it_is_read() {
        let (mut reader, writer) = std::io::pipe().unwrap();
        let mut stderr_writer = StderrWriter::for_descriptor(
            writer.as_fd(),
            &format!("/proc/self/fd/{}", writer.as_raw_fd()),
        );
        let line = format!("{}\n", "x".repeat(999));
        let mut dropped_count = 0_usize;
        for _ in 0..100 {
            if !stderr_writer.write_line(&line) {
                dropped_count += 1;
            }
        }
        assert!(
            (30..=40).contains(&dropped_count),
            "64 KiB fit: {dropped_count}"
        );
        let mut drained_bytes = vec![0; 32 * 1024];
        reader.read_exact(&mut drained_bytes).unwrap();
        assert!(stderr_writer.write_line("later\n"));
        assert!(stderr_writer.write_line("last\n"));
        drop((stderr_writer, writer));
        let mut rest = String::new();
        reader.read_to_string(&mut rest).unwrap();
        let expected_end = format!(
            "x\n({dropped_count} lines were left out here: nobody read them)\nlater\nlast\n"
        );
        assert!(
            rest.ends_with(&expected_end),
            "lines of their own: {:?}",
            &rest[rest.len() - 100..]
        );
    }
}
