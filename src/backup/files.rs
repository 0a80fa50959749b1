//! Creates, lists and prunes the files of scheduled backups in a directory. Other nodes and other
//! clusters may use the same directory. All functions block.

pub(crate) mod folder;

use std::fs::File;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use serde::{Deserialize, Serialize};

use super::NewBackup;
use crate::BackupFile;
use crate::format::{Line, Reader, Record};
use ringfort_base::{sort, time};
use ringfort_proto::kv::backup;
use ringfort_proto::kv::backup::{SavedBackup, Schedule};
use ringfort_runtime::cluster::NodeIdentity;

/// A full backup on which a chain of incremental backups may build.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct BaseFile {
    pub name: String,
    pub cluster: String,
    pub bytes: u64,
}

/// The extension of a backup that is being written.
pub(super) const PARTIAL_EXTENSION: &str = "part";

/// The metadata that pruning needs about an encrypted backup. It is stored in `NAME.json`, because
/// the node has no private key to read the backup itself.
#[derive(Serialize, Deserialize)]
struct Sidecar {
    cluster: String,
    has_values: bool,
}

impl Sidecar {
    /// The path of a backup's sidecar file. `None` for a backup that is not encrypted.
    fn path(backup_path: &Path) -> Option<PathBuf> {
        backup_path
            .to_string_lossy()
            .ends_with(backup::ENCRYPTED_SUFFIX)
            .then(|| backup_path.with_added_extension("json"))
    }

    fn read(backup_path: &Path) -> Option<Self> {
        serde_json::from_slice(&fs::read(Self::path(backup_path)?).ok()?).ok()
    }
}

/// The names and sizes of the files in a directory whose names pass `filter`. A missing directory
/// counts as empty.
pub(super) fn file_sizes(
    dir: &Path,
    filter: impl Fn(&str) -> bool,
) -> io::Result<Vec<(String, u64)>> {
    let mut files = Vec::new();
    let entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(files),
        entries => entries?,
    };

    for entry in entries {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if filter(&name) {
            match entry.metadata() {
                // The file was pruned after the directory was read.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                metadata => files.push((name, metadata?.len())),
            }
        }
    }
    Ok(files)
}

/// All backups in a directory, newest first. Each comes with its start time in Unix milliseconds.
pub(super) fn list(dir: &Path) -> io::Result<Vec<(u64, BackupFile)>> {
    let to_dated_file = |(name, bytes): (String, u64)| {
        let at_ms = backup::parse_start_ms(&name)?;
        Some((
            at_ms,
            BackupFile {
                name,
                bytes,
                at: time::rfc3339(at_ms),
            },
        ))
    };
    let mut files: Vec<_> = file_sizes(dir, |name| backup::parse_start_ms(name).is_some())?
        .into_iter()
        .filter_map(to_dated_file)
        .collect();

    sort::by(&mut files, |(a, _), (b, _)| b.cmp(a));
    Ok(files)
}

/// The size of the backups in a directory, with their sidecars and partial files.
pub(super) fn total_bytes(dir: &Path) -> io::Result<u64> {
    Ok(file_sizes(dir, |name| name.starts_with("ringfort-"))?
        .iter()
        .map(|(_, bytes)| bytes)
        .sum())
}

/// Deletes the partial files of interrupted backups. Call this only if no other node uses the
/// directory.
pub(super) fn remove_partial_files(dir: &Path) -> io::Result<()> {
    let is_partial = |name: &str| {
        name.starts_with("ringfort-")
            && Path::new(name)
                .extension()
                .is_some_and(|extension| extension == PARTIAL_EXTENSION)
    };
    file_sizes(dir, is_partial)?
        .iter()
        .try_for_each(|(name, _)| remove(&dir.join(name)))
}

/// Deletes a backup, its sidecar, and the incremental backups that build on it. Missing files are
/// not an error.
pub(super) fn remove(path: &Path) -> io::Result<()> {
    let remove_file = |path: &Path| match fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        remove_result => remove_result,
    };
    folder::remove(&folder::of_base(path))?;
    remove_file(path)?;
    Sidecar::path(path).map_or(Ok(()), |sidecar| remove_file(&sidecar))
}

/// The start times of this node's backups of this cluster, in Unix milliseconds.
pub(super) fn local_backup_times(dir: &Path, identity: &NodeIdentity) -> io::Result<Vec<u64>> {
    Ok(list_local_backups(dir, identity)?
        .into_iter()
        .map(|(at_ms, _)| at_ms)
        .collect())
}

/// The times and paths of this node's backups of this cluster, the newest first. A file name does
/// not identify the cluster, so this reads each backup's header or sidecar.
pub(super) fn list_local_backups(
    dir: &Path,
    identity: &NodeIdentity,
) -> io::Result<Vec<(u64, PathBuf)>> {
    let files_of_node = list(dir)?.into_iter().filter(|(at_ms, file)| {
        backup::without_encrypted_suffix(&file.name) == backup::file_name(&identity.name, *at_ms)
    });
    let paths = files_of_node.map(|(at_ms, file)| (at_ms, dir.join(file.name)));
    Ok(paths
        .filter(|(_, path)| read_cluster_id(path) == Some(identity.cluster.to_string()))
        .collect())
}

