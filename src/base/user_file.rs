//! Opens the files that a user names on the command line, the way Unix tools do: `-`,
//! `/dev/stdout`, pipes, devices and symbolic links all work. The files that a node reads have
//! stricter rules, in [`super::file`].

use std::fs::{File, Metadata, Permissions, TryLockError};
use std::io::{Read, Seek, Write};
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};
use std::{fs, io};

use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;
use xxhash_rust::xxh3::xxh3_64;

use crate::file::Privacy;

/// Linux's limit on the length of a file name.
const NAME_BYTES_MAX: usize = 255;
/// Linux's limit on the length of a chain of symbolic links.
const LINKS_MAX: usize = 40;

/// The number of the inherited file descriptor that a path names, such as 1 for `/dev/stdout`.
fn descriptor_number(path: &Path) -> Option<usize> {
    let standard_stream = ["/dev/stdin", "/dev/stdout", "/dev/stderr"]
        .iter()
        .position(|name| path == Path::new(name));
    standard_stream.or_else(|| {
        let number = ["/dev/fd", "/proc/self/fd"]
            .iter()
            .find_map(|dir| path.strip_prefix(dir).ok())?;
        number.to_str()?.parse().ok()
    })
}

/// Duplicates the descriptor of a standard stream. Opening the stream by its name would lose its
/// position, and fails for a socket or another user's pipe.
fn duplicate_stream(stream: impl AsFd) -> io::Result<File> {
    stream.as_fd().try_clone_to_owned().map(File::from)
}

fn directory_error() -> io::Error {
    io::Error::new(
        io::ErrorKind::IsADirectory,
        "it is a directory; name a file",
    )
}

/// Whether an output path refers to standard output. If so, the command must print nothing else to
/// standard output.
pub fn is_stdout(path: &Path) -> bool {
    path == Path::new("-") || descriptor_number(path) == Some(1)
}

/// Whether a path names a descriptor, a pipe or a device. A command should not create a temporary
/// or companion file next to such a path.
pub fn is_stream(path: &Path) -> bool {
    let is_special =
        fs::metadata(path).is_ok_and(|metadata| !metadata.is_file() && !metadata.is_dir());
    path == Path::new("-") || descriptor_number(path).is_some() || is_special
}

/// Appends a suffix to a file's name. If the result would be too long, the name is first truncated,
/// and a hash is added to keep it unique.
pub fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.file_name().unwrap_or_default().to_owned();
    if name.len() + suffix.len() > NAME_BYTES_MAX {
        let text = name.to_string_lossy();
        let (prefix, _rest) = text.split_at(text.floor_char_boundary(NAME_BYTES_MAX / 2));
        name = format!("{prefix}-{:016x}", xxh3_64(name.as_bytes())).into();
    }
    name.push(suffix);
    path.with_file_name(name)
}

/// Opens a file for reading. `-` is standard input, and a directory is an error.
pub fn open(path: &Path) -> io::Result<File> {
    let is_stdin = path == Path::new("-") || descriptor_number(path) == Some(0);
    let file = if is_stdin {
        duplicate_stream(io::stdin())
    } else {
        File::open(path)
    }?;
    if file.metadata()?.is_dir() {
        Err(directory_error())
    } else {
        Ok(file)
    }
}

pub fn read(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    open(path)?.read_to_end(&mut bytes)?;
    Ok(bytes)
}

pub fn write(path: &Path, bytes: &[u8], privacy: Privacy) -> io::Result<()> {
    let mut output = Output::create(path, privacy)?;
    output.write_all(bytes)?;
    output.finish()
}

/// Writes a secret to a new file. Fails if the file exists, unless it is empty, as after `mktemp`.
pub fn write_new_secret(path: &Path, bytes: &[u8]) -> io::Result<()> {
    if !is_stream(path)
        && fs::metadata(path).is_ok_and(|metadata| metadata.is_file() && metadata.len() > 0)
    {
        return Err(io::Error::new(
            io::ErrorKind::AlreadyExists,
            "the file exists; remove it or name another",
        ));
    }
    write(path, bytes, Privacy::Secret)
}

