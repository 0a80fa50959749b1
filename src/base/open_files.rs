//! The limit on this process's open files, and whether it was hit.

use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::time::MonotonicTime;

/// Raises the soft limit to the hard limit, and returns the new limit. The usual soft limit of
/// 1,024 exists only for programs that still use `select`. After an error the limit is unchanged.
pub fn raise_limit() -> io::Result<usize> {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    if current != maximum {
        setrlimit(
            Resource::Nofile,
            Rlimit {
                current: maximum,
                maximum,
            },
        )?;
    }
    Ok(limit())
}

pub fn limit() -> usize {
    getrlimit(Resource::Nofile)
        .current
        .and_then(|limit| usize::try_from(limit).ok())
        .unwrap_or(usize::MAX)
}

/// When the limit was last hit, in milliseconds of the monotonic clock. 0 means never.
static LAST_HIT_MS: AtomicU64 = AtomicU64::new(0);

/// Records an error from `open` or `accept` if it means that descriptors ran out.
pub fn record_if_limit_hit(error: &io::Error) {
    let errno = rustix::io::Errno::from_io_error(error);
    if errno == Some(rustix::io::Errno::MFILE) || errno == Some(rustix::io::Errno::NFILE) {
        LAST_HIT_MS.store(MonotonicTime::now().as_millis().max(1), Ordering::Relaxed);
    }
}

/// Whether the limit was hit within `window`.
pub fn was_limit_hit_within(window: Duration) -> bool {
    let last_hit_ms = LAST_HIT_MS.load(Ordering::Relaxed);
    last_hit_ms > 0 && MonotonicTime::from_millis(last_hit_ms).elapsed() <= window
}

#[cfg(test)]
mod tests {
    #[test]
    fn only_errors_about_the_limit_of_open_files_are_recorded() {
        let window = std::time::Duration::from_secs(3600);
        super::record_if_limit_hit(&std::io::Error::from_raw_os_error(2));
        assert!(!super::was_limit_hit_within(window));
        super::record_if_limit_hit(&std::io::Error::from_raw_os_error(24));
        assert!(super::was_limit_hit_within(window));
    }

    #[test]
    fn the_soft_limit_is_raised_to_the_hard_limit() {
        let hard_limit = rustix::process::getrlimit(rustix::process::Resource::Nofile).maximum;
        let raised_limit = super::raise_limit().unwrap();
        assert_eq!(
            hard_limit.map_or(usize::MAX, |hard_limit| usize::try_from(hard_limit)
                .unwrap()),
            raised_limit
        );
    }
}