/// Creates a file for a backup. A missing parent directory is created only inside the data
/// directory. Elsewhere, a missing directory may mean that its disk is not mounted.
pub(super) fn create(path: &Path, is_in_data_dir: bool) -> io::Result<File> {
    match path.parent().filter(|dir| !dir.is_dir()) {
        Some(dir) if is_in_data_dir => fs::create_dir(dir)?,
        Some(_) => {
            return Err(io::Error::new(
                io::ErrorKind::NotFound,
                "there is no such directory; make it, or mount its disk",
            ));
        }
        None => {}
    }

    // Only the file's owner may read it, because a backup contains password hashes.
    fs::OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .open(path)
}

/// Renames a complete backup to its final name, and writes its sidecar if it is encrypted. Then
/// deletes the old backups that exceed the schedule's retention limit.
pub(super) fn publish(
    schedule: &Schedule,
    identity: &NodeIdentity,
    partial_path: &Path,
    new_backup: &NewBackup,
) -> io::Result<()> {
    let path = schedule.dir.join(&new_backup.name);
    if let Some(sidecar_path) = Sidecar::path(&path) {
        let sidecar = Sidecar {
            cluster: identity.cluster.to_string(),
            has_values: new_backup.has_values.get().is_some(),
        };
        let mut file = create(&sidecar_path, false)?;
        file.write_all(&serde_json::to_vec(&sidecar)?)?;
        file.sync_all()?;
    }

    fs::rename(partial_path, &path)?;
    // The rename must be durable before an old backup is deleted.
    sync_dir(&schedule.dir)?;

    let new_summary =
        backup::parse_start_ms(&new_backup.name).and_then(|at_ms| read_summary(at_ms, &path));
    let new_summary = new_summary
        .ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "the new file cannot be read"))?;
    prune_superseded(schedule, identity, new_summary)
}

/// Syncs a directory. Some network file systems do not support that, so the errors `InvalidInput`
/// and `Unsupported` are ignored.
pub(super) fn sync_dir(dir: &Path) -> io::Result<()> {
    let unsupported = [io::ErrorKind::InvalidInput, io::ErrorKind::Unsupported];
    match File::open(dir)?.sync_all() {
        Err(error) if unsupported.contains(&error.kind()) => Ok(()),
        sync_result => sync_result,
    }
}

/// Frees space before a new backup, by deleting the backups that exceed the retention limit (the
/// setting `backup_keep`). Such backups exist if an admin has lowered the limit, or if extra
/// backups were made ahead of schedule.
pub(super) fn prune(schedule: &Schedule, identity: &NodeIdentity, now_ms: u64) -> io::Result<()> {
    let local_backups = list_local_backups(&schedule.dir, identity)?;
    // Retain by count instead of by time span. Otherwise extra backups that were made ahead of
    // schedule would all be retained, and could leave no room for the scheduled ones.
    let schedule = &Schedule {
        retention_count: schedule.expected_backup_count(),
        retention_span: std::time::Duration::ZERO,
        ..schedule.clone()
    };
    let newest = local_backups
        .iter()
        .filter(|(at_ms, _)| *at_ms <= now_ms)
        .find_map(|(at_ms, path)| read_summary(*at_ms, path));
    newest.map_or(Ok(()), |newest| {
        prune_superseded(schedule, identity, newest)
    })
}

/// The size of this node's newest backup, or 0 if it has none.
pub(super) fn newest_backup_bytes(dir: &Path, identity: &NodeIdentity) -> io::Result<u64> {
    list_local_backups(dir, identity)?
        .first()
        .map_or(Ok(0), |(_, path)| Ok(path.metadata()?.len()))
}

fn read_summary(started_at_ms: u64, path: &Path) -> Option<SavedBackup> {
    Some(SavedBackup {
        started_at_ms,
        has_values: has_values(path)?,
    })
}

/// Deletes this node's backups that exceed the schedule's retention limit, now that `new_backup`
/// exists.
fn prune_superseded(
    schedule: &Schedule,
    identity: &NodeIdentity,
    new_backup: SavedBackup,
) -> io::Result<()> {
    let local_backups = list_local_backups(&schedule.dir, identity)?;
    let superseded_times = schedule.backups_to_delete(
        local_backups
            .iter()
            .filter_map(|(at_ms, path)| read_summary(*at_ms, path))
            .collect(),
        new_backup,
    );
    local_backups
        .iter()
        .filter(|(at_ms, _)| superseded_times.contains(at_ms))
        .try_for_each(|(_, path)| remove(path))
}

pub(super) fn read_cluster_id(path: &Path) -> Option<String> {
    if let Some(sidecar) = Sidecar::read(path) {
        return Some(sidecar.cluster);
    }

    let mut reader = Reader::open(File::open(path).ok()?).ok()?;
    let Line::Record(first_record) = reader.next_line().ok()?? else {
        return None;
    };
    if let Record::Backup(header) = *first_record {
        Some(header.cluster)
    } else {
        None
    }
}

/// Whether the backup contains any value or file content. `None` if it cannot be read.
pub(super) fn has_values(path: &Path) -> Option<bool> {
    if let Some(sidecar) = Sidecar::read(path) {
        return Some(sidecar.has_values);
    }

    let mut reader = Reader::open(File::open(path).ok()?).ok()?;
    while let Some(line) = reader.next_line().ok()? {
        match line {
            Line::Record(record) if !matches!(*record, Record::Bytes(_)) => {}
            Line::Record(_) | Line::Value(_) => return Some(true),
        }
    }
    Some(false)
}
