//! Keeps the last lines of a supervisor's standard error, in case the supervisor crashes. Normally
//! the supervisor writes the crash reports. Its own crash is reported by its parent process, the
//! launcher, which has only these lines as a log.

use std::collections::VecDeque;
use std::io::{self, BufRead, BufReader, PipeReader, Read, Write};
use std::os::fd::OwnedFd;
use std::path::Path;
use std::process::{Command, ExitStatus};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::oneshot;

use ringfort_base::memory;
use ringfort_diagnostics::crashes::whole_program;
use ringfort_diagnostics::logs;

const TAIL_LINES_MAX: usize = 50;
/// The maximum length of a buffered line. A longer line is split into several.
const LINE_BYTES_MAX: u64 = 4096;
/// How long to wait for the rest of the output. A child of the supervisor may keep the pipe open.
const EOF_TIMEOUT: Duration = Duration::from_millis(500);

/// Forwards the supervisor's standard error, and keeps its last lines.
#[derive(Default)]
pub struct StderrTail {
    lines: Arc<Mutex<VecDeque<String>>>,
    /// The read end of the pipe, and a receiver that completes at EOF.
    pipe_and_eof: Option<(Arc<PipeReader>, oneshot::Receiver<()>)>,
}

impl StderrTail {
    /// Captures the command's standard error. If no pipe or thread can be created, the command is
    /// left unchanged.
    pub fn capture(command: &mut Command) -> Self {
        let capture_result =
            io::pipe().and_then(|(reader, writer)| Ok((Self::start_forwarding(reader)?, writer)));
        let Ok((tail, writer)) = capture_result else {
            return Self::default();
        };

        command
            .envs(logs::journal_env_for_pipe(&writer))
            .stderr(writer);
        tail
    }

    /// Takes over the pipe after the launcher has replaced its own program through `exec`.
    /// `descriptor` is the read end, which the previous launcher left open.
    pub fn adopt(descriptor: Option<i32>) -> io::Result<Self> {
        match descriptor.and_then(memory::inherited_pipe) {
            // The inherited descriptor lacks close-on-exec. `try_clone` sets that flag on the copy,
            // so that child processes do not inherit the pipe.
            Some(pipe) => Self::start_forwarding(pipe.try_clone()?.into()),
            None => Ok(Self::default()),
        }
    }

    fn start_forwarding(reader: PipeReader) -> io::Result<Self> {
        let (lines, reader) = (Arc::default(), Arc::new(reader));
        let (eof_sender, eof_receiver) = oneshot::channel();

        let (last_lines, pipe) = (Arc::clone(&lines), Arc::clone(&reader));
        std::thread::Builder::new()
            .name("output".to_owned())
            .spawn(move || {
                forward_lines(&pipe, &last_lines);
                drop(eof_sender);
            })?;
        Ok(Self {
            lines,
            pipe_and_eof: Some((reader, eof_receiver)),
        })
    }

    /// Duplicates the pipe's descriptor without close-on-exec, so that the next launcher inherits
    /// it.
    pub fn inheritable_fd(&self) -> io::Result<Option<OwnedFd>> {
        Ok(self
            .pipe_and_eof
            .as_ref()
            .map(|(pipe, _)| rustix::io::dup(pipe))
            .transpose()?)
    }

    /// Waits for the rest of the output.
    pub async fn wait_for_eof(&mut self) {
        if let Some((_, eof_receiver)) = self.pipe_and_eof.take() {
            let _timeout_result = tokio::time::timeout(EOF_TIMEOUT, eof_receiver).await;
        }
    }

    /// Stores a crash report that includes the buffered lines. Returns the reason for the crash.
    pub fn report_crash(
        &self,
        data_dir: &Path,
        release: &str,
        status: ExitStatus,
        uptime: Duration,
    ) -> String {
        whole_program::store_report(
            data_dir,
            release,
            status,
            uptime,
            self.lines.lock().iter().cloned().collect(),
        )
    }
}

fn forward_lines(reader: &PipeReader, last_lines: &Mutex<VecDeque<String>>) {
    let mut reader = BufReader::new(reader);
    let mut line = Vec::new();
    while (&mut reader)
        .take(LINE_BYTES_MAX)
        .read_until(b'\n', &mut line)
        .is_ok_and(|bytes_read| bytes_read > 0)
    {
        {
            let mut last_lines = last_lines.lock();
            if last_lines.len() == TAIL_LINES_MAX {
                last_lines.pop_front();
            }
            last_lines.push_back(String::from_utf8_lossy(&line).trim_end().to_owned());
        }
        let _write_result = io::stderr().write_all(&line);
        line.clear();
    }
}
