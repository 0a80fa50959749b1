//! Checks that a slot (the directory of one release) holds exactly the release file that is being
//! rolled out. A slot is named only by its version number, so it may hold a different build of the
//! same version. Such a build can be left over from an upload that was cancelled or rolled back.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;

use crate::update::size_and_digest;
use ringfort_base::release;
use ringfort_proto::control::update::Rollout;
use ringfort_proto::release_file::ReleaseFile;
use ringfort_store::slots;

/// A file's inode number and its change time (ctime), as seconds and nanoseconds.
type FileIdentity = (u64, i64, i64);

/// Caches the digest of the most recently checked file, because a rollout checks the file every
/// second.
#[derive(Default)]
pub(super) struct SlotDigestCache(Mutex<Option<(FileIdentity, ReleaseFile)>>);

impl SlotDigestCache {
    /// Whether the slot of the rollout's release holds that rollout's file. Does blocking file I/O.
    pub(super) fn has_release(&self, data_dir: &Path, rollout: &Rollout) -> io::Result<bool> {
        if !slots::program_path(data_dir, &rollout.release).exists() {
            return Ok(false);
        }

        // Skip the digest comparison if the rollout records no file. Also skip it for the release
        // that this process runs, because that slot is in use and cannot be replaced anyway.
        let expected_file = match rollout.file {
            Some(file) if rollout.release != release::own() => file,
            Some(_) | None => return Ok(true),
        };
        let Some(path) = signed_file_path(data_dir, &rollout.release)? else {
            return Ok(false);
        };

        let metadata = fs::metadata(&path)?;
        let identity = (metadata.ino(), metadata.ctime(), metadata.ctime_nsec());
        let mut cache_entry = self.0.lock();
        let actual_file = match *cache_entry {
            Some((cached_identity, actual_file)) if cached_identity == identity => actual_file,
            Some(_) | None => size_and_digest(&path)?,
        };

        *cache_entry = Some((identity, actual_file));
        Ok(actual_file == expected_file)
    }
}

/// Returns the path of the signed release file in the slot of `release`.
pub(super) fn signed_file_path(data_dir: &Path, release: &str) -> io::Result<Option<PathBuf>> {
    for entry in fs::read_dir(slots::slot_dir(data_dir, release))? {
        let path = entry?.path();
        if path.extension().is_some_and(|extension| extension == "gz") {
            return Ok(Some(path));
        }
    }
    Ok(None)
}
