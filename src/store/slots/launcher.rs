//! Records which release takes the place of the installed program.
//!
//! The worker writes `slots/settled` once its release can no longer be rolled back. A launcher of
//! an older release then writes `slots/launcher.json`, and executes that slot's program. The
//! installed program reads both files for as long as it is installed, so their formats may only
//! gain fields.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use serde::{Deserialize, Serialize};

use crate::{data_dir, slots};
use ringfort_base::release;

/// A slot whose program has become the launcher, and so runs the commands too.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Takeover {
    pub release: String,
    /// The program that the service was started with.
    pub installed: PathBuf,
    /// The inode and change time of the slot's program. No copy has them, so a command never runs a
    /// program that came with somebody else's data directory.
    file: (u64, i64, i64),
}

impl Takeover {
    pub fn new(data: &Path, release: &str, installed: PathBuf) -> io::Result<Self> {
        let file = fs::metadata(slots::program(data, release))?;
        Ok(Self {
            release: release.to_owned(),
            installed,
            file: (file.ino(), file.ctime(), file.ctime_nsec()),
        })
    }

    /// Returns `None` if the file is missing or unreadable. The launcher writes it again at its
    /// next start.
    pub fn read(data: &Path) -> Option<Self> {
        let takeover: Self = serde_json::from_slice(&fs::read(takeover_path(data)).ok()?).ok()?;
        release::is_one(&takeover.release).then_some(takeover)
    }

    pub fn write(&self, data: &Path) -> io::Result<()> {
        if Self::read(data).as_ref() == Some(self) {
            return Ok(());
        }
        data_dir::write_whole(&takeover_path(data), &serde_json::to_vec(self)?)
    }

    pub fn remove(data: &Path) -> io::Result<()> {
        fs::remove_file(takeover_path(data))
    }

    /// Whether the slot still has the same file that the launcher executed.
    pub fn is_intact(&self, data: &Path) -> bool {
        Self::new(data, &self.release, self.installed.clone()).is_ok_and(|now| now == *self)
    }
}

/// Returns the last release that can no longer be rolled back.
pub fn settled(data: &Path) -> Option<String> {
    fs::read_to_string(settled_path(data))
        .ok()
        .filter(|name| release::is_one(name))
}

pub fn settle(data: &Path, release: &str) -> io::Result<()> {
    if settled(data).as_deref() == Some(release) {
        return Ok(());
    }
    data_dir::write_whole(&settled_path(data), release.as_bytes())
}

fn settled_path(data: &Path) -> PathBuf {
    data.join("slots/settled")
}

fn takeover_path(data: &Path) -> PathBuf {
    data.join("slots/launcher.json")
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::Takeover;

    #[test]
    fn the_records_have_these_bytes() {
        let dir = tempfile::tempdir().unwrap();
        let slots = dir.path().join("slots");
        fs::create_dir(&slots).unwrap();

        let takeover = Takeover {
            release: "0.7.0".to_owned(),
            installed: "/ringfort".into(),
            file: (1, 2, 3),
        };
        takeover.write(dir.path()).unwrap();
        super::settle(dir.path(), "0.7.0").unwrap();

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
