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
/// with `trusted_time`, so that a jump of the wall clock cannot expire a mail early. This blocks on
/// disk I/O.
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
        let Some(queued_at_ms) = queued_at_ms(path) else {
            return true;
        };
        if dates::is_too_far_ahead(queued_at_ms, now_ms) {
            // The mail was queued while the clock was ahead, so reset its queue time to now.
            // Otherwise an undeliverable mail would not expire until after that future time.
            let _set_result = set_queued_at_ms(path, now_ms);
        }

        let is_expired = trusted_time
            .now_ms_for(queued_at_ms)
            .saturating_sub(queued_at_ms)
            > time::millis(UNSENT_MAIL_TTL);
        if is_expired {
            tracing::warn!("a mail is given up: the relay did not take it for three days");
            let _remove_result = fs::remove_file(path);
        }
        !is_expired
    });
    paths
}

/// Returns when the mail was queued, which is stored as its file's modification time.
fn queued_at_ms(path: &Path) -> Option<u64> {
    fs::metadata(path)
        .ok()?
        .modified()
        .ok()?
        .duration_since(UNIX_EPOCH)
        .ok()
        .map(time::millis)
}

fn set_queued_at_ms(path: &Path, at_ms: u64) -> std::io::Result<()> {
    File::open(path)?.set_modified(UNIX_EPOCH + Duration::from_millis(at_ms))
}

#[cfg(test)]
mod tests {
    use super::{list_queued_mails, set_queued_at_ms};
    use ringfort_proto::cluster::clock::{ClockHistory, ClockReading, ExpiryTime};

    const DAY_MS: u64 = 86_400_000;
    const NOW_MS: u64 = 21_000 * DAY_MS;

    #[test]
    fn queued_mail_survives_a_clock_jump_but_expires_after_three_days() {
        let clock_ahead_ms = NOW_MS + 365 * DAY_MS;
        let clock_behind_ms = NOW_MS - 2000 * DAY_MS;
        for (queued_at_ms, after_jump_ms) in [
            (NOW_MS, clock_ahead_ms),
            (clock_ahead_ms, NOW_MS),
            (NOW_MS, clock_behind_ms),
            (clock_behind_ms, NOW_MS),
        ] {
            let dir = tempfile::tempdir().unwrap();
            let path = dir.path().join("1.mail");
            std::fs::write(&path, "").unwrap();
            set_queued_at_ms(&path, queued_at_ms).unwrap();
            let mut clock = ClockHistory::for_new_node(ClockReading {
                boot_id: 1,
                monotonic_ms: 0,
                wall_ms: queued_at_ms,
            });
            clock.record_reading(ClockReading {
                boot_id: 2,
                monotonic_ms: 0,
                wall_ms: after_jump_ms,
            });
            assert_eq!(
                list_queued_mails(dir.path(), clock.expiry_time(), after_jump_ms).len(),
                1,
                "{queued_at_ms} {after_jump_ms}"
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
