//! Shortens the paths of Unix sockets. A socket address holds at most 107 bytes, and a data
//! directory's path may be longer.

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::net::SocketAddr;
use std::path::{Path, PathBuf};

use rustix::fs::{Mode, OFlags};

/// A path that fits into a socket's address. It may refer to an open directory descriptor, so it is
/// valid only as long as this value lives.
pub struct SocketPath {
    path: PathBuf,
    _directory: Option<OwnedFd>,
}

impl SocketPath {
    /// If `path` is too long, opens its parent directory, and shortens the path to
    /// `/proc/self/fd/FD/NAME`.
    pub fn new(path: &Path) -> io::Result<Self> {
        let (Err(_too_long), Some(directory), Some(name)) = (
            SocketAddr::from_pathname(path),
            path.parent(),
            path.file_name(),
        ) else {
            return Ok(Self {
                path: path.to_owned(),
                _directory: None,
            });
        };

        let directory = rustix::fs::open(
            directory,
            OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC,
            Mode::empty(),
        )?;
        let path = Path::new("/proc/self/fd")
            .join(directory.as_raw_fd().to_string())
            .join(name);
        Ok(Self {
            path,
            _directory: Some(directory),
        })
    }
}

impl AsRef<Path> for SocketPath {
    fn as_ref(&self) -> &Path {
        &self.path
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::{UnixListener, UnixStream};

    use super::SocketPath;

    #[test]
    fn a_socket_with_an_overlong_path_can_be_bound_and_connected() {
        let root = tempfile::tempdir().unwrap();
        let path = root.path().join("deep".repeat(40)).join("control.sock");
        std::fs::create_dir(path.parent().unwrap()).unwrap();
        UnixListener::bind(&path).unwrap_err();

        let _listener = UnixListener::bind(SocketPath::new(&path).unwrap()).unwrap();
        assert!(path.exists());
        UnixStream::connect(SocketPath::new(&path).unwrap()).unwrap();
    }
}
