//! The data directory: its layout, its permissions, and the lock that keeps a second process out.

use std::io::Write;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::{fs, io};

use rustix::fs::{Access, FlockOperation, Mode, OFlags};

use ringfort_base::rng;

#[derive(Debug, thiserror::Error)]
pub enum DataDirError {
    #[error(
        "{path} is in use by another ringfort process; nothing was changed; stop that one first"
    )]
    InUse { path: PathBuf },
    #[error(
        "{path} belongs to user {owner}, not to user {process_uid} who runs this; nothing was changed; run as its owner, or \
         with a directory of your own in --data"
    )]
    WrongOwner {
        path: PathBuf,
        owner: u32,
        process_uid: u32,
    },
    #[error("{path}: {source}; nothing was changed")]
    Io { path: PathBuf, source: io::Error },
}

/// A data directory that this process has locked.
#[derive(Debug)]
pub struct DataDir {
    path: PathBuf,
    lock: fs::File,
}

impl Drop for DataDir {
    fn drop(&mut self) {
        // Empty the lock file to mark a clean stop. If that fails, `is_torn_copy` may mistake a
        // later copy of this directory for a copy of a running node.
        let _best_effort = self.lock.set_len(0);
    }
}

/// Whether this directory was copied while a node ran in it, so that its files are from different
/// moments. While a node runs, its lock file contains the file's own inode number. A copy of the
/// file has a different inode, so the two numbers no longer match.
pub fn is_torn_copy(dir: &Path) -> bool {
    let path = dir.join("LOCK");
    let recorded_inode = fs::read_to_string(&path)
        .ok()
        .and_then(|text| text.parse::<u64>().ok());
    recorded_inode
        .zip(fs::metadata(&path).ok())
        .is_some_and(|(recorded_inode, metadata)| recorded_inode != metadata.ino())
}

const SUBDIRS: [&str; 8] = [
    "identity", "journal", "control", "index", "blackbox", "crashes", "bundles", "slots",
];

impl DataDir {
    /// Creates missing directories, restricts their permissions and takes the lock.
    ///
    /// The directory must belong to this process's user or to root, because its owner can replace
    /// the node's files. Root is allowed because it can do that anyway, and because Kubernetes
    /// mounts volumes as root-owned and group-writable.
    pub fn open(path: &Path) -> Result<Self, DataDirError> {
        let io_error = |path: &Path| {
            let path = path.to_owned();
            move |source| DataDirError::Io { path, source }
        };
        create_private_dir(path).map_err(io_error(path))?;
        verify_and_restrict(path)?;

        let process_uid = rustix::process::geteuid().as_raw();
        let is_root_owned_volume =
            is_root_owned_volume(path, &fs::metadata(path).map_err(io_error(path))?);
        let lock = lock(path)?;

        for name in SUBDIRS {
            let subdir = path.join(name);
            create_private_dir(&subdir).map_err(io_error(&subdir))?;
            // This process cannot change the mode of a root-owned volume, so it restricts each
            // subdirectory instead.
            if is_root_owned_volume {
                restrict_to_owner(&subdir, process_uid)?;
            }
        }

        // The lock file records its own inode number, for `is_torn_copy`.
        ignore_disk_full(
            lock.metadata()
                .and_then(|metadata| write!(&lock, "{}", metadata.ino())),
        )
        .map_err(io_error(path))?;
        fs::File::open(path)
            .and_then(|dir| dir.sync_all())
            .map_err(io_error(path))?;
        Ok(Self {
            path: path.to_owned(),
            lock,
        })
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    pub fn subdir(&self, name: &str) -> PathBuf {
        debug_assert!(SUBDIRS.contains(&name));
        self.path.join(name)
    }
}

/// Checks that this process may trust an existing data directory, and denies other users access to
/// it. A root-owned volume keeps its permissions, because this process cannot change them.
pub fn verify_and_restrict(dir: &Path) -> Result<(), DataDirError> {
    refuse_root_in_foreign_dir(dir)?;
    let metadata = fs::metadata(dir).map_err(|source| DataDirError::Io {
        path: dir.to_owned(),
        source,
    })?;
    if is_root_owned_volume(dir, &metadata) {
        return Ok(());
    }
    restrict_to_owner(dir, rustix::process::geteuid().as_raw())?;
    if metadata.mode() & 0o077 != 0 {
        tracing::warn!(path = %dir.display(), "other users could enter this directory; it is closed to them now");
        // Check again: until the mode was restricted just now, other users could replace files.
        refuse_root_in_foreign_dir(dir)?;
    }
    Ok(())
}

/// When running as root, fails if another user owns the data directory, a standard subdirectory,
/// the lock file or an installed release. That user could control what root runs and where root
/// writes. This check changes nothing.
pub fn refuse_root_in_foreign_dir(dir: &Path) -> Result<(), DataDirError> {
    if !rustix::process::geteuid().is_root() {
        return Ok(());
    }

    let release_dirs = fs::read_dir(dir.join("slots"))
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path());
    let standard_entries = SUBDIRS.iter().chain(&["LOCK"]).map(|name| dir.join(name));
    let release_paths =
        release_dirs.flat_map(|release_dir| [release_dir.join("ringfort"), release_dir]);

