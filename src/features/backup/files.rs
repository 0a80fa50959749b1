//! Lists and prunes the directory of scheduled backups. Other nodes and other clusters may use it too. All calls block.

use std::fs::File;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::{fs, io};

use crate::backup::BackupFile;
use crate::backup::format::{Line, Part, Reader};
use ringfort_base::time;
use ringfort_proto::kv::backup;
use ringfort_proto::kv::backup::{Saved, Schedule};
use ringfort_runtime::cluster::Who;

/// All backups in a directory with their times, the newest first.
pub(super) fn list(dir: &Path) -> io::Result<Vec<(u64, BackupFile)>> {
    let mut files = Vec::new();
    let entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(files),
        entries => entries?,
    };
    for entry in entries {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if let Some(at_ms) = backup::time_of(&name) {
            let bytes = match entry.metadata() {
                // Another node has just pruned it.
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                metadata => metadata?.len(),
            };
            files.push((at_ms, BackupFile { name, bytes, at: time::rfc3339(at_ms) }));
        }
    }
    files.sort_by(|(a, _), (b, _)| b.cmp(a));
    Ok(files)
}

/// The times of the backups that this node made of this cluster. Only a file's first line names the cluster.
pub(super) fn own(dir: &Path, who: &Who) -> io::Result<Vec<u64>> {
    let is_own = |(at_ms, file): &(u64, BackupFile)| {
        file.name == backup::name_of(&who.name, *at_ms)
            && cluster_of(&dir.join(&file.name)) == Some(who.cluster.to_string())
    };
    Ok(list(dir)?.into_iter().filter(is_own).map(|(at_ms, _)| at_ms).collect())
}

/// Creates a file for a backup. Only the directory inside the data directory is made where it is missing: any other one
/// may belong on a disk that is not mounted.
pub(super) fn create(path: &Path, is_inside: bool) -> io::Result<File> {
    match path.parent().filter(|dir| !dir.is_dir()) {
        Some(dir) if is_inside => fs::create_dir(dir)?,
        Some(_) => {
            return Err(io::Error::new(
                io::ErrorKind::NotFound,
                "there is no such directory; make it, or mount its disk",
            ));
        }
        None => {}
    }
    // A backup contains password hashes.
    fs::OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(path)
}

/// Renames a complete backup to its final name, and removes those that the schedule no longer keeps.
pub(super) fn publish(schedule: &Schedule, who: &Who, part: &Path, at_ms: u64) -> io::Result<()> {
    let path = |at_ms| schedule.dir.join(backup::name_of(&who.name, at_ms));
    fs::rename(part, path(at_ms))?;
    // The new name must be durable before an old file goes. Some network file systems cannot sync a directory.
    match File::open(&schedule.dir)?.sync_all() {
        Err(error) if matches!(error.kind(), io::ErrorKind::InvalidInput | io::ErrorKind::Unsupported) => {}
        synced => synced?,
    }
    let saved = |at_ms| Some(Saved { at_ms, has_values: has_values(&path(at_ms))? });
    let new = saved(at_ms).ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "the new file cannot be read"))?;
    let old = own(&schedule.dir, who)?.into_iter().filter_map(saved).collect();
    schedule.pushed_out(old, new).into_iter().map(path).try_for_each(fs::remove_file)
}

fn cluster_of(path: &Path) -> Option<String> {
    let mut reader = Reader::open(File::open(path).ok()?).ok()?;
    let Line::Part(first) = reader.next_line().ok()?? else { return None };
    if let Part::Backup(head) = *first { Some(head.cluster) } else { None }
}

/// None for a file that cannot be read.
fn has_values(path: &Path) -> Option<bool> {
    let mut reader = Reader::open(File::open(path).ok()?).ok()?;
    while let Some(line) = reader.next_line().ok()? {
        if matches!(line, Line::Value(_)) {
            return Some(true);
        }
    }
    Some(false)
}