/// An output file of a command. For a regular file, the data goes to a temporary `.part` file, and
/// [`Output::finish`] renames that over the old file. If the `.part` file cannot be created because
/// of permissions or a read-only file system, the old file is overwritten in place.
pub struct Output {
    file: File,
    kind: OutputKind,
}

enum OutputKind {
    Stream,
    /// A regular file that cannot be replaced. It keeps its old content until the first write.
    InPlace {
        is_truncated: bool,
    },
    /// A regular file that is written as `part`, and renamed to `target` at the end.
    Staged {
        part: PathBuf,
        target: PathBuf,
        /// Whether the `.part` file remains after a failure, so that a later command can resume
        /// writing it.
        is_resumable: bool,
    },
}

impl Output {
    /// Opens a file for writing. `-` is standard output, and a directory is an error.
    pub fn create(path: &Path, privacy: Privacy) -> io::Result<Self> {
        Self::open(path, privacy, false)
    }

    /// Like [`Self::create`], but resumes an interrupted command's `.part` file, and leaves the
    /// `.part` file in place after a failure. The caller must call [`Self::read_existing_part`]
    /// before it writes, and must verify the existing content.
    pub fn resume(path: &Path) -> io::Result<Self> {
        Self::open(path, Privacy::Public, true)
    }

    /// Passes the content that an interrupted command has left in the `.part` file to `on_chunk`.
    pub fn read_existing_part(&mut self, mut on_chunk: impl FnMut(&[u8])) -> io::Result<()> {
        let mut chunk = vec![0; 64 * 1024];
        while matches!(self.kind, OutputKind::Staged { .. }) {
            match self.file.read(&mut chunk)? {
                0 => break,
                len => on_chunk(chunk.split_at(len).0),
            }
        }
        Ok(())
    }

    /// Discards all that was written. Returns false for a stream, where that is impossible.
    pub fn clear(&mut self) -> io::Result<bool> {
        if matches!(self.kind, OutputKind::Stream) {
            return Ok(false);
        }
        self.file.set_len(0)?;
        self.file.rewind().map(|()| true)
    }

