//! The file `identity/removed` marks a node that is no longer in its cluster. The file holds the
//! reason for the removal, as text.

use std::path::Path;
use std::{fs, io};

use crate::data_dir;
use crate::identity::AUTHORITY_KEY_FILE;
use crate::identity::replacement;

const FILE_NAME: &str = "removed";

/// Why the node is no longer a member. `None` if the node is not marked as removed.
pub fn reason(dir: &Path) -> Option<String> {
    fs::read_to_string(dir.join(FILE_NAME)).ok()
}

/// Deletes the private keys of the certificate authority and of any pending replacement, then marks
/// the node as removed. The deletion comes first because it succeeds even on a full disk, where
/// writing the mark may fail. The call is safe to retry.
pub fn mark_as_removed(dir: &Path, reason: &str) -> io::Result<()> {
    for file in [
        AUTHORITY_KEY_FILE,
        replacement::NEW_AUTHORITY_FILE,
        replacement::STAGED_KEY_FILE,
    ] {
        replacement::remove_and_sync(dir, file)?;
    }

    data_dir::write_atomically(&dir.join(FILE_NAME), reason.as_bytes())
}
