//! Reads files whose paths an operator supplies: certificates, keys, tokens and the configuration.
//! Only regular files of bounded size are accepted. Symbolic links and files in `/proc` or `/sys`
//! are refused. So is a file whose permissions are too open: see `Privacy`.

use std::fs::File;
use std::io;
use std::io::Read;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use rustix::fs::OFlags;

/// Who may read and write a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Privacy {
    /// Everyone may read the file, but it must not be world-writable. It may be group-writable only
    /// if its group is the owner's private group or root's group.
    Public,
    /// The file must not be world-readable, and only its owner may have write access. The owner
    /// must be root or the current user.
    Secret,
}

/// Why a file is refused.
#[derive(Debug, thiserror::Error)]
pub enum FileError {
    #[error("{path}: {source}")]
    Io { path: PathBuf, source: io::Error },
    #[error("{path} is {what}; name a regular file")]
    NotRegular { path: PathBuf, what: &'static str },
    #[error("{path} has more than {max} bytes; such a file is not what is meant here")]
    TooLarge { path: PathBuf, max: usize },
    /// The file's mode gives other users too much access.
    #[error(
        "{path} can be {exposure} by other users of this machine (mode {mode:04o}); run `chmod {safe_mode} {path}`"
    )]
    TooPermissive {
        path: PathBuf,
        /// What other users can do to the file: `read` or `changed`.
        exposure: &'static str,
        mode: u32,
        /// A mode that would be accepted, in octal.
        safe_mode: &'static str,
    },
    /// The file is a secret and belongs to another user.
    #[error(
        "{path} belongs to user {owner}, not to root or user {current_user} who runs this; run `chown {current_user} {path}`"
    )]
    WrongOwner {
        path: PathBuf,
        owner: u32,
        current_user: u32,
    },
    /// The service manager did not provide the credential.
    #[error(
        "`credential:{name}` needs systemd's LoadCredential={name}:… in the unit of this service"
    )]
    NoCredential { name: String },
}

/// The prefix that names a credential from the service manager (systemd's `LoadCredential`) instead
/// of a path.
const CREDENTIAL_PREFIX: &str = "credential:";

/// The file system types of `/proc` and `/sys` (`linux/magic.h`). Their files appear to be regular
/// files, but the kernel generates their content on each read.
const KERNEL_FILE_SYSTEMS: [i64; 2] = [0x9fa0, 0x6265_6572];

/// Resolves a path, or `credential:NAME` for a file in `$CREDENTIALS_DIRECTORY`.
pub fn resolve_path(text: &str) -> Result<PathBuf, FileError> {
    let Some(name) = text.strip_prefix(CREDENTIAL_PREFIX) else {
        return Ok(text.into());
    };

    let is_plain_name = !name.is_empty() && !name.contains('/') && name != "." && name != "..";
    match std::env::var_os("CREDENTIALS_DIRECTORY") {
        Some(dir) if is_plain_name => Ok(Path::new(&dir).join(name)),
        _ => Err(FileError::NoCredential {
            name: name.to_owned(),
        }),
    }
}

/// Reads a whole file of at most `bytes_max` bytes.
pub fn read(path: &Path, bytes_max: usize, privacy: Privacy) -> Result<Vec<u8>, FileError> {
    let io_error = |source| FileError::Io {
        path: path.to_owned(),
        source,
    };

    // Check before opening, because opening a device may have side effects.
    check_regular(path, &std::fs::symlink_metadata(path).map_err(io_error)?)?;
    let flags = OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::NOCTTY;
    let flags = i32::try_from(flags.bits()).unwrap_or_default();
    let file = File::options()
        .read(true)
        .custom_flags(flags)
        .open(path)
        .map_err(io_error)?;

    // Check again, because the file may have been replaced in between.
    let metadata = file.metadata().map_err(io_error)?;
    check_regular(path, &metadata)?;
    let file_system_type = rustix::fs::fstatfs(&file)
        .map_err(|errno| io_error(errno.into()))?
        .f_type;
    if KERNEL_FILE_SYSTEMS.contains(&file_system_type) {
        return Err(FileError::NotRegular {
            path: path.to_owned(),
            what: "a file of the kernel's",
        });
    }
    check_mode_and_owner(path, &metadata, privacy)?;

    let mut bytes = Vec::new();
    file.take(bytes_max as u64 + 1)
        .read_to_end(&mut bytes)
        .map_err(io_error)?;
    if bytes.len() > bytes_max {
        return Err(FileError::TooLarge {
            path: path.to_owned(),
            max: bytes_max,
        });
    }
    Ok(bytes)
}

fn check_regular(path: &Path, metadata: &std::fs::Metadata) -> Result<(), FileError> {
    let file_type = metadata.file_type();
    if file_type.is_file() {
        return Ok(());
    }

    let file_kind = if file_type.is_symlink() {
        "a symbolic link"
    } else if file_type.is_dir() {
        "a directory"
    } else {
        "a pipe, socket or device"
    };
    Err(FileError::NotRegular {
        path: path.to_owned(),
        what: file_kind,
    })
}

struct FileAccess {
    mode: u32,
    owner: u32,
    group: u32,
}

impl FileAccess {
    /// Whether the file's group is root's group or the owner's private group. `useradd` creates a
    /// private group for each user, with the user's ID and no other member. Write access for such a
    /// group is harmless, and common because of umask 002.
    fn group_is_private(&self) -> bool {
        self.group == 0 || self.group == self.owner
    }

