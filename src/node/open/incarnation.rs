//! Assigns the incarnation number, which identifies one run of a node and rises with every start.

use ringfort_base::time::WallTime;
use ringfort_store::marks::MarksFile;

/// Returns an incarnation number higher than that of every earlier start. `marks` is the file that
/// stores the previous number.
///
/// The number is at least the wall time, so it rises even if the data directory was restored from
/// an old copy. It counts milliseconds, so that even two starts in quick succession are ordered
/// correctly.
///
/// If the directory was restored and the clock was also set back, the number may be lower than an
/// earlier run's. The peers then refuse this node as a duplicate until the earlier run has been
/// silent for a minute. They also report the earlier run's number, so that this node can restart
/// with a higher one (see `Restarts::restart_above_incarnation`).
pub(super) fn next_number(marks: &MarksFile) -> u64 {
    let previous_plus_one = marks.read(|marks| marks.last_incarnation).saturating_add(1);
    previous_plus_one.max(WallTime::now().as_millis())
}

/// Saves the incarnation number of this run, so that the next number is higher. A failure is only
/// logged.
pub(super) fn save_number(marks: &MarksFile, incarnation_number: u64) {
    if let Err(error) = marks.update(|marks| marks.last_incarnation = incarnation_number) {
        tracing::warn!(%error, "this start could not be counted; others may take this node for the one before");
    }
}
