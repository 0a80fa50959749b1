//! Copies the standard error of a `ringfort dev` node to a file next to its data directory. With
//! `--verbose`, the lines also go to the terminal. A dev cluster may run for days, so the file is
//! rotated at a size limit, and only one older file is kept. The node also writes a separate, more
//! detailed log, which `ringfort logs` reads.

use std::fs::File;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::ChildStderr;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use crate::output;
use ringfort_runtime::worker;

/// The size at which the log file is rotated. An idle node takes days to reach it.
const DEV_LOG_BYTES_MAX: u64 = 8 * 1024 * 1024;

/// How long to wait for the last lines of a node that has exited. The wait is limited, because the
/// node's child processes may hold the pipe open.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
/// The prefix of the fatal error message that `ringfort` prints before it exits.
const FAILURE_PREFIX: &str = "ringfort: ";

/// Copies a node's standard error to its log file for as long as the node runs.
pub(super) struct NodeLog {
    copy_task: JoinHandle<()>,
    last_failure: watch::Receiver<Option<String>>,
}

impl NodeLog {
    /// Starts copying. If `terminal_prefix` is set, each line is also printed to the terminal with
    /// that prefix.
    pub(super) fn spawn(
        path: &Path,
        stderr: ChildStderr,
        terminal_prefix: Option<String>,
    ) -> io::Result<Self> {
        let mut file = RotatingFile::open(path, DEV_LOG_BYTES_MAX)?;
        let (failure_sender, last_failure) = watch::channel(None);
        let copy_task = worker::spawn("dev-log", async move {
            let mut stderr = BufReader::new(stderr);
            let mut line = Vec::new();
            while matches!(stderr.read_until(b'\n', &mut line).await, Ok(1..)) {
                // If the write fails, drop the line: a full disk must not stop the node.
                let _write_result = file.write(&line);

                let text = String::from_utf8_lossy(&line);
                let text = text.trim_end();
                if let Some(prefix) = &terminal_prefix {
                    output::note(format_args!("{prefix} {text}"));
                }
                if let Some(failure) = text.strip_prefix(FAILURE_PREFIX) {
                    failure_sender.send_replace(Some(failure.to_owned()));
                }
                line.clear();
            }
        });

        Ok(Self {
            copy_task,
            last_failure,
        })
    }

    /// Returns the last error message that the node printed.
    pub(super) fn last_failure(&self) -> Option<String> {
        self.last_failure.borrow().clone()
    }

    /// After the node has exited, waits until its remaining output is copied. Gives up after
    /// [`DRAIN_TIMEOUT`].
    pub(super) async fn drain(&mut self) {
        if !self.copy_task.is_finished() {
            let _timeout_result = tokio::time::timeout(DRAIN_TIMEOUT, &mut self.copy_task).await;
        }
    }
}

/// A log file that is rotated when it reaches `bytes_max`.
struct RotatingFile {
    path: PathBuf,
    file: File,
    size_bytes: u64,
    bytes_max: u64,
}

impl RotatingFile {
    fn open(path: &Path, bytes_max: u64) -> io::Result<Self> {
        let file = File::options()
            .create(true)
            .append(true)
            .mode(0o600)
            .open(path)?;
        let size_bytes = file.metadata()?.len();
        Ok(Self {
            path: path.to_owned(),
            file,
            size_bytes,
            bytes_max,
        })
    }

    fn write(&mut self, line: &[u8]) -> io::Result<()> {
        if self.size_bytes > 0 && self.size_bytes + line.len() as u64 > self.bytes_max {
            fs::rename(&self.path, rotated_path(&self.path))?;
            *self = Self::open(&self.path, self.bytes_max)?;
        }

        self.size_bytes += line.len() as u64;
        self.file.write_all(line)
    }
}

/// Returns the path to which a full file is renamed: `n1.log` becomes `n1.log.1`.
fn rotated_path(path: &Path) -> PathBuf {
    let mut rotated = path.as_os_str().to_owned();
    rotated.push(".1");
    rotated.into()
}

#[cfg(test)]
mod tests {
    use super::RotatingFile;

    #[test]
    fn rotation_keeps_the_newest_lines_in_two_files_of_limited_size() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("n1.log");
        for run_number in 0..2 {
            let mut file = RotatingFile::open(&path, 100).unwrap();
            (0..50).for_each(|line_number| {
                file.write(format!("{run_number} line {line_number:02}\n").as_bytes())
                    .unwrap()
            });
        }
        let read = |name: &str| std::fs::read_to_string(dir.path().join(name)).unwrap();
        let current = read("n1.log");
        let rotated = read("n1.log.1");
        assert!(current.ends_with("1 line 49\n"), "{rotated}{current}");
        assert!(current.len() <= 100, "{rotated}{current}");
        assert!(rotated.len() == 100, "{rotated}{current}");
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 2);
        assert!(
            format!("{rotated}{current}")
                .lines()
                .map(|line| &line[7..])
                .is_sorted(),
            "none is left out between them"
        );
    }
}
