//! Manages the folders of backup chains in a backup directory. A chain is a full backup (the
//! *base*) and its incremental backups (*increments*). Each chain has one folder, which holds its
//! increments and the checksum of its base. `proto::kv::backup::chain_files` describes the layout.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use parking_lot::Mutex;

use crate::digest::FileDigest;
use crate::{Backups, files};
use ringfort_proto::kv::backup::Schedule;
use ringfort_proto::kv::backup::chain_files::{self, BaseTime, INCREMENTS_FOLDER, Link};
use ringfort_runtime::disk::BodyChunks;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::worker;
use ringfort_store::data_dir;

/// Names the operation in error messages.
const ACTIVITY: &str = "storing an increment";

/// The folder of the chain that begins with the backup at `base_path`.
pub(crate) fn of_base(base_path: &Path) -> PathBuf {
    let name = base_path.file_name().unwrap_or_default().to_string_lossy();
    base_path.with_file_name(chain_files::folder_of(&name))
}

/// The names and sizes of a folder's entries that begin with `ringfort-`. Does blocking I/O.
pub(crate) fn list(folder: &Path) -> io::Result<Vec<(String, u64)>> {
    files::file_sizes(folder, |name| name.starts_with("ringfort-"))
}

/// Creates a chain's folder with the checksum of its base. Does blocking I/O.
pub(crate) fn create(base_path: &Path, time: BaseTime, digest: &FileDigest) -> io::Result<()> {
    let folder = of_base(base_path);
    let increments_dir = base_path.with_file_name(INCREMENTS_FOLDER);
    for dir in [&increments_dir, &folder] {
        if !dir.is_dir() {
            data_dir::create_private_dir(dir)?;
        }
    }

    let base_name = base_path.file_name().unwrap_or_default().to_string_lossy();
    let path = folder.join(chain_files::base_checksum_name(time, digest.checksum()));
    let mut file = files::create(&path, false)?;
    file.write_all(
        digest
            .checksum_line(&format!("../../{base_name}"))
            .as_bytes(),
    )?;
    file.sync_all()?;
    folder.ancestors().take(3).try_for_each(files::sync_dir)
}

/// Deletes a chain's folder, if it exists. Does blocking I/O.
///
/// The base's checksum file is deleted first. A folder without that file does not count as a chain,
/// so an interrupted deletion cannot leave a chain with missing increments.
pub(crate) fn remove(folder: &Path) -> io::Result<()> {
    for (name, _) in files::file_sizes(folder, chain_files::is_base_checksum)? {
        fs::remove_file(folder.join(name))?;
    }
    match fs::remove_dir_all(folder) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

/// Caches each folder's size until its modification time changes. Listing the folders every time
/// would be slow: a folder gains up to 1,440 files a day, and disk usage is measured for every
/// chunk that is written.
#[derive(Clone, Default)]
pub(crate) struct FolderSizeCache(Arc<Mutex<BTreeMap<PathBuf, (SystemTime, u64)>>>);

impl FolderSizeCache {
    /// Returns the size of each chain's folder and each partially written increment in the backup
    /// directory `dir`. Does blocking I/O.
    pub fn measure(&self, dir: &Path) -> io::Result<BTreeMap<PathBuf, u64>> {
        let increments_dir = dir.join(INCREMENTS_FOLDER);
        let mut measured = BTreeMap::new();
        for (name, _) in list(&increments_dir)? {
            let path = increments_dir.join(name);
            let metadata = match path.metadata() {
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                metadata => metadata?,
            };

            let modified = metadata.modified()?;
            let cached = self.0.lock().get(&path).copied();
            let bytes = match cached {
                _ if metadata.is_file() => metadata.len(),
                Some((cached_mtime, bytes)) if cached_mtime == modified => bytes,
                Some(_) | None => list(&path)?.iter().map(|(_, bytes)| bytes).sum(),
            };
            measured.insert(path, (modified, bytes));
        }

        let mut cache = self.0.lock();
        cache.retain(|path, _| !path.starts_with(&increments_dir));
        cache.extend(measured.clone());
        Ok(measured
            .into_iter()
            .map(|(path, (_, bytes))| (path, bytes))
            .collect())
    }
}

impl Backups {
    /// Writes an increment into its chain's folder, and returns its size.
    pub(crate) async fn write_increment_file(
        &self,
        schedule: &Schedule,
        base_name: &str,
        chain_position: Link,
        is_encrypted: bool,
        mut chunks: BodyChunks,
    ) -> Result<u64, NodeError> {
        let identity = &self.cluster.identity;
        let folder = of_base(&schedule.dir.join(base_name));
        let partial_name = format!(
            "ringfort-{}-{}.{}",
            identity.name,
            identity.cluster,
            files::PARTIAL_EXTENSION
        );
        let partial_path = folder.with_file_name(partial_name);
        let space = self
            .destination_space(&schedule.dir)
            .with_spared_folder(folder.clone());

        worker::run_blocking_io(ACTIVITY, move || {
            let mut write = || {
                if !fs::exists(&folder)? {
                    return Err(io::Error::new(
                        io::ErrorKind::NotFound,
                        format!("{} is gone", folder.display()),
                    ));
                }

                let mut file: File = files::create(&partial_path, false)?;
                let mut digest = FileDigest::default();
                while let Some(chunk) = chunks.blocking_recv().transpose()? {
                    if !space.make_room(chunk.len() as u64)? {
                        return Err(space.out_of_space_error(0, space.obtainable_bytes()?));
                    }
                    digest.update(&chunk);
                    file.write_all(&chunk)?;
                }

                file.sync_all()?;
                fs::rename(
                    &partial_path,
                    folder.join(chain_position.name(Some(digest.checksum()), is_encrypted)),
                )?;
                files::sync_dir(&folder).map(|()| digest.bytes)
            };
            // After an error, delete the partial file. If that fails too, the next increment
            // overwrites it.
            write().inspect_err(|_| drop(fs::remove_file(&partial_path)))
        })
        .await
    }
}
