//! What the backups of earlier releases need. Formats 1 to 3 are subsets of today's, so the same
//! reader takes them.

use ringfort_proto::restore_marker;

/// Whether a saved bucket must not be restored. Release 0.2.0 also saved the marker of an
/// unfinished restore.
pub(crate) fn is_stray(bucket: &str) -> bool {
    restore_marker::is_marker(bucket)
}