    fn open(path: &Path, privacy: Privacy, is_resumable: bool) -> io::Result<Self> {
        let target = follow_links(path)?;
        let to_stream_output = |file| Self {
            file,
            kind: OutputKind::Stream,
        };

        match descriptor_number(&target) {
            _ if is_stdout(&target) => return duplicate_stream(io::stdout()).map(to_stream_output),
            Some(2) => return duplicate_stream(io::stderr()).map(to_stream_output),
            _ if is_magic_fd_link(&target) => {
                return File::options()
                    .append(true)
                    .open(&target)
                    .map(to_stream_output);
            }
            _ if target.is_dir() || target.as_os_str().as_bytes().ends_with(b"/") => {
                return Err(directory_error());
            }
            _ => {}
        }

        let file = match open_no_follow(&target, OFlags::WRONLY, 0) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Self::open_staged(target, privacy, None, is_resumable);
            }
            open_result => open_result?,
        };
        let old_metadata = file.metadata()?;
        if !old_metadata.is_file() {
            return Ok(to_stream_output(file));
        }

        match Self::open_staged(target, privacy, Some(&old_metadata), is_resumable) {
            Err(error)
                if [
                    io::ErrorKind::PermissionDenied,
                    io::ErrorKind::ReadOnlyFilesystem,
                ]
                .contains(&error.kind()) =>
            {
                restrict_mode(&file, privacy)?;
                Ok(Self {
                    file,
                    kind: OutputKind::InPlace {
                        is_truncated: false,
                    },
                })
            }
            stage_result => stage_result,
        }
    }

    /// Creates `TARGET.part`. With `is_resumable`, opens the `.part` file that an interrupted
    /// command left, if there is one.
    fn open_staged(
        target: PathBuf,
        privacy: Privacy,
        old_metadata: Option<&Metadata>,
        is_resumable: bool,
    ) -> io::Result<Self> {
        let part_path = with_suffix(&target, ".part");
        let existing_part = open_no_follow(&part_path, OFlags::RDONLY | OFlags::NONBLOCK, 0);
        if existing_part.is_ok_and(|existing_part| {
            matches!(existing_part.try_lock(), Err(TryLockError::WouldBlock))
        }) {
            return Err(io::Error::new(
                io::ErrorKind::ResourceBusy,
                "another command is writing this file",
            ));
        }

        let mode = if privacy == Privacy::Secret || old_metadata.is_some() {
            0o600
        } else {
            0o666
        };
        let resumed_file = if is_resumable {
            open_if_own_file(&part_path)
        } else {
            None
        };
        let file = match resumed_file {
            Some(existing_part) => existing_part,
            None => {
                // Remove any stale `.part` file. Ignore the error, because there usually is none.
                let _remove_result = fs::remove_file(&part_path);
                open_no_follow(
                    &part_path,
                    OFlags::RDWR | OFlags::CREATE | OFlags::EXCL,
                    mode,
                )?
            }
        };
        // Ignore the error, because some file systems do not support locks.
        let _lock_result = file.try_lock();

        let output = Self {
            file,
            kind: OutputKind::Staged {
                part: part_path,
                target,
                is_resumable,
            },
        };

        if let Some(old_metadata) = old_metadata
            && privacy == Privacy::Public
        {
            fchown(
                &output.file,
                Some(old_metadata.uid()),
                Some(old_metadata.gid()),
            )?;
            output
                .file
                .set_permissions(Permissions::from_mode(old_metadata.mode() & 0o777))?;
        }
        Ok(output)
    }

    fn truncate_once(&mut self) -> io::Result<()> {
        if let OutputKind::InPlace {
            is_truncated: is_truncated @ false,
        } = &mut self.kind
        {
            self.file.set_len(0)?;
            *is_truncated = true;
        }
        Ok(())
    }

    /// Completes the output. A regular file is synced to disk and moved to its final name.
    pub fn finish(mut self) -> io::Result<()> {
        self.truncate_once()?;
        if !matches!(self.kind, OutputKind::Stream) {
            self.file.sync_all()?;
        }

        let OutputKind::Staged { part, target, .. } = &self.kind else {
            return Ok(());
        };
        match fs::rename(part, target) {
            // The target is a mount point, such as a single file mounted into a container. It
            // cannot be replaced, so copy the content into it.
            Err(error) if error.kind() == io::ErrorKind::ResourceBusy => {
                let mut mounted_file = open_no_follow(target, OFlags::WRONLY | OFlags::TRUNC, 0)?;
                // Ignore the error, which occurs if another user owns the file.
                let _chmod_result =
                    mounted_file.set_permissions(self.file.metadata()?.permissions());
                self.file.rewind()?;
                io::copy(&mut self.file, &mut mounted_file)?;
                return mounted_file.sync_all().and_then(|()| fs::remove_file(part));
            }
            rename_result => rename_result?,
        }

        // Ignore a failure to sync the directory: it may be writable but not readable, and some
        // network file systems cannot sync directories.
        let _sync_result =
            File::open(directory_of(target)).and_then(|directory| directory.sync_all());
        self.kind = OutputKind::Stream;
        Ok(())
    }
}

/// Opens `path` only if it is a regular file, is owned by this user, and has a single hard link. A
/// file that fails these checks may have been planted by another user, who could change it later.
fn open_if_own_file(path: &Path) -> Option<File> {
    let file = open_no_follow(path, OFlags::RDWR | OFlags::NONBLOCK, 0).ok()?;
    let metadata = file.metadata().ok()?;
    (metadata.is_file()
        && metadata.nlink() == 1
        && metadata.uid() == rustix::process::geteuid().as_raw())
    .then_some(file)
}

