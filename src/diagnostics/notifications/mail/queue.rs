//! Lists the mail files that wait on disk for the SMTP relay, and deletes those that have waited
//! too long.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use ringfort_base::limits::UNSENT_MAIL_TTL;
use ringfort_base::time;
use ringfort_proto::cluster::clock::ExpiryTime;
use ringfort_proto::diagnostics::dates;

/// Returns the queued mails, oldest first, and deletes those that are too old. Ages are measured
/// with `trusted_time`, so that a jump of the wall clock does not age a mail. This blocks on disk
/// I/O.
pub(super) fn list_queued_mails(
    directory: &Path,
    trusted_time: ExpiryTime,
    now_ms: u64,
) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory)
        .into_iter()
        .flatten()
        .filter_map(|entry| Some(entry.ok()?.path()));
    let mut paths: Vec<PathBuf> = entries
        .filter(|path| {
            path.extension()
                .is_some_and(|extension| extension == "mail")
        })
        .collect();
    paths.sort_unstable();

    paths.retain(|path| {
        let Some(queued_ms) = queued_ms(path) else {
            return true;
        };
        if dates::is_future(queued_ms, now_ms) {
            // Reset the mail's queue time to now. Otherwise a mail that the relay never accepts
            // would be retried until that future date.
            let _set_result = set_queued_ms(path, now_ms);
        }

        let is_old = trusted_time.now_ms_for(queued_ms).saturating_sub(queued_ms)
            > time::millis(UNSENT_MAIL_TTL);
        if is_old {
            tracing::warn!("a mail is given up: the relay did not take it for three days");
            let _remove_result = fs::remove_file(path);
        }
        !is_old
    });
    paths
}

fn queued_ms(path: &Path) -> Option<u64> {
    fs::metadata(path)
        .ok()?
        .modified()
        .ok()?
        .duration_since(UNIX_EPOCH)
        .ok()
        .map(time::millis)
}

fn set_queued_ms(path: &Path, at_ms: u64) -> std::io::Result<()> {
    File::open(path)?.set_modified(UNIX_EPOCH + Duration::from_millis(at_ms))
}

#[cfg(test)]
mod tests {
    use super::{list_queued_mails, set_queued_ms};
    use ringfort_proto::cluster::clock::{ClockHistory, ClockReading, ExpiryTime};

    const DAY_MS: u64 = 86_400_000;
    const NOW_MS: u64 = 21_000 * DAY_MS;

    #[test]
    fn queued_mail_survives_a_clock_jump_but_expires_after_three_days() {
        let clock_ahead_ms = NOW_MS + 365 * DAY_MS;
        let clock_behind_ms = NOW_MS - 2000 * DAY_MS;
        for (queued_ms, after_jump_ms) in [
            (NOW_MS, clock_ahead_ms),
            (clock_ahead_ms, NOW_MS),
            (NOW_MS, clock_behind_ms),
            (clock_behind_ms, NOW_MS),
        ] {
            let dir = tempfile::tempdir().unwrap();
            let path = dir.path().join("1.mail");
            std::fs::write(&path, "").unwrap();
            set_queued_ms(&path, queued_ms).unwrap();
            let mut clock = ClockHistory::for_new_node(ClockReading {
                boot_id: 1,
                steady_ms: 0,
                wall_ms: queued_ms,
            });
            clock.record_reading(ClockReading {
                boot_id: 2,
                steady_ms: 0,
                wall_ms: after_jump_ms,
            });
            assert_eq!(
                list_queued_mails(dir.path(), clock.time(), after_jump_ms).len(),
                1,
                "{queued_ms} {after_jump_ms}"
            );
            assert!(
                list_queued_mails(
                    dir.path(),
                    ExpiryTime::fully_trusted(NOW_MS + 4 * DAY_MS),
                    NOW_MS + 4 * DAY_MS
                )
                .is_empty()
            );
            assert!(!path.exists());
        }
    }
}
