//! Measures this machine's processor load from the kernel's counters.

use std::fs;

/// The first line of this file sums the ticks of all processors.
const PROC_STAT: &str = "/proc/stat";

/// The time of all processors since boot, in the kernel's clock ticks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct CpuTicks {
    idle: u64,
    total: u64,
}

/// Measures the processor load between two calls of [`Self::sample`].
#[derive(Debug, Default)]
pub struct CpuLoad(Option<CpuTicks>);

impl CpuLoad {
    /// Returns the percentage of processor time used since the previous call. Returns 0 on the
    /// first call, or if the counters are unreadable.
    pub fn sample(&mut self) -> u8 {
        let current_ticks = fs::read_to_string(PROC_STAT)
            .ok()
            .as_deref()
            .and_then(parse_proc_stat);
        let previous_ticks = std::mem::replace(&mut self.0, current_ticks);
        match (previous_ticks, current_ticks) {
            (Some(previous_ticks), Some(current_ticks)) => {
                load_percent(previous_ticks, current_ticks)
            }
            _ => 0,
        }
    }
}

fn load_percent(previous: CpuTicks, current: CpuTicks) -> u8 {
    let total = current.total.saturating_sub(previous.total);
    let idle = current.idle.saturating_sub(previous.idle);
    let used_percent = total
        .saturating_sub(idle)
        .saturating_mul(100)
        .checked_div(total)
        .unwrap_or(0);
    u8::try_from(used_percent).unwrap_or(100)
}

/// Parses the line `cpu user nice system idle iowait irq softirq steal …`. I/O wait counts as idle.
/// The later guest columns are skipped, because `user` and `nice` include them.
fn parse_proc_stat(text: &str) -> Option<CpuTicks> {
    let numbers = text
        .lines()
        .next()?
        .strip_prefix("cpu ")?
        .split_whitespace()
        .take(8);
    let ticks: Vec<u64> = numbers
        .map(|number| number.parse().ok())
        .collect::<Option<_>>()?;

    let idle = ticks.get(3)?.saturating_add(*ticks.get(4)?);
    Some(CpuTicks {
        idle,
        total: ticks
            .iter()
            .fold(0, |sum, ticks| sum.saturating_add(*ticks)),
    })
}

#[cfg(test)]
mod tests {
    use super::{CpuLoad, load_percent, parse_proc_stat};

    #[test]
    fn load_is_the_share_of_non_idle_ticks_since_the_last_sample() {
        let before =
            parse_proc_stat("cpu  100 0 100 700 100 0 0 0 5 5\ncpu0 1 1 1 1 1 1 1 1").unwrap();
        let after = parse_proc_stat("cpu  150 0 125 710 115 0 0 0 9 9\n").unwrap();
        assert_eq!(load_percent(before, after), 75);
        assert_eq!(
            (load_percent(after, after), load_percent(after, before)),
            (0, 0)
        );
        for malformed in [
            "",
            "cpu",
            "cpu  1 2 3",
            "cpu  a b c d e",
            "intr 1 2 3 4 5 6 7 8",
        ] {
            assert_eq!(parse_proc_stat(malformed), None, "{malformed}");
        }
    }

    #[test]
    fn the_first_sample_has_no_load() {
        let mut cpu_load = CpuLoad::default();
        assert_eq!(cpu_load.sample(), 0);
        assert!(cpu_load.sample() <= 100);
    }
}
