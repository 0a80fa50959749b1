//! Keeps the last output of a release that the launcher started. If the release crashes together with its supervisor,
//! this output is all that a crash report can show.

use std::collections::VecDeque;
use std::io::{self, BufRead, BufReader, PipeReader, Read, Write};
use std::path::Path;
use std::process::ExitStatus;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::process::Command;
use tokio::sync::oneshot;

use ringfort_diagnostics::crashes::whole_program;
use ringfort_diagnostics::logs;

const LINES_KEPT: usize = 50;
/// A longer line counts as several.
const LINE_BYTES_MAX: u64 = 4096;
/// How long to wait for the rest of the output. A child of the release may keep the pipe open.
const EOF_TIMEOUT: Duration = Duration::from_millis(500);

/// Forwards a release's standard error, and keeps its last lines.
pub struct StderrTail {
    lines: Arc<Mutex<VecDeque<String>>>,
    ended: oneshot::Receiver<()>,
}

impl StderrTail {
    /// Captures the command's standard error. If no pipe or thread can be created, the command is left unchanged.
    pub fn capture(command: &mut Command) -> Self {
        let lines = Arc::default();
        let (end, ended) = oneshot::channel();
        let kept = Arc::clone(&lines);
        let piped = io::pipe().and_then(|(reader, writer)| {
            std::thread::Builder::new().name("output".to_owned()).spawn(move || {
                forward_lines(reader, &kept);
                drop(end);
            })?;
            Ok(writer)
        });
        if let Ok(writer) = piped {
            command.envs(logs::journal_through(&writer)).stderr(writer);
        }
        Self { lines, ended }
    }

    /// Waits for the rest of the output.
    pub async fn wait_for_eof(&mut self) {
        let _still_open = tokio::time::timeout(EOF_TIMEOUT, &mut self.ended).await;
    }

    /// Stores a crash report with the output, and returns the report's reason.
    pub fn report_crash(&self, data: &Path, release: &str, status: ExitStatus, uptime: Duration) -> String {
        whole_program::report(data, release, status, uptime, self.lines.lock().iter().cloned().collect())
    }
}

fn forward_lines(reader: PipeReader, kept: &Mutex<VecDeque<String>>) {
    let mut reader = BufReader::new(reader);
    let mut line = Vec::new();
    while (&mut reader).take(LINE_BYTES_MAX).read_until(b'\n', &mut line).is_ok_and(|bytes| bytes > 0) {
        {
            let mut kept = kept.lock();
            if kept.len() == LINES_KEPT {
                kept.pop_front();
            }
            kept.push_back(String::from_utf8_lossy(&line).trim_end().to_owned());
        }
        let _closed = io::stderr().write_all(&line);
        line.clear();
    }
}
