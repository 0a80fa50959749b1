//! The changes that `install` and `uninstall` make in the data directory. Both run as root, and the
//! service's user can replace any entry with a link at any moment. So this module never follows a
//! link below that directory.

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

/// Makes the data directory, stores the join token there, and gives everything to the service's
/// user and group.
pub(super) fn prepare(
    data: &Path,
    join: Option<&str>,
    owner: Option<(u32, u32)>,
) -> io::Result<()> {
    if !data.exists() {
        fs::create_dir_all(data)?;
        fs::set_permissions(data, fs::Permissions::from_mode(0o700))?;
    }

    if let Some(token) = join {
        replace(&data.join(config::JOIN_FILE), token.as_bytes())?;
    }

    let Some((user, group)) = owner else {
        return Ok(());
    };
    chown_recursively(
        fs::File::open(data)?.as_fd(),
        c".",
        Uid::from_raw(user),
        Gid::from_raw(group),
    )
}

/// Moves the configuration into the data directory, and closes the directory to any later user who
/// gets the service's user id. The contents keep their owner: if they became root's, root would
/// trust programs and links that the service left there.
pub(super) fn keep(data: &Path, configuration: &Path) -> io::Result<()> {
    chown(data, Some(0), Some(0))?;
    fs::set_permissions(data, fs::Permissions::from_mode(0o700))?;

    if configuration.exists() {
        replace(&data.join(config::FILE), &fs::read(configuration)?)?;
        fs::remove_file(configuration)?;
    }
    Ok(())
}

/// Returns when the node received its cluster's certificate. A join changes this time, and reading
/// it opens no file of the service.
pub(super) fn in_cluster_since(data: &Path) -> Option<SystemTime> {
    data.join("identity/ca.pem")
        .symlink_metadata()
        .and_then(|metadata| metadata.modified())
        .ok()
}

fn replace(file: &Path, bytes: &[u8]) -> io::Result<()> {
    // The file is replaced atomically, because a partial token would keep the service from
    // starting.
    let new = file.with_extension("new");
    let _may_not_exist = fs::remove_file(&new);

    let mut writer = fs::OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(&new)?;

    writer.write_all(bytes)?;
    writer.sync_all()?;
    fs::rename(new, file)
}

/// Changes the owner of an entry and of everything below it. Uses file descriptors, because the
/// service could redirect a path meanwhile.
fn chown_recursively(parent: BorrowedFd<'_>, name: &CStr, user: Uid, group: Gid) -> io::Result<()> {
    let entry = match openat(
        parent,
        name,
        OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC,
        Mode::empty(),
    ) {
        // A running service removes files.
        Err(Errno::NOENT) => return Ok(()),
        opened => opened?,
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
        // Another hard link to this file may be outside the data directory.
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

#[cfg(test)]
mod root {
    use std::fs;
    use std::os::unix::fs::{MetadataExt, symlink};

    #[test]
    #[ignore = "needs root, to give files to another user; `tests/run` runs it"]
    fn install_and_uninstall_follow_no_link_and_make_nothing_of_the_service_roots() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        let owner = |name: &str| at(name).metadata().unwrap().uid();
        fs::create_dir_all(at("data/slots")).unwrap();
        fs::create_dir(at("other")).unwrap();
        for file in [
            "other/soft",
            "other/hard",
            "data/slots/program",
            "configuration",
        ] {
            fs::write(at(file), file).unwrap();
        }
        symlink(at("other"), at("data/link")).unwrap();
        symlink(at("other/soft"), at("data/join")).unwrap();
        symlink(at("other/soft"), at("data/ringfort.toml")).unwrap();
        fs::hard_link(at("other/hard"), at("data/hard")).unwrap();

        super::prepare(&at("data"), Some("token"), Some((12_345, 12_345))).unwrap();
        assert_eq!(
            ["data", "data/join", "data/slots/program"].map(owner),
            [12_345; 3]
        );
        assert_eq!(["other", "other/soft", "other/hard"].map(owner), [0; 3]);

        super::keep(&at("data"), &at("configuration")).unwrap();
        assert_eq!(
            ["data", "data/slots", "data/slots/program"].map(owner),
            [0, 12_345, 12_345]
        );
        assert_eq!(at("data").metadata().unwrap().mode() & 0o777, 0o700);
        assert_eq!(
            fs::read_to_string(at("data/ringfort.toml")).unwrap(),
            "configuration"
        );
        assert_eq!(fs::read_to_string(at("other/soft")).unwrap(), "other/soft");
    }
}
