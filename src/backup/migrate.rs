//! Handles the quirks of backups from earlier releases. Formats 1 to 3 are subsets of the current
//! format, so they need no separate reader.

use ringfort_proto::restore_marker;

/// Whether a saved bucket must not be restored. Release 0.2.0 also saved the internal marker bucket
/// that records an unfinished restore.
pub(crate) fn must_not_be_restored(bucket: &str) -> bool {
    restore_marker::is_marker(bucket)
}
