//! Forwards the output of the command that `ringfort alone` runs. The last bytes are kept for the
//! ledger, which is the history of the command's runs. Separate threads copy the output, so a slow
//! reader may delay the command but never the lease renewal.

use std::fs::File;
use std::io::{self, IsTerminal, PipeWriter, Read, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use rustix::event::{PollFd, PollFlags};
use tokio::sync::mpsc;

use ringfort_base::limits::TASK_TEXT_BYTES_MAX;
use ringfort_proto::tasks::ledger::OUTPUT_SEPARATOR;

/// How much output is retained. This is more than fits into a ledger entry, because colour codes
/// are stripped later.
const TAIL_BYTES_MAX: usize = 4 * TASK_TEXT_BYTES_MAX;

pub(super) struct OutputTail {
    state: Arc<Mutex<TailState>>,
    /// Each copying thread holds a sender, so this channel closes when the last thread ends.
    alive_rx: mpsc::Receiver<()>,
}

#[derive(Default)]
struct TailState {
    last_bytes: Vec<u8>,
    /// The number of threads that are writing right now. A slow reader may block them.
    active_writers: usize,
    /// The error of the last failed write, whose output was lost.
    write_error: Option<String>,
}

impl OutputTail {
    pub(super) fn attach(command: &mut Command) -> io::Result<Self> {
        let (alive_tx, alive_rx) = mpsc::channel(1);
        let tail = Self {
            state: Arc::default(),
            alive_rx,
        };

        let stdout = File::from(io::stdout().as_fd().try_clone_to_owned()?);
        let stderr = File::from(io::stderr().as_fd().try_clone_to_owned()?);
        let file_id = |file: &File| file.metadata().map(|stat| (stat.dev(), stat.ino()));
        let is_same_file = file_id(&stdout)? == file_id(&stderr)?;
        let stderr_pipe = tail.spawn_copier(stderr, alive_tx.clone())?;

        // If stdout is a terminal, let the command inherit it, because most programs buffer their
        // output when it goes to a pipe.
        if !stdout.is_terminal() {
            // If stdout and stderr are the same file, use one pipe to keep the lines in order.
            command.stdout(if is_same_file {
                stderr_pipe.try_clone()?
            } else {
                tail.spawn_copier(stdout, alive_tx)?
            });
        }
        command.stderr(stderr_pipe);
        Ok(tail)
    }

    fn spawn_copier(
        &self,
        mut destination: File,
        alive_tx: mpsc::Sender<()>,
    ) -> io::Result<PipeWriter> {
        let (mut source, pipe) = io::pipe()?;
        let state = self.state.clone();

        std::thread::Builder::new()
            .name("output".to_owned())
            .spawn(move || {
                let _alive_tx = alive_tx;
                let mut buffer = vec![0; 64 * 1024];
                loop {
                    let chunk = match source.read(&mut buffer) {
                        Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                        Ok(0) | Err(_) => return,
                        Ok(read_len) => buffer.split_at(read_len).0,
                    };

                    let mut locked_state = state.lock();
                    locked_state.last_bytes.extend_from_slice(chunk);
                    let excess_len = locked_state.last_bytes.len().saturating_sub(TAIL_BYTES_MAX);
                    locked_state.last_bytes.drain(..excess_len);

                    locked_state.active_writers += 1;
                    let write_result = MutexGuard::unlocked(&mut locked_state, || {
                        write_all(&mut destination, chunk)
                    });
                    locked_state.active_writers -= 1;

                    // If the destination is closed, return and close the pipe, so that the command
                    // also gets a broken-pipe error. Other errors, such as a full disk, must not
                    // end the command.
                    match write_result {
                        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => return,
                        Err(error) => locked_state.write_error = Some(error.to_string()),
                        Ok(()) => {}
                    }
                }
            })?;
        Ok(pipe)
    }

    /// Waits until all output of the finished command is forwarded. Gives up after about three
    /// seconds without a write in progress, because another process may hold a pipe open forever.
    pub(super) async fn drain(&mut self) {
        let mut idle_seconds = 0;
        while idle_seconds < 3
            && tokio::time::timeout(Duration::from_secs(1), self.alive_rx.recv())
                .await
                .is_err()
        {
            idle_seconds = if self.state.lock().active_writers == 0 {
                idle_seconds + 1
            } else {
                0
            };
        }
    }

    /// Describes any loss of output. The command's own writes to the pipe succeeded, so only
    /// `ringfort alone` can report the loss.
    pub(super) fn lost_output(&self) -> Option<String> {
        self.state
            .lock()
            .write_error
            .as_ref()
            .map(|error| format!("a part of the command's output is lost: {error}"))
    }

    /// Returns `note`, followed by as much of the last output as fits into a ledger entry.
    pub(super) fn append_to(&self, note: &str) -> String {
        let text = strip_control_codes(&self.state.lock().last_bytes);
        let bytes_available =
            TASK_TEXT_BYTES_MAX.saturating_sub(note.len() + OUTPUT_SEPARATOR.len());
        let (_, tail_text) =
            text.split_at(text.ceil_char_boundary(text.len().saturating_sub(bytes_available)));

        if tail_text.is_empty() {
            note.to_owned()
        } else {
            [note, OUTPUT_SEPARATOR, tail_text].concat()
        }
    }
}

/// Writes all bytes, even if another process has made the descriptor non-blocking.
fn write_all(destination: &mut File, mut bytes: &[u8]) -> io::Result<()> {
    while !bytes.is_empty() {
        match destination.write(bytes) {
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            Ok(written_len) => bytes = bytes.split_at(written_len).1,
            Err(error)
                if matches!(
                    error.kind(),
                    io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted
                ) =>
            {
                // If the poll fails, the next write reports the error.
                let _poll_result =
                    rustix::event::poll(&mut [PollFd::new(destination, PollFlags::OUT)], None);
            }
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// Returns a program's output, trimmed and without colour codes or control characters. Newlines and
/// tabs within the text are kept.
pub(crate) fn strip_control_codes(output: &[u8]) -> String {
    let text = String::from_utf8_lossy(output);
    let mut parts = text.split("\x1b[");
    let before_first_code = parts.next();
    let after_codes = parts.map(|part| {
        part.split_once(|character: char| character.is_ascii_alphabetic())
            .map_or("", |(_, rest)| rest)
    });

    let printable = before_first_code
        .into_iter()
        .chain(after_codes)
        .flat_map(str::chars)
        .filter(|character| !character.is_control() || matches!(character, '\n' | '\t'));
    printable.collect::<String>().trim().to_owned()
}
