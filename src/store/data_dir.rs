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
        "{path} belongs to user {owner}, not to user {me} who runs this; nothing was changed; run as its owner, or \
         with a directory of your own in --data"
    )]
    NotOurs { path: PathBuf, owner: u32, me: u32 },
    #[error("{path}: {source}; nothing was changed")]
    Io { path: PathBuf, source: io::Error },
}

/// A data directory held by this process.
#[derive(Debug)]
pub struct DataDir {
    path: PathBuf,
    lock: fs::File,
}

impl Drop for DataDir {
    fn drop(&mut self) {
        // A failure only leaves a stale hint for `is_torn_copy`.
        let _kept = self.lock.set_len(0);
    }
}

/// Whether this directory was copied while a node ran in it, so that its files are from different
/// moments. The lock file of such a copy holds an inode number other than its own.
pub fn is_torn_copy(dir: &Path) -> bool {
    let path = dir.join("LOCK");
    let named = fs::read_to_string(&path)
        .ok()
        .and_then(|text| text.parse::<u64>().ok());
    named
        .zip(fs::metadata(&path).ok())
        .is_some_and(|(named, file)| named != file.ino())
}

const SUBDIRS: [&str; 8] = [
    "identity", "journal", "control", "index", "blackbox", "crashes", "bundles", "slots",
];

impl DataDir {
    /// Creates missing directories, restricts their permissions and takes the lock.
    ///
    /// The directory must belong to this user: another owner could not read what the node writes,
    /// and could replace its files. Root may own it too, because root can do that anyway and
    /// Kubernetes mounts volumes as root's with group write access. The node cannot change the mode
    /// of such a directory, so it restricts the subdirectories.
    pub fn open(path: &Path) -> Result<Self, DataDirError> {
        let io = |path: &Path| {
            let path = path.to_owned();
            move |source| DataDirError::Io { path, source }
        };
        make(path).map_err(io(path))?;
        claim(path)?;

        let me = rustix::process::geteuid().as_raw();
        let is_root_owned_volume =
            is_root_owned_volume(path, &fs::metadata(path).map_err(io(path))?);
        let lock = lock(path)?;

        for name in SUBDIRS {
            let sub = path.join(name);
            make(&sub).map_err(io(&sub))?;
            if is_root_owned_volume {
                close_to_others(&sub, me)?;
            }
        }

        // The lock file records its own inode number, for `is_torn_copy`.
        unless_disk_is_full(
            lock.metadata()
                .and_then(|file| write!(&lock, "{}", file.ino())),
        )
        .map_err(io(path))?;
        fs::File::open(path)
            .and_then(|dir| dir.sync_all())
            .map_err(io(path))?;
        Ok(Self {
            path: path.to_owned(),
            lock,
        })
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    pub fn sub(&self, name: &str) -> PathBuf {
        debug_assert!(SUBDIRS.contains(&name));
        self.path.join(name)
    }
}

/// Checks that this process may trust an existing data directory, and closes it to others.
pub fn claim(dir: &Path) -> Result<(), DataDirError> {
    refuse_root(dir)?;
    let metadata = fs::metadata(dir).map_err(|source| DataDirError::Io {
        path: dir.to_owned(),
        source,
    })?;
    if is_root_owned_volume(dir, &metadata) {
        return Ok(());
    }
    close_to_others(dir, rustix::process::geteuid().as_raw())?;
    if metadata.mode() & 0o077 != 0 {
        tracing::warn!(path = %dir.display(), "other users could enter this directory; it is closed to them now");
        // They may have replaced something since the first check.
        refuse_root(dir)?;
    }
    Ok(())
}

/// Fails with `NotOurs` if this process is root and another user owns the data directory, a part of
/// its layout or a release in it. That user could choose what root runs and where root writes.
/// Changes nothing.
pub fn refuse_root(dir: &Path) -> Result<(), DataDirError> {
    if !rustix::process::geteuid().is_root() {
        return Ok(());
    }

    let slots = fs::read_dir(dir.join("slots"))
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path());
    let layout = SUBDIRS.iter().chain(&["LOCK"]).map(|name| dir.join(name));
    let releases = slots.flat_map(|slot| [slot.join("ringfort"), slot]);

    // Strip a trailing slash, which would hide a symbolic link.
    for path in [dir.components().collect::<PathBuf>()]
        .into_iter()
        .chain(layout)
        .chain(releases)
    {
        let link_and_target = [fs::symlink_metadata(&path), fs::metadata(&path)];
        if let Some(foreign) = link_and_target
            .into_iter()
            .flatten()
            .find(|metadata| metadata.uid() != 0)
        {
            return Err(DataDirError::NotOurs {
                path,
                owner: foreign.uid(),
                me: 0,
            });
        }
    }
    Ok(())
}

/// Whether root owns the directory and this process may write to it, but not every user may.
fn is_root_owned_volume(dir: &Path, metadata: &fs::Metadata) -> bool {
    let required = Access::READ_OK | Access::WRITE_OK | Access::EXEC_OK;
    let is_open = rustix::fs::access(dir, required).is_ok();
    metadata.uid() == 0
        && !rustix::process::geteuid().is_root()
        && metadata.mode() & 0o002 == 0
        && is_open
}