impl Write for Output {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.truncate_once()?;
        self.file.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

impl Drop for Output {
    fn drop(&mut self) {
        if let OutputKind::Staged {
            part, is_resumable, ..
        } = &self.kind
            && !(*is_resumable
                && self
                    .file
                    .metadata()
                    .is_ok_and(|metadata| metadata.len() > 0))
        {
            let _remove_result = fs::remove_file(part);
        }
    }
}

/// Writes a file, and creates the directories above it.
pub fn write_with_directories(path: &Path, bytes: &[u8]) -> io::Result<()> {
    check_ancestor_links(path)?;
    fs::create_dir_all(directory_of(path))?;
    write(path, bytes, Privacy::Public)
}

/// If `privacy` is `Secret` and the file is world-readable, changes its mode to 0600. Fails if that
/// is not permitted.
fn restrict_mode(file: &File, privacy: Privacy) -> io::Result<()> {
    let is_exposed = privacy == Privacy::Secret && file.metadata()?.mode() & 0o004 != 0;
    if is_exposed && file.set_permissions(Permissions::from_mode(0o600)).is_err() {
        let advice = "every user can read this file; its owner must run `chmod o-r` on it first";
        return Err(io::Error::new(io::ErrorKind::PermissionDenied, advice));
    }
    Ok(())
}

/// Opens a file without following a symbolic link. This catches a link that was swapped in after
/// [`follow_links`] resolved the path.
fn open_no_follow(path: &Path, flags: OFlags, mode: u32) -> io::Result<File> {
    let flags = flags | OFlags::NOFOLLOW | OFlags::NOCTTY | OFlags::CLOEXEC;
    Ok(rustix::fs::open(path, flags, Mode::from_raw_mode(mode))?.into())
}

fn directory_of(path: &Path) -> &Path {
    path.parent()
        .filter(|parent| !parent.as_os_str().is_empty())
        .unwrap_or(Path::new("."))
}

/// Whether a path is a magic link to a file descriptor, such as `/proc/1/fd/1`. Only the kernel can
/// follow it, because it may lead to a pipe.
fn is_magic_fd_link(path: &Path) -> bool {
    descriptor_number(path).is_some()
        || (path.starts_with("/proc") && directory_of(path).ends_with("fd"))
}

/// When running as root, fails if a parent directory of `path` is a symbolic link that
/// [`check_link_owners`] rejects.
fn check_ancestor_links(path: &Path) -> io::Result<()> {
    // This function and `follow_links` call each other. The recursion ends, because `is_dir` is
    // false for a link that loops.
    match path
        .ancestors()
        .skip(1)
        .find(|ancestor| ancestor.is_symlink() && ancestor.is_dir())
    {
        Some(link) if rustix::process::geteuid().is_root() => follow_links(link).map(drop),
        Some(_) | None => Ok(()),
    }
}

/// Returns the file at which a chain of symbolic links ends. The file need not exist. A link that
/// belongs to neither this user nor root is followed only if its owner also owns that file.
fn follow_links(path: &Path) -> io::Result<PathBuf> {
    let mut path = path.to_owned();
    let mut untrusted_link_owners = Vec::new();

    for _ in 0..LINKS_MAX {
        check_ancestor_links(&path)?;
        let link_metadata = match fs::symlink_metadata(&path) {
            Ok(link_metadata)
                if link_metadata.is_symlink() && !is_stdout(&path) && !is_magic_fd_link(&path) =>
            {
                link_metadata
            }
            Ok(_) | Err(_) => {
                check_link_owners(&path, &untrusted_link_owners)?;
                return Ok(path);
            }
        };

        if ![0, rustix::process::geteuid().as_raw()].contains(&link_metadata.uid()) {
            untrusted_link_owners.push(link_metadata.uid());
        }

        // Collecting the components removes a trailing slash. With the slash, `symlink_metadata`
        // would follow the next link instead of reporting it.
        path = directory_of(&path)
            .join(fs::read_link(&path)?)
            .components()
            .collect();
    }
    Err(Errno::LOOP.into())
}

/// Fails unless every user in `link_owners` also owns `target`. If `target` does not exist, its
/// directory's owner counts. Without this check, an unprivileged user such as Ringfort's service
/// account could plant a link and make root overwrite any file.
fn check_link_owners(target: &Path, link_owners: &[u32]) -> io::Result<()> {
    let target_owner = fs::metadata(target)
        .or_else(|_not_found| fs::metadata(directory_of(target)))
        .map(|metadata| metadata.uid())
        .ok();

    if link_owners.iter().any(|owner| Some(*owner) != target_owner) {
        let advice = format!(
            "it is another user's link to {}; name that file if you mean it",
            target.display()
        );
        return Err(io::Error::new(io::ErrorKind::PermissionDenied, advice));
    }
    Ok(())
}
