//! Checks that a slot, the directory of one release, holds exactly the file of a rollout. A slot is
//! named only by its version, so it may hold a different build that was checked and withdrawn, or
//! rolled back.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;

use crate::update::describe_file;
use ringfort_base::release;
use ringfort_proto::control::update::Rollout;
use ringfort_proto::release_file::ReleaseFile;
use ringfort_store::slots;

/// The inode and the time of its last change, in seconds and nanoseconds.
type FileIdentity = (u64, i64, i64);

/// Caches the digest of the most recently checked file, because a rollout checks the file every
/// second.
#[derive(Default)]
pub(super) struct SlotDigest(Mutex<Option<(FileIdentity, ReleaseFile)>>);

impl SlotDigest {
    /// Whether the slot of the rollout's release holds that rollout's file. Does blocking file I/O.
    pub(super) fn has_release(&self, data_dir: &Path, rollout: &Rollout) -> io::Result<bool> {
        if !slots::program_path(data_dir, &rollout.release).exists() {
            return Ok(false);
        }

        // Skip the comparison for the running release, whose slot cannot be replaced, and for a
        // rollback, which names no file.
        let expected = match rollout.file {
            Some(file) if rollout.release != release::own() => file,
            Some(_) | None => return Ok(true),
        };
        let Some(path) = signed_file(data_dir, &rollout.release)? else {
            return Ok(false);
        };

        let metadata = fs::metadata(&path)?;
        let identity = (metadata.ino(), metadata.ctime(), metadata.ctime_nsec());
        let mut cached = self.0.lock();
        let actual = match *cached {
            Some((cached_identity, actual)) if cached_identity == identity => actual,
            Some(_) | None => describe_file(&path)?,
        };

        *cached = Some((identity, actual));
        Ok(actual == expected)
    }
}

/// The signed archive in a release's slot.
pub(super) fn signed_file(data_dir: &Path, release: &str) -> io::Result<Option<PathBuf>> {
    for entry in fs::read_dir(slots::directory(data_dir, release))? {
        let path = entry?.path();
        if path.extension().is_some_and(|extension| extension == "gz") {
            return Ok(Some(path));
        }
    }
    Ok(None)
}
