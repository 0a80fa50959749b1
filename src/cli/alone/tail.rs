//! Passes a command's output on, and keeps its end for the ledger. Threads do the copying, so that a slow reader delays the
//! command and never the lease.

use std::fs::File;
use std::io::{self, IsTerminal, PipeWriter, Read, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::mpsc;

use ringfort_base::limits::TASK_TEXT_BYTES_MAX;
use ringfort_proto::tasks::ledger::BEFORE_OUTPUT;

/// More than a note holds, because colours are removed afterwards.
const KEPT_BYTES: usize = 4 * TASK_TEXT_BYTES_MAX;

pub(super) struct Tail {
    end: Arc<Mutex<Vec<u8>>>,
    /// Closes when the last thread has ended.
    copying: mpsc::Receiver<()>,
}

impl Tail {
    pub(super) fn attach(command: &mut Command) -> io::Result<Self> {
        let (alive, copying) = mpsc::channel(1);
        let tail = Self { end: Arc::default(), copying };
        let output = File::from(io::stdout().as_fd().try_clone_to_owned()?);
        let errors = File::from(io::stderr().as_fd().try_clone_to_owned()?);
        let identity = |file: &File| file.metadata().map(|it| (it.dev(), it.ino()));
        let is_one_file = identity(&output)? == identity(&errors)?;
        let to_errors = tail.copy_to(errors, alive.clone())?;
        // Most programs hold their output back when it is no terminal. One pipe for one file keeps the order of lines.
        if !output.is_terminal() {
            command.stdout(if is_one_file { to_errors.try_clone()? } else { tail.copy_to(output, alive)? });
        }
        command.stderr(to_errors);
        Ok(tail)
    }

    fn copy_to(&self, mut to: File, alive: mpsc::Sender<()>) -> io::Result<PipeWriter> {
        let (mut from, pipe) = io::pipe()?;
        let end = self.end.clone();
        std::thread::Builder::new().name("output".to_owned()).spawn(move || {
            let _alive = alive;
            let mut buffer = vec![0; 64 * 1024];
            loop {
                let piece = match from.read(&mut buffer) {
                    Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                    Ok(0) | Err(_) => return,
                    Ok(count) => buffer.split_at(count).0,
                };
                let mut kept = end.lock();
                kept.extend_from_slice(piece);
                let excess = kept.len().saturating_sub(KEPT_BYTES);
                kept.drain(..excess);
                drop(kept);
                // The command learns of a reader that has gone. A full disk must not end it.
                if to.write_all(piece).is_err_and(|error| error.kind() == io::ErrorKind::BrokenPipe) {
                    return;
                }
            }
        })?;
        Ok(pipe)
    }

    /// After the command has ended, waits until all its output is passed on.
    pub(super) async fn drain(&mut self, within: Duration) {
        let _reader_is_stuck = tokio::time::timeout(within, self.copying.recv()).await;
    }

    /// The note with as much of the end as fits.
    pub(super) fn append_to(&self, note: &str) -> String {
        let text = plain(&self.end.lock());
        let room = TASK_TEXT_BYTES_MAX.saturating_sub(note.len() + BEFORE_OUTPUT.len());
        let (_, end) = text.split_at(text.ceil_char_boundary(text.len().saturating_sub(room)));
        if end.is_empty() { note.to_owned() } else { [note, BEFORE_OUTPUT, end].concat() }
    }
}

/// A program's output without colours and other control characters.
pub(crate) fn plain(output: &[u8]) -> String {
    let text = String::from_utf8_lossy(output);
    let mut parts = text.split("\x1b[");
    let first = parts.next();
    let rest = parts.map(|part| part.split_once(|last: char| last.is_ascii_alphabetic()).map_or("", |(_, rest)| rest));
    let kept =
        first.into_iter().chain(rest).flat_map(str::chars).filter(|it| !it.is_control() || matches!(it, '\n' | '\t'));
    kept.collect::<String>().trim().to_owned()
}
