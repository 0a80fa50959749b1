//! What a node of `ringfort dev` prints goes into a file beside its data directory, and to the
//! terminal where that is wanted. A full file becomes the older one of two: a trial may run for
//! days. The node's own log, which `ringfort logs` reads, has more.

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

/// Bytes of each of the two files into which `ringfort dev` puts what one node prints: days of a
/// node at rest.
const DEV_LOG_BYTES_MAX: u64 = 8 * 1024 * 1024;

/// How long the last lines of a node that has ended are waited for: what it started itself may
/// still hold its end open.
const LAST_LINES: Duration = Duration::from_secs(1);
/// How every command begins the line that says why it failed.
const FAILURE: &str = "ringfort: ";

/// Takes what a node prints for as long as it runs.
pub(super) struct Log {
    relay: JoinHandle<()>,
    why: watch::Receiver<Option<String>>,
}

impl Log {
    /// Begins; lines also go to the terminal where they are to be shown under this name.
    pub(super) fn keep(
        path: &Path,
        printed: ChildStderr,
        show_as: Option<String>,
    ) -> io::Result<Self> {
        let mut file = Bounded::open(path, DEV_LOG_BYTES_MAX)?;
        let (told, why) = watch::channel(None);
        let relay = worker::spawn("dev-log", async move {
            let mut printed = BufReader::new(printed);
            let mut line = Vec::new();
            while matches!(printed.read_until(b'\n', &mut line).await, Ok(1..)) {
                // A full disk must not stop the node: the line is left out.
                let _full = file.write(&line);
                let text = String::from_utf8_lossy(&line);
                let text = text.trim_end();
                if let Some(name) = &show_as {
                    output::note(format_args!("{name} {text}"));
                }
                if let Some(failure) = text.strip_prefix(FAILURE) {
                    told.send_replace(Some(failure.to_owned()));
                }
                line.clear();
            }
        });
        Ok(Self { relay, why })
    }

    /// The last failure that the machine told of.
    pub(super) fn why(&self) -> Option<String> {
        self.why.borrow().clone()
    }

    /// Waits for the last lines of a machine that has ended.
    pub(super) async fn end(&mut self) {
        if !self.relay.is_finished() {
            let _held_open = tokio::time::timeout(LAST_LINES, &mut self.relay).await;
        }
    }
}

/// A file of lines, and the one before it.
struct Bounded {
    path: PathBuf,
    file: File,
    bytes: u64,
    bytes_max: u64,
}

impl Bounded {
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
            fs::rename(&self.path, older(&self.path))?;
            *self = Self::open(&self.path, self.bytes_max)?;
        }
        self.bytes += line.len() as u64;
        self.file.write_all(line)
    }
}

/// `n1.log` was `n1.log.1` when it is full.
fn older(path: &Path) -> PathBuf {
    let mut older = path.as_os_str().to_owned();
    older.push(".1");
    older.into()
}

#[cfg(test)]
mod tests {
    use super::Bounded;

    #[test]
    fn two_files_keep_the_newest_lines_and_no_more_than_their_bound() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("n1.log");
        for start in 0..2 {
            let mut file = Bounded::open(&path, 100).unwrap();
            (0..50).for_each(|line| {
                file.write(format!("{start} line {line:02}\n").as_bytes())
                    .unwrap()
            });
        }
        let read = |name: &str| std::fs::read_to_string(dir.path().join(name)).unwrap();
        let now = read("n1.log");
        let before = read("n1.log.1");
        assert!(
            now.ends_with("1 line 49\n") && now.len() <= 100 && before.len() == 100,
            "{before}{now}"
        );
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
