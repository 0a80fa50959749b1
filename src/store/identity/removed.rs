//! The file `identity/removed` marks a node that is no longer in its cluster. It holds the reason as text.

use std::path::Path;
use std::{fs, io};

use crate::data_dir;
use crate::identity::AUTHORITY_KEY_FILE;

const FILE: &str = "removed";

/// Why the node is no longer a member; `None` if it is not marked.
#[must_use]
pub fn reason(dir: &Path) -> Option<String> {
    fs::read_to_string(dir.join(FILE)).ok()
}

/// Deletes the authority's key and marks the node. The key goes first, because that also works on a full disk. Safe to
/// retry.
pub fn mark(dir: &Path, reason: &str) -> io::Result<()> {
    match fs::remove_file(dir.join(AUTHORITY_KEY_FILE)) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        Ok(()) | Err(_) => data_dir::write_whole(&dir.join(FILE), reason.as_bytes()),
    }
}
