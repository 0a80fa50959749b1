//! Recognizes the buckets that mark an unfinished restore. [`crate::control::restore`] creates and
//! reads them.

pub(crate) const MARKER_PREFIX: &str = "ringfort.unfinished-restore.";

pub fn is_marker(bucket: &str) -> bool {
    bucket.starts_with(MARKER_PREFIX)
}
