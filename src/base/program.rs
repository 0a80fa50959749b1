//! Finds this program's executable in order to start it again, and detects whether the executable
//! was replaced.

use std::io;
use std::path::{Path, PathBuf};

/// The kernel's link to the running program. It works even if the file is gone.
const PROC_SELF_EXE: &str = "/proc/self/exe";
/// The kernel appends this to the path of a file that was removed or replaced (proc(5)).
const DELETED_SUFFIX: &str = " (deleted)";
/// Where `ringfort install` puts the program.
pub const INSTALLED_PATH: &str = "/usr/local/bin/ringfort";
/// The file that lists every file and directory that `ringfort install` has created, one path per
/// line.
pub const INSTALL_MANIFEST_PATH: &str = "/etc/ringfort/installed";
/// Where the Debian package puts the program.
pub const PACKAGED_PATH: &str = "/usr/bin/ringfort";

/// Whether the Debian package is installed on this machine, even if the running program did not
/// come from the package.
pub fn is_package_installed() -> bool {
    [PACKAGED_PATH, "/usr/lib/systemd/system/ringfort.service"]
        .iter()
        .all(|path| Path::new(path).exists())
}

/// Returns a path that starts this same program again, even if its file was removed or replaced. If
/// `/proc` is not mounted, falls back to the path by which the program was started.
pub fn executable_path() -> io::Result<PathBuf> {
    match std::env::current_exe() {
        Ok(path) if strip_deleted_suffix(&path.to_string_lossy()).is_none() => Ok(path),
        Ok(_) => Ok(PathBuf::from(PROC_SELF_EXE)),
        Err(error) => std::env::args_os().next().map(PathBuf::from).ok_or(error),
    }
}

/// If the executable was removed or replaced since the process started, returns its former path.
/// Does no disk I/O.
pub fn path_if_replaced() -> Option<String> {
    strip_deleted_suffix(&std::env::current_exe().ok()?.to_string_lossy()).map(ToOwned::to_owned)
}

fn strip_deleted_suffix(path: &str) -> Option<&str> {
    path.strip_suffix(DELETED_SUFFIX)
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_deleted_file_is_distinguished_from_an_existing_one() {
        assert_eq!(
            super::strip_deleted_suffix("/usr/bin/ringfort (deleted)"),
            Some("/usr/bin/ringfort")
        );
        assert_eq!(
            (
                super::strip_deleted_suffix("/usr/bin/ringfort"),
                super::path_if_replaced()
            ),
            (None, None)
        );
        assert_eq!(
            super::executable_path().unwrap(),
            std::env::current_exe().unwrap()
        );
    }
}
