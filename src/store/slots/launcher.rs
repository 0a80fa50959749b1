//! Records which release has taken over from the installed program as the launcher, the first
//! process of a node.
//!
//! The worker process, which serves requests, writes `slots/settled` once its release can no longer
//! be rolled back. A launcher of an older release then writes `slots/launcher.json`, and executes
//! the program in that release's slot (directory). The installed program, however old, reads both
//! files, so their formats may only gain fields.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use serde::{Deserialize, Serialize};

use crate::{data_dir, slots};
use ringfort_base::release;

/// A release whose program has become the launcher, and so also runs the command-line commands.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Takeover {
    pub release: String,
    /// The program that the service was started with.
    pub installed: PathBuf,
    /// The inode number and ctime (seconds, nanoseconds) of the slot's program. These differ for a
    /// copy of the file, so a command never runs a program that came with somebody else's data
    /// directory.
    file: (u64, i64, i64),
}

impl Takeover {
    pub fn new(data_path: &Path, release: &str, installed: PathBuf) -> io::Result<Self> {
        let metadata = fs::metadata(slots::program_path(data_path, release))?;
        Ok(Self {
            release: release.to_owned(),
            installed,
            file: (metadata.ino(), metadata.ctime(), metadata.ctime_nsec()),
        })
    }

    /// Returns `None` if the file is missing or unreadable. The launcher writes it again at its
    /// next start.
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
        Self::new(data_path, &self.release, self.installed.clone())
            .is_ok_and(|current| current == *self)
    }
}

/// Returns the last release that can no longer be rolled back.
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
        let slots = dir.path().join("slots");
        fs::create_dir(&slots).unwrap();

        let takeover = Takeover {
            release: "0.7.0".to_owned(),
            installed: "/ringfort".into(),
            file: (1, 2, 3),
        };
        takeover.write(dir.path()).unwrap();
        super::record_settled_release(dir.path(), "0.7.0").unwrap();

        let written =
            ["launcher.json", "settled"].map(|name| fs::read_to_string(slots.join(name)).unwrap());
        assert_eq!(
            written,
            [
                r#"{"release":"0.7.0","installed":"/ringfort","file":[1,2,3]}"#,
                "0.7.0"
            ]
        );
    }
}
