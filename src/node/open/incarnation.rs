//! Numbers the runs of a node. The number rises with every start.

use ringfort_base::time::WallTime;
use ringfort_store::marks::MarksFile;

/// Returns a number higher than that of every earlier start.
///
/// The wall clock ensures this even in a directory restored from a copy, unless the clock was set
/// back too. In that case the peers treat the node as a copy until its earlier run has been silent
/// for a minute, and send it that run's number (`Restarts::exceed_start`). The number counts
/// milliseconds, because the survivor of two duplicates starts soon after the other.
pub(super) fn next_start(marks: &MarksFile) -> u64 {
    let incremented = marks.read(|marks| marks.starts).saturating_add(1);
    incremented.max(WallTime::now().as_millis())
}

/// Saves the number of this start, so that the next one is higher. A failure is only logged.
pub(super) fn record_start(marks: &MarksFile, start: u64) {
    if let Err(error) = marks.change(|marks| marks.starts = start) {
        tracing::warn!(%error, "this start could not be counted; others may take this node for the one before");
    }
}