    /// If other users have too much access, returns what they can do (`read` or `changed`) and a
    /// mode that would be accepted. Write access matters even for a public file, because a
    /// configuration or a certificate decides whom the node trusts.
    fn excess_access(&self, privacy: Privacy) -> Option<(&'static str, &'static str)> {
        let is_world_writable = self.mode & 0o002 != 0;
        let is_group_writable = self.mode & 0o020 != 0;
        match privacy {
            Privacy::Public
                if is_world_writable || (is_group_writable && !self.group_is_private()) =>
            {
                Some(("changed", "644"))
            }
            Privacy::Secret if self.mode & 0o004 != 0 => Some(("read", "600")),
            Privacy::Secret if is_world_writable || is_group_writable => Some(("changed", "600")),
            Privacy::Public | Privacy::Secret => None,
        }
    }
}

fn check_mode_and_owner(
    path: &Path,
    metadata: &std::fs::Metadata,
    privacy: Privacy,
) -> Result<(), FileError> {
    let access = FileAccess {
        mode: metadata.mode() & 0o7777,
        owner: metadata.uid(),
        group: metadata.gid(),
    };
    if let Some((exposure, safe_mode)) = access.excess_access(privacy) {
        return Err(FileError::TooPermissive {
            path: path.to_owned(),
            exposure,
            mode: access.mode,
            safe_mode,
        });
    }

    let owner = access.owner;
    let current_user = rustix::process::geteuid().as_raw();
    if privacy == Privacy::Secret && owner != 0 && owner != current_user {
        return Err(FileError::WrongOwner {
            path: path.to_owned(),
            owner,
            current_user,
        });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt;
    use std::path::Path;

    use super::{FileAccess, Privacy, read, resolve_path};

    #[test]
    fn only_a_regular_file_within_the_size_limit_is_read() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("file");
        fs::write(&file, "12345").unwrap();
        assert_eq!(read(&file, 5, Privacy::Public).unwrap(), b"12345");
        let error_of = |path: &Path, max| read(path, max, Privacy::Public).unwrap_err().to_string();
        assert!(error_of(&file, 4).contains("more than 4 bytes"));
        let link = dir.path().join("link");
        std::os::unix::fs::symlink(&file, &link).unwrap();
        assert!(error_of(&link, 5).contains("a symbolic link"));
        let pipe = dir.path().join("pipe");
        rustix::fs::mknodat(
            rustix::fs::CWD,
            &pipe,
            rustix::fs::FileType::Fifo,
            0o600.into(),
            0,
        )
        .unwrap();
        assert!(error_of(&pipe, 5).contains("a pipe, socket or device"));
        assert!(error_of(Path::new("/dev/zero"), 5).contains("a pipe, socket or device"));
        assert!(error_of(dir.path(), 5).contains("a directory"));
        assert!(error_of(Path::new("/proc/self/environ"), 100_000).contains("the kernel's"));
        assert!(error_of(&dir.path().join("none"), 5).contains("No such file"));
    }

    #[test]
    fn world_readable_secrets_and_world_writable_files_are_refused() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("file");
        fs::write(&file, "1").unwrap();
        let read_with_mode = |mode, privacy| {
            fs::set_permissions(&file, fs::Permissions::from_mode(mode)).unwrap();
            read(&file, 5, privacy).map_err(|error| error.to_string())
        };
        assert!(read_with_mode(0o644, Privacy::Public).is_ok());
        assert!(read_with_mode(0o646, Privacy::Public).is_err());
        assert!(read_with_mode(0o600, Privacy::Secret).is_ok());
        assert!(read_with_mode(0o640, Privacy::Secret).is_ok());
        let readable_error = read_with_mode(0o644, Privacy::Secret).unwrap_err();
        assert!(readable_error.contains("can be read"));
        assert!(readable_error.contains("0644"));
        assert!(readable_error.contains("chmod 600"));
        assert!(
            read_with_mode(0o620, Privacy::Secret)
                .unwrap_err()
                .contains("can be changed")
        );
    }

    #[test]
    fn a_public_file_may_be_group_writable_only_if_the_group_is_private() {
        let is_refused = |mode, owner, group, privacy| {
            FileAccess { mode, owner, group }
                .excess_access(privacy)
                .is_some()
        };
        for (owner, group) in [(0, 0), (1000, 1000), (1000, 0)] {
            assert!(
                !is_refused(0o664, owner, group, Privacy::Public),
                "{owner}:{group}"
            );
            assert!(
                is_refused(0o666, owner, group, Privacy::Public),
                "{owner}:{group}"
            );
            assert!(
                is_refused(0o660, owner, group, Privacy::Secret),
                "{owner}:{group}"
            );
            assert!(
                !is_refused(0o640, owner, group, Privacy::Secret),
                "{owner}:{group}"
            );
        }
        for (owner, group) in [(0, 4), (0, 1000), (1000, 100), (998, 1000)] {
            assert!(
                is_refused(0o664, owner, group, Privacy::Public),
                "{owner}:{group}"
            );
            assert!(
                is_refused(0o660, owner, group, Privacy::Secret),
                "{owner}:{group}"
            );
            assert!(
                !is_refused(0o644, owner, group, Privacy::Public),
                "{owner}:{group}"
            );
            assert!(
                !is_refused(0o640, owner, group, Privacy::Secret),
                "{owner}:{group}"
            );
        }
    }

    #[test]
    fn a_credential_needs_the_service_manager() {
        assert_eq!(resolve_path("/a/b").unwrap(), Path::new("/a/b"));
        // No unit test sets CREDENTIALS_DIRECTORY. The integration tests set it in a separate
        // process.
        assert!(
            resolve_path("credential:tls.key")
                .unwrap_err()
                .to_string()
                .contains("LoadCredential=tls.key")
        );
        assert!(resolve_path("credential:../x").is_err());
    }
}