    // `components` strips any trailing slash from `dir`. Given a path with a trailing slash,
    // `symlink_metadata` would follow a symbolic link.
    for path in [dir.components().collect::<PathBuf>()]
        .into_iter()
        .chain(standard_entries)
        .chain(release_paths)
    {
        let link_and_target = [fs::symlink_metadata(&path), fs::metadata(&path)];
        if let Some(foreign_metadata) = link_and_target
            .into_iter()
            .flatten()
            .find(|metadata| metadata.uid() != 0)
        {
            return Err(DataDirError::WrongOwner {
                path,
                owner: foreign_metadata.uid(),
                process_uid: 0,
            });
        }
    }
    Ok(())
}

/// Whether the directory is owned by root, writable by this non-root process, and not
/// world-writable.
fn is_root_owned_volume(dir: &Path, metadata: &fs::Metadata) -> bool {
    let required_access = Access::READ_OK | Access::WRITE_OK | Access::EXEC_OK;
    let has_access = rustix::fs::access(dir, required_access).is_ok();
    metadata.uid() == 0
        && !rustix::process::geteuid().is_root()
        && metadata.mode() & 0o002 == 0
        && has_access
}

fn restrict_to_owner(dir: &Path, process_uid: u32) -> Result<(), DataDirError> {
    let io_error = |source| DataDirError::Io {
        path: dir.to_owned(),
        source,
    };
    let metadata = fs::metadata(dir).map_err(io_error)?;
    if metadata.uid() != process_uid {
        return Err(DataDirError::WrongOwner {
            path: dir.to_owned(),
            owner: metadata.uid(),
            process_uid,
        });
    }
    fs::set_permissions(dir, fs::Permissions::from_mode(0o700)).map_err(io_error)
}

/// Whether a write failed for lack of space or quota.
pub fn is_disk_full(kind: io::ErrorKind) -> bool {
    matches!(
        kind,
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded
    )
}

/// Treats a disk-full error as success. Use it for nonessential writes at startup, because a node
/// must start and serve reads even on a full disk.
pub fn ignore_disk_full(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(error) if is_disk_full(error.kind()) => Ok(()),
        result => result,
    }
}

/// Locks a directory against other processes for as long as the returned file is open.
pub fn lock(dir: &Path) -> Result<fs::File, DataDirError> {
    let path = dir.join("LOCK");
    let io_error = |source| DataDirError::Io {
        path: path.clone(),
        source,
    };
    // Root must not write in another user's directory. In such a directory, root opens the lock
    // file read-only, which is enough to detect a running node.
    let may_write = refuse_root_in_foreign_dir(dir).is_ok();
    let lock = no_follow_options()
        .read(true)
        .write(may_write)
        .create(may_write)
        .truncate(false)
        .open(&path)
        .map_err(io_error)?;

    match rustix::fs::flock(&lock, FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => Ok(lock),
        Err(rustix::io::Errno::WOULDBLOCK) => Err(DataDirError::InUse {
            path: dir.to_owned(),
        }),
        Err(errno) => Err(io_error(errno.into())),
    }
}

/// Returns open options that neither follow a symbolic link nor block on a named pipe.
fn no_follow_options() -> fs::OpenOptions {
    let mut options = fs::OpenOptions::new();
    options.custom_flags((OFlags::NOFOLLOW | OFlags::NONBLOCK).bits().cast_signed());
    options
}

