//! Records which release runs as the launcher, the first process of a node. Initially the launcher
//! is the manually installed program. After an upgrade, the new release's program replaces it as
//! the launcher (a takeover).
//!
//! A takeover has two steps:
//!
//! 1. The worker process, which serves requests, writes a release to `slots/settled` once that
//!    release can no longer be rolled back. The release is then *settled*.
//! 2. A launcher of an older release records the takeover in `slots/launcher.json`, and executes
//!    the settled release's program. That program is in its slot, the directory `slots/RELEASE/`.
//!
//! The installed program reads both files, and it may be very old. Fields may therefore be added to
//! their formats, but never changed or removed.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use serde::{Deserialize, Serialize};

use crate::{data_dir, slots};
use ringfort_base::release;

/// Records that a release's program has become the launcher. CLI commands then run that program
/// too.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Takeover {
    pub release: String,
    /// The path of the installed program, which the service manager starts.
    #[serde(rename = "installed")]
    pub installed_program: PathBuf,
    /// The inode number and ctime (seconds, nanoseconds) of the slot's program. A copy of the file
    /// has different values. A CLI command compares them, so that it never runs a program from a
    /// data directory that was copied from elsewhere.
    #[serde(rename = "file")]
    program_file_id: (u64, i64, i64),
}

impl Takeover {
    pub fn new(data_path: &Path, release: &str, installed_program: PathBuf) -> io::Result<Self> {
        let metadata = fs::metadata(slots::program_path(data_path, release))?;
        Ok(Self {
            release: release.to_owned(),
            installed_program,
            program_file_id: (metadata.ino(), metadata.ctime(), metadata.ctime_nsec()),
        })
    }

    /// Reads `slots/launcher.json`. Returns `None` if the file is missing or unreadable; the
    /// launcher rewrites it at its next start.
    pub fn read(data_path: &Path) -> Option<Self> {
        let takeover: Self =
            serde_json::from_slice(&fs::read(takeover_path(data_path)).ok()?).ok()?;
        release::is_valid(&takeover.release).then_some(takeover)
    }

    pub fn write(&self, data_path: &Path) -> io::Result<()> {
        if Self::read(data_path).as_ref() == Some(self) {
            return Ok(());
        }
        data_dir::write_atomically(&takeover_path(data_path), &serde_json::to_vec(self)?)
    }

    pub fn remove(data_path: &Path) -> io::Result<()> {
        fs::remove_file(takeover_path(data_path))
    }

    /// Whether the slot still has the same file that the launcher executed.
    pub fn is_intact(&self, data_path: &Path) -> bool {
        Self::new(data_path, &self.release, self.installed_program.clone())
            .is_ok_and(|current| current == *self)
    }
}

/// Returns the most recently settled release.
pub fn settled_release(data_path: &Path) -> Option<String> {
    fs::read_to_string(settled_path(data_path))
        .ok()
        .filter(|name| release::is_valid(name))
}

/// Records that `release` can no longer be rolled back.
pub fn record_settled_release(data_path: &Path, release: &str) -> io::Result<()> {
    if settled_release(data_path).as_deref() == Some(release) {
        return Ok(());
    }
    data_dir::write_atomically(&settled_path(data_path), release.as_bytes())
}

fn settled_path(data_path: &Path) -> PathBuf {
    data_path.join("slots/settled")
}

fn takeover_path(data_path: &Path) -> PathBuf {
    data_path.join("slots/launcher.json")
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::Takeover;

    #[test]
    fn the_launcher_files_keep_their_format() {
        let dir = tempfile::tempdir().unwrap();
        let slots_dir = dir.path().join("slots");
        fs::create_dir(&slots_dir).unwrap();

        let takeover = Takeover {
            release: "0.7.0".to_owned(),
            installed_program: "/ringfort".into(),
            program_file_id: (1, 2, 3),
        };
        takeover.write(dir.path()).unwrap();
        super::record_settled_release(dir.path(), "0.7.0").unwrap();

        let file_contents = ["launcher.json", "settled"]
            .map(|name| fs::read_to_string(slots_dir.join(name)).unwrap());
        assert_eq!(
            file_contents,
            [
                r#"{"release":"0.7.0","installed":"/ringfort","file":[1,2,3]}"#,
                "0.7.0"
            ]
        );
    }
}
