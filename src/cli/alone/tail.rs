//! Forwards a command's output, and keeps its last bytes for the task's ledger (its run history).
//! Separate threads do the copying, so that a slow reader delays the command but never the renewal
//! of the lease.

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

/// How much output is kept. It is more than fits into the note of a ledger entry, because colour
/// codes are removed afterwards.
const TAIL_BYTES: usize = 4 * TASK_TEXT_BYTES_MAX;

pub(super) struct Tail {
    state: Arc<Mutex<TailState>>,
    /// Closes when the last copying thread has ended.
    threads_alive: mpsc::Receiver<()>,
}

#[derive(Default)]
struct TailState {
    last_bytes: Vec<u8>,
    /// The number of threads that are in a write, which a slow reader may block.
    active_writers: usize,
    /// Why some output is lost.
    error: Option<String>,
}

impl Tail {
    pub(super) fn attach(command: &mut Command) -> io::Result<Self> {
        let (alive_tx, threads_alive) = mpsc::channel(1);
        let tail = Self {
            state: Arc::default(),
            threads_alive,
        };

        let stdout = File::from(io::stdout().as_fd().try_clone_to_owned()?);
        let stderr = File::from(io::stderr().as_fd().try_clone_to_owned()?);
        let file_id = |file: &File| file.metadata().map(|it| (it.dev(), it.ino()));
        let is_one_file = file_id(&stdout)? == file_id(&stderr)?;
        let stderr_pipe = tail.copy_to(stderr, alive_tx.clone())?;

        // If standard output is a terminal, the command inherits it, because most programs buffer
        // output to a pipe. If both streams go to one file, they share a pipe to keep the lines in
        // order.
        if !stdout.is_terminal() {
            command.stdout(if is_one_file {
                stderr_pipe.try_clone()?
            } else {
                tail.copy_to(stdout, alive_tx)?
            });
        }
        command.stderr(stderr_pipe);
        Ok(tail)
    }

    fn copy_to(&self, mut destination: File, alive_tx: mpsc::Sender<()>) -> io::Result<PipeWriter> {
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
                        Ok(count) => buffer.split_at(count).0,
                    };

                    let mut locked_state = state.lock();
                    locked_state.last_bytes.extend_from_slice(chunk);
                    let excess = locked_state.last_bytes.len().saturating_sub(TAIL_BYTES);
                    locked_state.last_bytes.drain(..excess);

                    locked_state.active_writers += 1;
                    let write_result = MutexGuard::unlocked(&mut locked_state, || {
                        write_all(&mut destination, chunk)
                    });
                    locked_state.active_writers -= 1;

                    // Closing the pipe lets the command notice that its reader is gone. Other
                    // errors, such as a full disk, must not end the command.
                    match write_result {
                        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => return,
                        Err(error) => locked_state.error = Some(error.to_string()),
                        Ok(()) => {}
                    }
                }
            })?;
        Ok(pipe)
    }

    /// After the command has ended, waits until all its output is forwarded. Gives up after three
    /// idle seconds, because an unrelated process may hold a pipe open.
    pub(super) async fn drain(&mut self) {
        let mut idle_checks = 0;
        while idle_checks < 3
            && tokio::time::timeout(Duration::from_secs(1), self.threads_alive.recv())
                .await
                .is_err()
        {
            idle_checks = if self.state.lock().active_writers == 0 {
                idle_checks + 1
            } else {
                0
            };
        }
    }

    /// Describes any loss of output. The command cannot notice such a loss, so `ringfort alone`
    /// must report the failure instead.
    pub(super) fn lost_output(&self) -> Option<String> {
        self.state
            .lock()
            .error
            .as_ref()
            .map(|error| format!("a part of the command's output is lost: {error}"))
    }

    /// Returns `note`, followed by as much of the last output as fits.
    pub(super) fn append_to(&self, note: &str) -> String {
        let text = strip_control_codes(&self.state.lock().last_bytes);
        let bytes_available =
            TASK_TEXT_BYTES_MAX.saturating_sub(note.len() + OUTPUT_SEPARATOR.len());
        let (_, last_bytes) =
            text.split_at(text.ceil_char_boundary(text.len().saturating_sub(bytes_available)));

        if last_bytes.is_empty() {
            note.to_owned()
        } else {
            [note, OUTPUT_SEPARATOR, last_bytes].concat()
        }
    }
}

/// Writes all bytes, even if another process has made the descriptor non-blocking.
fn write_all(destination: &mut File, mut bytes: &[u8]) -> io::Result<()> {
    while !bytes.is_empty() {
        match destination.write(bytes) {
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            Ok(count) => bytes = bytes.split_at(count).1,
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

/// Returns a program's output without colour codes and other control characters.
pub(crate) fn strip_control_codes(output: &[u8]) -> String {
    let text = String::from_utf8_lossy(output);
    let mut parts = text.split("\x1b[");
    let before_first_code = parts.next();
    let rest = parts.map(|part| {
        part.split_once(|last: char| last.is_ascii_alphabetic())
            .map_or("", |(_, rest)| rest)
    });

    let printable = before_first_code
        .into_iter()
        .chain(rest)
        .flat_map(str::chars)
        .filter(|it| !it.is_control() || matches!(it, '\n' | '\t'));
    printable.collect::<String>().trim().to_owned()
}