fn close_to_others(dir: &Path, me: u32) -> Result<(), DataDirError> {
    let io = |source| DataDirError::Io {
        path: dir.to_owned(),
        source,
    };
    let metadata = fs::metadata(dir).map_err(io)?;
    if metadata.uid() != me {
        return Err(DataDirError::NotOurs {
            path: dir.to_owned(),
            owner: metadata.uid(),
            me,
        });
    }
    fs::set_permissions(dir, fs::Permissions::from_mode(0o700)).map_err(io)
}

/// Whether a write failed for lack of space or quota.
pub fn is_disk_full(kind: io::ErrorKind) -> bool {
    matches!(
        kind,
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded
    )
}

/// Ignores a full disk, for a write that a start can do without. A node must start and serve reads
/// on a full disk.
pub fn unless_disk_is_full(written: io::Result<()>) -> io::Result<()> {
    match written {
        Err(error) if is_disk_full(error.kind()) => Ok(()),
        written => written,
    }
}

/// Keeps other processes out of a directory for as long as the file is open.
pub fn lock(dir: &Path) -> Result<fs::File, DataDirError> {
    let path = dir.join("LOCK");
    let failed = |source| DataDirError::Io {
        path: path.clone(),
        source,
    };
    // In another user's directory, root must not write. It only checks whether a node runs.
    let writes = refuse_root(dir).is_ok();
    let lock = no_follow_options()
        .read(true)
        .write(writes)
        .create(writes)
        .truncate(false)
        .open(&path)
        .map_err(failed)?;

    match rustix::fs::flock(&lock, FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => Ok(lock),
        Err(rustix::io::Errno::WOULDBLOCK) => Err(DataDirError::InUse {
            path: dir.to_owned(),
        }),
        Err(errno) => Err(failed(errno.into())),
    }
}

/// Options that do not follow a symbolic link or block on a pipe.
fn no_follow_options() -> fs::OpenOptions {
    let mut options = fs::OpenOptions::new();
    options.custom_flags((OFlags::NOFOLLOW | OFlags::NONBLOCK).bits().cast_signed());
    options
}

/// Describes what keeps this process from using a data directory. Changes nothing.
pub fn troubles(dir: &Path) -> Vec<String> {
    let me = rustix::process::geteuid().as_raw();
    let mut troubles = Vec::new();
    for path in [dir.to_owned()]
        .into_iter()
        .chain(SUBDIRS.iter().map(|name| dir.join(name)))
    {
        let shown = path.display();
        match fs::metadata(&path) {
            Err(error) => troubles.push(format!("{shown}: {error}")),
            Ok(metadata) if !metadata.is_dir() => troubles.push(format!("{shown} is no directory")),
            Ok(metadata)
                if metadata.uid() != me
                    && !(path == dir && is_root_owned_volume(dir, &metadata)) =>
            {
                let owner = metadata.uid();
                troubles.push(format!(
                    "{shown} belongs to user {owner}, not to user {me}; run `chown {me} {shown}`"
                ));
            }
            Ok(_) => {
                let required = Access::READ_OK | Access::WRITE_OK | Access::EXEC_OK;
                if let Err(error) = rustix::fs::access(&path, required) {
                    troubles.push(format!(
                        "{shown} cannot be written to: {}",
                        io::Error::from(error)
                    ));
                }
            }
        }
    }
    troubles
}

/// Creates an anonymous file in `dir`. Its space is freed when it is closed, even by a crash.
pub fn unnamed(dir: &Path) -> io::Result<fs::File> {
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
pub fn make(path: &Path) -> io::Result<()> {
    fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(path)
}

/// An unused `.lost-N` name beside a file or directory.
pub fn aside_name(path: &Path) -> PathBuf {
    let name = |n: u32| path.with_extension(format!("lost-{n}"));
    (1..)
        .map(name)
        .find(|name| !name.exists())
        .unwrap_or_else(|| name(0))
}

/// Renames a file or directory to an unused `.lost-N` name, and returns that name.
pub fn set_aside(path: &Path) -> io::Result<PathBuf> {
    let dir = path.parent().ok_or(io::ErrorKind::InvalidInput)?;
    let aside = aside_name(path);
    fs::rename(path, &aside)?;
    sync_dir(dir)?;
    Ok(aside)
}

/// Replaces a file atomically and durably, with mode 0600.
pub fn write_whole(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let dir = path.parent().ok_or(io::ErrorKind::InvalidInput)?;
    let mut temporary = path.as_os_str().to_owned();
    temporary.push(".new");
    let temporary = PathBuf::from(temporary);

    let mut options = fs::OpenOptions::new();
    options.custom_flags(OFlags::NOFOLLOW.bits().cast_signed());
    let mut file = options
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .open(&temporary)?;

    file.write_all(bytes)?;
    file.sync_all()?;
    fs::rename(&temporary, path)?;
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

/// Counts a removal or a rename as done if its file is already gone.
pub(crate) fn ignore_not_found(error: io::Error) -> io::Result<()> {
    if error.kind() == io::ErrorKind::NotFound {
        Ok(())
    } else {
        Err(error)
    }
}
