//! Fault injection that simulates the passing of months, for tests. The keyword `age=SECONDS` in
//! the fault-injection file sets the elapsed time.
//!
//! The wall clock and the time since boot advance together. If only the wall clock advanced, the
//! node would detect a clock jump, and would remove no expired values for days. Timeouts and leases
//! still use the real time.

use std::path::Path;

use parking_lot::Mutex;

use super::{DRILL_FILE_VAR, number_after, read_drill_file};
use ringfort_base::time::{self, BootTime, WallTime};

/// The simulated elapsed time. The lock makes both clocks move in one step.
static SIMULATED_ELAPSED_MS: Mutex<u64> = Mutex::new(0);

/// Applies the simulated time at the start of the process. Otherwise a restarted node's clock would
/// be back at the real time until the file is first polled.
pub fn apply_at_startup() {
    let Some(path) = std::env::var_os(DRILL_FILE_VAR) else {
        return;
    };
    set_clock_offsets(number_after(&read_drill_file(Path::new(&path)), "age="), 0);
}

/// Sets both clocks `elapsed_s` ahead of the real time. `clock_error_s` shifts only the wall clock,
/// to simulate a wrong clock.
pub(super) fn set_clock_offsets(elapsed_s: u32, clock_error_s: i64) {
    let mut elapsed_ms = SIMULATED_ELAPSED_MS.lock();
    *elapsed_ms = u64::from(elapsed_s) * 1000;
    time::set_wall_offset(
        clock_error_s
            .saturating_add(elapsed_s.into())
            .saturating_mul(1000),
    );
}

/// Reads both clocks at the same moment: the milliseconds since boot plus the simulated time, and
/// the wall time.
pub(crate) fn read_clocks() -> (u64, WallTime) {
    let elapsed_ms = SIMULATED_ELAPSED_MS.lock();
    (BootTime::now().as_millis() + *elapsed_ms, WallTime::now())
}
