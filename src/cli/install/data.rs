//! Changes the data directory for `ringfort install` and `ringfort uninstall`. Both commands run as
//! root. The service's user can replace any entry in that directory with a symbolic link at any
//! moment, which could redirect root to other files. So this module never follows a link below the
//! data directory.

use std::ffi::CStr;
use std::io::Write;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt, chown};
use std::path::Path;
use std::time::SystemTime;
use std::{fs, io};

use rustix::fs::{AtFlags, Dir, FileType, Gid, Mode, OFlags, Uid, chownat, fstat, openat};
use rustix::io::Errno;

use crate::output;
use ringfort_config as config;

/// Creates the data directory if it is missing, and stores `join_token` in it. Then gives the
/// directory and its contents to `owner`, the service's user id and group id. A file with several
/// hard links keeps its owner.
pub(super) fn prepare_data_dir(
    data_dir: &Path,
    join_token: Option<&str>,
    owner: Option<(u32, u32)>,
) -> io::Result<()> {
    if !data_dir.exists() {
        fs::create_dir_all(data_dir)?;
        fs::set_permissions(data_dir, fs::Permissions::from_mode(0o700))?;
    }

    if let Some(token) = join_token {
        replace_atomically(&data_dir.join(config::JOIN_TOKEN_FILE), token.as_bytes())?;
    }

    let Some((user, group)) = owner else {
        return Ok(());
    };
    chown_recursively(
        fs::File::open(data_dir)?.as_fd(),
        c".",
        Uid::from_raw(user),
        Gid::from_raw(group),
    )
}

/// Preserves the data after an uninstallation, and moves the configuration into the data directory.
///
/// Makes the directory accessible only to root, because the service's account is deleted and a new
/// account may reuse its user id. The files inside keep their owner. Ringfort trusts root-owned
/// files, so giving them to root would make it trust whatever a compromised service left there.
pub(super) fn preserve_after_uninstall(data_dir: &Path, config_file: &Path) -> io::Result<()> {
    chown(data_dir, Some(0), Some(0))?;
    fs::set_permissions(data_dir, fs::Permissions::from_mode(0o700))?;

    if config_file.exists() {
        replace_atomically(
            &data_dir.join(config::CONFIG_FILE_NAME),
            &fs::read(config_file)?,
        )?;
        fs::remove_file(config_file)?;
    }
    Ok(())
}

/// Returns the time at which the node joined its current cluster, taken from the modification time
/// of the cluster's CA certificate. Reads only the metadata, because root must not open a file that
/// the service controls.
pub(super) fn cluster_join_time(data_dir: &Path) -> Option<SystemTime> {
    data_dir
        .join("identity/ca.pem")
        .symlink_metadata()
        .and_then(|metadata| metadata.modified())
        .ok()
}

fn replace_atomically(file: &Path, bytes: &[u8]) -> io::Result<()> {
    // Write a temporary file and rename it, because a partly written join token would prevent the
    // service from starting.
    let temporary_path = file.with_extension("new");
    let _remove_result = fs::remove_file(&temporary_path);

    let mut writer = fs::OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(&temporary_path)?;

    writer.write_all(bytes)?;
    writer.sync_all()?;
    fs::rename(temporary_path, file)
}

/// Changes the owner of the entry `name` in `parent`, and of everything below it. Uses file
/// descriptors instead of paths, because the service could replace a path component with a link
/// during the traversal.
fn chown_recursively(parent: BorrowedFd<'_>, name: &CStr, user: Uid, group: Gid) -> io::Result<()> {
    let entry = match openat(
        parent,
        name,
        OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC,
        Mode::empty(),
    ) {
        // A running service may have removed the entry since it was listed.
        Err(Errno::NOENT) => return Ok(()),
        open_result => open_result?,
    };

    let metadata = fstat(&entry)?;
    if FileType::from_raw_mode(metadata.st_mode) == FileType::Directory {
        for child in Dir::new(openat(
            &entry,
            c".",
            OFlags::DIRECTORY | OFlags::CLOEXEC,
            Mode::empty(),
        )?)? {
            let child = child?;
            if ![c".", c".."].contains(&child.file_name()) {
                chown_recursively(entry.as_fd(), child.file_name(), user, group)?;
            }
        }
    } else if metadata.st_nlink > 1 {
        // Do not change the owner, because another hard link to this file may be outside the data
        // directory.
        if metadata.st_uid != user.as_raw() {
            output::note(format_args!(
                "{name:?} in the data directory has several hard links and keeps its owner; if the service needs it, \
                 remove the other links and install again"
            ));
        }
        return Ok(());
    }

    if (metadata.st_uid, metadata.st_gid) != (user.as_raw(), group.as_raw()) {
        chownat(&entry, c"", Some(user), Some(group), AtFlags::EMPTY_PATH)?;
    }
    Ok(())
}

/// Tests that must run as root. `tests/run` selects them by the name of this module.
#[cfg(test)]
mod root {
    use std::fs;
    use std::os::unix::fs::{MetadataExt, symlink};

    #[test]
    #[ignore = "needs root, to give files to another user; `tests/run` runs it"]
    fn install_and_uninstall_follow_no_links_and_never_chown_service_files_to_root() {
        let dir = tempfile::tempdir().unwrap();
        let path_of = |name: &str| dir.path().join(name);
        let owner_of = |name: &str| path_of(name).metadata().unwrap().uid();
        fs::create_dir_all(path_of("data/slots")).unwrap();
        fs::create_dir(path_of("other")).unwrap();
        for file in [
            "other/soft",
            "other/hard",
            "data/slots/program",
            "configuration",
        ] {
            fs::write(path_of(file), file).unwrap();
        }
        symlink(path_of("other"), path_of("data/link")).unwrap();
        symlink(path_of("other/soft"), path_of("data/join")).unwrap();
        symlink(path_of("other/soft"), path_of("data/ringfort.toml")).unwrap();
        fs::hard_link(path_of("other/hard"), path_of("data/hard")).unwrap();

        super::prepare_data_dir(&path_of("data"), Some("token"), Some((12_345, 12_345))).unwrap();
        assert_eq!(
            ["data", "data/join", "data/slots/program"].map(owner_of),
            [12_345; 3]
        );
        assert_eq!(["other", "other/soft", "other/hard"].map(owner_of), [0; 3]);

        super::preserve_after_uninstall(&path_of("data"), &path_of("configuration")).unwrap();
        assert_eq!(
            ["data", "data/slots", "data/slots/program"].map(owner_of),
            [0, 12_345, 12_345]
        );
        assert_eq!(path_of("data").metadata().unwrap().mode() & 0o777, 0o700);
        assert_eq!(
            fs::read_to_string(path_of("data/ringfort.toml")).unwrap(),
            "configuration"
        );
        assert_eq!(
            fs::read_to_string(path_of("other/soft")).unwrap(),
            "other/soft"
        );
    }
}
