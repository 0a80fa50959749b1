//! Recognizes restore markers: buckets whose existence shows that a restore from a backup is
//! unfinished. [`crate::control::restore`] creates and reads them.

pub(crate) const MARKER_PREFIX: &str = "ringfort.unfinished-restore.";

pub fn is_marker(bucket_name: &str) -> bool {
    bucket_name.starts_with(MARKER_PREFIX)
}