/// Describes the problems that prevent this process from using a data directory. Changes nothing.
pub fn access_problems(dir: &Path) -> Vec<String> {
    let process_uid = rustix::process::geteuid().as_raw();
    let mut problems = Vec::new();
    for path in [dir.to_owned()]
        .into_iter()
        .chain(SUBDIRS.iter().map(|name| dir.join(name)))
    {
        let shown_path = path.display();
        match fs::metadata(&path) {
            Err(error) => problems.push(format!("{shown_path}: {error}")),
            Ok(metadata) if !metadata.is_dir() => {
                problems.push(format!("{shown_path} is no directory"))
            }
            Ok(metadata)
                if metadata.uid() != process_uid
                    && !(path == dir && is_root_owned_volume(dir, &metadata)) =>
            {
                let owner = metadata.uid();
                problems.push(format!(
                    "{shown_path} belongs to user {owner}, not to user {process_uid}; run `chown {process_uid} {shown_path}`"
                ));
            }
            Ok(_) => {
                let required_access = Access::READ_OK | Access::WRITE_OK | Access::EXEC_OK;
                if let Err(error) = rustix::fs::access(&path, required_access) {
                    problems.push(format!(
                        "{shown_path} cannot be written to: {}",
                        io::Error::from(error)
                    ));
                }
            }
        }
    }
    problems
}

/// Creates an anonymous file in `dir`. Its space is freed when it is closed, even by a crash.
pub fn anonymous_file(dir: &Path) -> io::Result<fs::File> {
    let flags = OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC;
    let mode = Mode::RUSR | Mode::WUSR;
    if let Ok(file) = rustix::fs::open(dir, flags, mode) {
        return Ok(file.into());
    }

    // Some file systems lack `O_TMPFILE`.
    let path = dir.join(format!("upload-{:032x}", rng::u128()?));
    let file = fs::OpenOptions::new()
        .read(true)
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(&path)?;
    fs::remove_file(&path)?;
    Ok(file)
}

/// Creates a directory and its missing parents with mode 0700.
pub fn create_private_dir(path: &Path) -> io::Result<()> {
    fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(path)
}

/// Returns a path for quarantining a damaged file or directory: `path` with the extension
/// `.lost-N`, where N is the lowest unused number.
pub fn unused_lost_path(path: &Path) -> PathBuf {
    let numbered_path = |n: u32| path.with_extension(format!("lost-{n}"));
    (1..)
        .map(numbered_path)
        .find(|candidate| !candidate.exists())
        .unwrap_or_else(|| numbered_path(0))
}

/// Quarantines a file or directory by renaming it to an unused `.lost-N` path. Returns that path.
pub fn rename_as_lost(path: &Path) -> io::Result<PathBuf> {
    let dir = path.parent().ok_or(io::ErrorKind::InvalidInput)?;
    let new_path = unused_lost_path(path);
    fs::rename(path, &new_path)?;
    sync_dir(dir)?;
    Ok(new_path)
}

/// Replaces a file atomically and durably, with mode 0600.
pub fn write_atomically(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let dir = path.parent().ok_or(io::ErrorKind::InvalidInput)?;
    let mut temporary_path = path.as_os_str().to_owned();
    temporary_path.push(".new");
    let temporary_path = PathBuf::from(temporary_path);

    let mut options = fs::OpenOptions::new();
    options.custom_flags(OFlags::NOFOLLOW.bits().cast_signed());
    let mut file = options
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .open(&temporary_path)?;

    file.write_all(bytes)?;
    file.sync_all()?;
    fs::rename(&temporary_path, path)?;
    sync_dir(dir)
}

/// Makes the creations, renames and removals in a directory durable.
pub(crate) fn sync_dir(dir: &Path) -> io::Result<()> {
    fs::File::open(dir)?.sync_all()
}

/// Makes the creation, rename or removal of `path` durable.
pub(crate) fn sync_parent(path: &Path) -> io::Result<()> {
    path.parent().map_or(Ok(()), sync_dir)
}

/// Removes a directory with its contents, if it exists.
pub(crate) fn remove_dir(dir: &Path) -> io::Result<()> {
    fs::remove_dir_all(dir).or_else(ignore_not_found)
}

/// Treats `NotFound` as success, for removing or renaming a file that is already gone.
pub(crate) fn ignore_not_found(error: io::Error) -> io::Result<()> {
    if error.kind() == io::ErrorKind::NotFound {
        Ok(())
    } else {
        Err(error)
    }
}
