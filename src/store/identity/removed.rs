//! The file `identity/removed` marks a node that is no longer in its cluster. It holds the reason
//! as text.

use std::path::Path;
use std::{fs, io};

use crate::data_dir;
use crate::identity::AUTHORITY_KEY_FILE;
use crate::identity::replacement;

const FILE: &str = "removed";

/// Why the node is no longer a member; `None` if it is not marked.
pub fn reason(dir: &Path) -> Option<String> {
    fs::read_to_string(dir.join(FILE)).ok()
}

/// Deletes the authority's key and marks the node. The key is deleted first, because that also
/// works on a full disk. The call is safe to retry.
pub fn mark(dir: &Path, reason: &str) -> io::Result<()> {
    for file in [
        AUTHORITY_KEY_FILE,
        replacement::NEW_FILE,
        replacement::STAGED_KEY_FILE,
    ] {
        replacement::remove(dir, file)?;
    }

    data_dir::write_whole(&dir.join(FILE), reason.as_bytes())
}
