//! Writes the output of a node of `ringfort dev` to a file beside its data directory, and on
//! request to the terminal. A trial may run for days, so a full file is rotated, and two files are
//! kept. The node's own log, which `ringfort logs` reads, has more detail.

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

/// The size limit of each of a node's two log files. It holds days of an idle node's output.
const DEV_LOG_BYTES_MAX: u64 = 8 * 1024 * 1024;

/// How long to wait for the last lines of a node that has ended. Its child processes may still hold
/// the pipe open.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
/// Every command begins its error message with this prefix.
const FAILURE_PREFIX: &str = "ringfort: ";

/// Copies a node's standard error to its log file for as long as the node runs.
pub(super) struct NodeLog {
    relay: JoinHandle<()>,
    last_failure: watch::Receiver<Option<String>>,
}

impl NodeLog {
    /// Starts copying. With a `terminal_prefix`, each line also goes to the terminal after it.
    pub(super) fn spawn(
        path: &Path,
        stderr: ChildStderr,
        terminal_prefix: Option<String>,
    ) -> io::Result<Self> {
        let mut file = RotatingFile::open(path, DEV_LOG_BYTES_MAX)?;
        let (failure_sender, last_failure) = watch::channel(None);
        let relay = worker::spawn("dev-log", async move {
            let mut stderr = BufReader::new(stderr);
            let mut line = Vec::new();
            while matches!(stderr.read_until(b'\n', &mut line).await, Ok(1..)) {
                // A full disk must not stop the node: the line is left out.
                let _full = file.write(&line);

                let text = String::from_utf8_lossy(&line);
                let text = text.trim_end();
                if let Some(name) = &terminal_prefix {
                    output::note(format_args!("{name} {text}"));
                }
                if let Some(failure) = text.strip_prefix(FAILURE_PREFIX) {
                    failure_sender.send_replace(Some(failure.to_owned()));
                }
                line.clear();
            }
        });

        Ok(Self {
            relay,
            last_failure,
        })
    }

    /// Returns the last error message that the node printed.
    pub(super) fn last_failure(&self) -> Option<String> {
        self.last_failure.borrow().clone()
    }

    /// Waits for the last lines of a node that has ended.
    pub(super) async fn drain(&mut self) {
        if !self.relay.is_finished() {
            let _held_open = tokio::time::timeout(DRAIN_TIMEOUT, &mut self.relay).await;
        }
    }
}

/// A file of lines that is renamed and started anew when it is full.
struct RotatingFile {
    path: PathBuf,
    file: File,
    bytes: u64,
    bytes_max: u64,
}

impl RotatingFile {
    fn open(path: &Path, bytes_max: u64) -> io::Result<Self> {
        let file = File::options()
            .create(true)
            .append(true)
            .mode(0o600)
            .open(path)?;
        let bytes = file.metadata()?.len();
        Ok(Self {
            path: path.to_owned(),
            file,
            bytes,
            bytes_max,
        })
    }

    fn write(&mut self, line: &[u8]) -> io::Result<()> {
        if self.bytes > 0 && self.bytes + line.len() as u64 > self.bytes_max {
            fs::rename(&self.path, rotated_path(&self.path))?;
            *self = Self::open(&self.path, self.bytes_max)?;
        }

        self.bytes += line.len() as u64;
        self.file.write_all(line)
    }
}

/// Returns the path that a full file gets: `n1.log` becomes `n1.log.1`.
fn rotated_path(path: &Path) -> PathBuf {
    let mut rotated = path.as_os_str().to_owned();
    rotated.push(".1");
    rotated.into()
}

#[cfg(test)]
mod tests {
    use super::RotatingFile;

    #[test]
    fn two_files_keep_the_newest_lines_and_no_more_than_their_bound() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("n1.log");
        for start in 0..2 {
            let mut file = RotatingFile::open(&path, 100).unwrap();
            (0..50).for_each(|line| {
                file.write(format!("{start} line {line:02}\n").as_bytes())
                    .unwrap()
            });
        }
        let read = |name: &str| std::fs::read_to_string(dir.path().join(name)).unwrap();
        let now = read("n1.log");
        let before = read("n1.log.1");
        assert!(now.ends_with("1 line 49\n"), "{before}{now}");
        assert!(now.len() <= 100, "{before}{now}");
        assert!(before.len() == 100, "{before}{now}");
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 2);
        assert!(
            format!("{before}{now}")
                .lines()
                .map(|line| &line[7..])
                .is_sorted(),
            "none is left out between them"
        );
    }
}
