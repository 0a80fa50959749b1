//! Passes a command's output on, and keeps its end for the ledger. Threads do the copying, so that
//! a slow reader delays the command and never the lease.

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
use ringfort_proto::tasks::ledger::BEFORE_OUTPUT;

/// More than a note holds, because colours are removed afterwards.
const KEPT_BYTES: usize = 4 * TASK_TEXT_BYTES_MAX;

pub(super) struct Tail {
    shared: Arc<Mutex<Shared>>,
    /// Closes when the last thread has ended.
    copying: mpsc::Receiver<()>,
}

#[derive(Default)]
struct Shared {
    end: Vec<u8>,
    /// Threads that wait for their reader.
    writing: usize,
    /// Why some output is lost.
    error: Option<String>,
}

impl Tail {
    pub(super) fn attach(command: &mut Command) -> io::Result<Self> {
        let (alive, copying) = mpsc::channel(1);
        let tail = Self {
            shared: Arc::default(),
            copying,
        };
        let output = File::from(io::stdout().as_fd().try_clone_to_owned()?);
        let errors = File::from(io::stderr().as_fd().try_clone_to_owned()?);
        let identity = |file: &File| file.metadata().map(|it| (it.dev(), it.ino()));
        let is_one_file = identity(&output)? == identity(&errors)?;
        let to_errors = tail.copy_to(errors, alive.clone())?;
        // Most programs hold their output back when it is no terminal. One pipe for one file keeps
        // the order of lines.
        if !output.is_terminal() {
            command.stdout(if is_one_file {
                to_errors.try_clone()?
            } else {
                tail.copy_to(output, alive)?
            });
        }
        command.stderr(to_errors);
        Ok(tail)
    }

    fn copy_to(&self, mut to: File, alive: mpsc::Sender<()>) -> io::Result<PipeWriter> {
        let (mut from, pipe) = io::pipe()?;
        let shared = self.shared.clone();
        std::thread::Builder::new()
            .name("output".to_owned())
            .spawn(move || {
                let _alive = alive;
                let mut buffer = vec![0; 64 * 1024];
                loop {
                    let piece = match from.read(&mut buffer) {
                        Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                        Ok(0) | Err(_) => return,
                        Ok(count) => buffer.split_at(count).0,
                    };
                    let mut kept = shared.lock();
                    kept.end.extend_from_slice(piece);
                    let excess = kept.end.len().saturating_sub(KEPT_BYTES);
                    kept.end.drain(..excess);
                    kept.writing += 1;
                    let written = MutexGuard::unlocked(&mut kept, || write_all(&mut to, piece));
                    kept.writing -= 1;
                    // The command learns of a reader that has gone. A full disk must not end it.
                    match written {
                        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => return,
                        Err(error) => kept.error = Some(error.to_string()),
                        Ok(()) => {}
                    }
                }
            })?;
        Ok(pipe)
    }

    /// After the command has ended, waits until its output is passed on. It does not wait for a
    /// stranger that holds a pipe.
    pub(super) async fn drain(&mut self) {
        let mut idle_looks = 0;
        while idle_looks < 3
            && tokio::time::timeout(Duration::from_secs(1), self.copying.recv())
                .await
                .is_err()
        {
            idle_looks = if self.shared.lock().writing == 0 {
                idle_looks + 1
            } else {
                0
            };
        }
    }

    /// The command cannot see that its output was lost, so `alone` must fail in its place.
    pub(super) fn loss(&self) -> Option<String> {
        self.shared
            .lock()
            .error
            .as_ref()
            .map(|error| format!("a part of the command's output is lost: {error}"))
    }

    /// The note with as much of the end as fits.
    pub(super) fn append_to(&self, note: &str) -> String {
        let text = plain(&self.shared.lock().end);
        let room = TASK_TEXT_BYTES_MAX.saturating_sub(note.len() + BEFORE_OUTPUT.len());
        let (_, end) = text.split_at(text.ceil_char_boundary(text.len().saturating_sub(room)));
        if end.is_empty() {
            note.to_owned()
        } else {
            [note, BEFORE_OUTPUT, end].concat()
        }
    }
}

/// Also waits for a descriptor that another process has made non-blocking.
fn write_all(to: &mut File, mut bytes: &[u8]) -> io::Result<()> {
    while !bytes.is_empty() {
        match to.write(bytes) {
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            Ok(count) => bytes = bytes.split_at(count).1,
            Err(error)
                if matches!(
                    error.kind(),
                    io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted
                ) =>
            {
                let _the_next_write_tells =
                    rustix::event::poll(&mut [PollFd::new(to, PollFlags::OUT)], None);
            }
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// A program's output without colours and other control characters.
pub(crate) fn plain(output: &[u8]) -> String {
    let text = String::from_utf8_lossy(output);
    let mut parts = text.split("\x1b[");
    let first = parts.next();
    let rest = parts.map(|part| {
        part.split_once(|last: char| last.is_ascii_alphabetic())
            .map_or("", |(_, rest)| rest)
    });
    let kept = first
        .into_iter()
        .chain(rest)
        .flat_map(str::chars)
        .filter(|it| !it.is_control() || matches!(it, '\n' | '\t'));
    kept.collect::<String>().trim().to_owned()
}
