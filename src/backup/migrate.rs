//! What the backups of earlier releases need. Formats 1 to 3 are subsets of today's, so the same
//! reader takes them.

use ringfort_proto::control::restore;

/// Whether a saved bucket must not be restored. Release 0.2.0 also saved the marker of an
/// unfinished restore.
pub(crate) fn is_stray(bucket: &str) -> bool {
    restore::is_marker(bucket)
}
