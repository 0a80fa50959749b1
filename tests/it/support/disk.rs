//! A small file system that a test can fill. Mounting it needs root.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::support::Node;

/// A small file system of its own, gone when dropped.
pub struct SmallDisk(PathBuf);

impl SmallDisk {
    pub fn new(parent: &Path, mib: u32) -> Self {
        Self::mounted(parent, &format!("size={mib}m"))
    }

    /// One that has room for so many files.
    pub fn with_files(parent: &Path, mib: u32, files: u32) -> Self {
        Self::mounted(parent, &format!("size={mib}m,nr_inodes={files}"))
    }

    fn mounted(parent: &Path, size: &str) -> Self {
        let at = parent.join("disk");
        std::fs::create_dir(&at).unwrap();
        let mounted = Command::new("mount")
            .args(["-t", "tmpfs", "-o", size, "tmpfs"])
            .arg(&at)
            .status()
            .unwrap();
        assert!(mounted.success(), "mounting needs root");
        Self(at)
    }

    /// A data directory on it, by a link from outside, so that the log beside it does not fill it.
    pub fn data(&self) -> PathBuf {
        let inside = self.0.join("node");
        let link = self.0.with_file_name("node");
        std::fs::create_dir(&inside).unwrap();
        std::os::unix::fs::symlink(inside, &link).unwrap();
        link
    }

    fn ballast(&self) -> PathBuf {
        self.0.join("ballast")
    }

    pub fn free(&self) -> u64 {
        let stat = rustix::fs::statvfs(&self.0).unwrap();
        stat.f_bavail * stat.f_frsize
    }

    /// Takes space until only so many bytes are left.
    pub fn fill(&self, leave: u64) {
        let mut file = std::fs::File::options()
            .create(true)
            .append(true)
            .open(self.ballast())
            .unwrap();
        let piece = vec![1; 64 * 1024];
        loop {
            let over = usize::try_from(self.free().saturating_sub(leave))
                .unwrap()
                .min(piece.len());
            if over == 0 || file.write_all(&piece[..over]).is_err() {
                return;
            }
        }
    }

    /// Makes small files until there is room for none.
    pub fn fill_with_files(&self) {
        let dir = self.0.join("many");
        std::fs::create_dir_all(&dir).unwrap();
        let made = std::fs::read_dir(&dir).unwrap().count();
        for n in made.. {
            if std::fs::File::create(dir.join(n.to_string())).is_err() {
                return;
            }
        }
    }

    pub fn remove_files(&self) {
        std::fs::remove_dir_all(self.0.join("many")).unwrap();
    }

    pub fn make_room(&self) {
        std::fs::remove_file(self.ballast()).unwrap();
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let _gone = Command::new("umount").arg("-l").arg(&self.0).status();
    }
}

pub const RESERVE: (&str, &str) = ("RINGFORT_DISK_RESERVE", "32MiB");

pub async fn has_alarm(node: &Node, code: &str) -> bool {
    node.status().await["alarms"]
        .as_array()
        .unwrap()
        .iter()
        .any(|alarm| alarm["code"] == code)
}
