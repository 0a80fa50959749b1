//! Handles the quirks of backups from earlier releases. Formats 1 to 3 are subsets of the current
//! format, so they need no separate reader.

use ringfort_proto::restore_marker;

/// Whether a saved bucket must not be restored. An unfinished restore is recorded as an internal
/// marker bucket, and release 0.2.0 included that bucket in its backups.
pub(crate) fn must_not_be_restored(bucket_name: &str) -> bool {
    restore_marker::is_marker(bucket_name)
}
