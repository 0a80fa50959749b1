//! The mail ledger records on disk which mails this machine has sent. The rate limits thus survive
//! a restart, and a crash loop does not send a mail at each start.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use serde::{Deserialize, Serialize};

use ringfort_base::limits::UNSENT_MAIL_TTL;
use ringfort_base::time;
use ringfort_observe::crash::{CrashId, Short};
use ringfort_proto::diagnostics::dates;
use ringfort_runtime::app_alarms::AppAlarm;
use ringfort_store::data_dir;

/// The hourly limit on mails about alarms and crashes. Further mails would add no information.
const MAILS_PER_HOUR_MAX: u32 = 6;
/// Each app-defined alarm may send this many digests in a burst, and then one per
/// [`DIGEST_INTERVAL_MS`]. A digest is a mail about the app's objects that have raised the alarm.
const DIGEST_BURST: u64 = 3;
const DIGEST_INTERVAL_MS: u64 = 600_000;

/// The ledger's file name, within the mail queue's directory.
const LEDGER_FILE: &str = "ledger.json";

/// The ledger is stored as JSON, so fields may only be added.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct MailLedger {
    /// The hour in which the mails are being counted, in hours since the Unix epoch.
    hour: u64,
    /// The number of mails about alarms and crashes in that hour.
    #[serde(rename = "count")]
    mail_count: u32,
    /// The fingerprints of recent crashes that were mailed. Crashes with the same cause have the
    /// same fingerprint.
    #[serde(rename = "crashes")]
    pub(super) mailed_fingerprints: BTreeSet<String>,
    /// The ids of the crash reports that were already handled. They are never mailed again, even if
    /// the clock changes.
    #[serde(rename = "reports")]
    pub(super) handled_report_ids: BTreeSet<CrashId>,
    /// For each app-defined alarm, when it may again send a full burst of digests, in Unix
    /// milliseconds.
    #[serde(rename = "digests")]
    digest_refill_times: BTreeMap<String, u64>,
    /// For each alarm, the ids of the objects that wait for the next digest. They are saved because
    /// they cannot be recomputed after a restart: the alarm may have ended by then.
    #[serde(rename = "unsent")]
    pub(super) unsent_ids: Vec<(AppAlarm, BTreeSet<String>)>,
}

impl MailLedger {
    /// Reads the ledger. Returns an empty one if the file is unreadable, because a duplicate mail
    /// is better than a missing one. This blocks on disk I/O.
    pub(super) fn read(directory: &Path) -> Self {
        fs::read(directory.join(LEDGER_FILE))
            .ok()
            .and_then(|bytes| serde_json::from_slice(&bytes).ok())
            .unwrap_or_default()
    }

    /// Replaces the file. This blocks on disk I/O.
    pub(super) fn write(&self, directory: &Path) -> std::io::Result<()> {
        data_dir::write_atomically(&directory.join(LEDGER_FILE), &serde_json::to_vec(self)?)
    }

    /// Returns how many mails may still be sent in this hour.
    pub(super) fn remaining_this_hour(&mut self, wall_ms: u64) -> u32 {
        let hour = wall_ms / 3_600_000;
        if hour != self.hour {
            (self.hour, self.mail_count) = (hour, 0);
        }
        MAILS_PER_HOUR_MAX.saturating_sub(self.mail_count)
    }

    /// Returns those of this machine's crash reports that may need a mail. Also prunes the ledger:
    /// a fingerprint is removed once it has no recent report, and a report id once its report is
    /// deleted.
    pub(super) fn unhandled_crashes(&mut self, mut reports: Vec<Short>, now_ms: u64) -> Vec<Short> {
        let recent_range_ms = now_ms.saturating_sub(time::millis(UNSENT_MAIL_TTL))
            ..=now_ms.saturating_add(dates::AHEAD_MS_MAX);
        // Use the later of the crash's time and the report's creation time. A machine that was off
        // for a week creates the report long after the crash, and that crash still needs a mail.
        let effective_time_ms = |crash: &Short| {
            time::parse_rfc3339(&crash.at)
                .unwrap_or_default()
                .max(crash.id.created_ms())
        };
        let is_recent = |crash: &Short| recent_range_ms.contains(&effective_time_ms(crash));

        self.handled_report_ids
            .retain(|id| reports.iter().any(|crash| crash.id == *id));
        self.mailed_fingerprints.retain(|fingerprint| {
            reports
                .iter()
                .any(|crash| crash.fingerprint == *fingerprint && is_recent(crash))
        });

        // A report with an implausible date comes from a wrong clock and may in fact be recent, so
        // mail it too.
        let is_misdated = |crash: &Short| {
            dates::is_too_far_ahead(effective_time_ms(crash), now_ms)
                || dates::is_too_early(effective_time_ms(crash))
        };
        reports.retain(|crash| {
            !self.handled_report_ids.contains(&crash.id) && (is_recent(crash) || is_misdated(crash))
        });
        reports
    }

    /// Returns whether the alarm's rate limit allows a digest now, and counts the digest if so.
    /// Digests do not count towards the hourly limit for the cluster's own alarms.
    pub(super) fn try_count_digest(&mut self, alarm_subject: String, now_ms: u64) -> bool {
        // Each alarm has a token bucket, stored as the time at which it is full again. Each digest
        // postpones that time by one interval.
        let full_at_max_ms = now_ms + DIGEST_BURST * DIGEST_INTERVAL_MS;
        // Drop the token buckets that are full, and those whose refill time is so late that it must
        // come from a wrong clock.
        self.digest_refill_times
            .retain(|_, full_at_ms| (now_ms..=full_at_max_ms).contains(full_at_ms));

        let full_at_ms = self
            .digest_refill_times
            .entry(alarm_subject)
            .or_insert(now_ms);
        let is_admitted = *full_at_ms + DIGEST_INTERVAL_MS <= full_at_max_ms;
        if is_admitted {
            *full_at_ms += DIGEST_INTERVAL_MS;
        }
        is_admitted
    }

    pub(super) fn count_mail(&mut self) {
        self.mail_count += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::{LEDGER_FILE, MailLedger};
    use ringfort_base::id::NodeId;
    use ringfort_base::time;
    use ringfort_observe::crash::{CrashId, Kind, Report, Short};

    const DAY_MS: u64 = 86_400_000;

    fn report(created_ms: u64, crashed_ms: u64, kind: Kind, reason: &str) -> Short {
        let id = CrashId::new(created_ms, NodeId(1), 7);
        let report = Report::new(
            id,
            time::rfc3339(crashed_ms),
            crashed_ms,
            kind,
            reason.to_owned(),
        );
        report.finalize().summary()
    }

    #[test]
    fn hourly_limit_survives_a_restart_and_resets_in_the_next_hour() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(
            dir.path().join(LEDGER_FILE),
            r#"{"hour":2,"count":5,"crashes":["ab"]}"#,
        )
        .unwrap();
        let mut ledger = MailLedger::read(dir.path());
        assert!(ledger.remaining_this_hour(7_200_000) == 1);
        assert!(ledger.mailed_fingerprints.contains("ab"));
        ledger.count_mail();
        ledger.write(dir.path()).unwrap();
        assert_eq!(
            [10_799_999, 10_800_000]
                .map(|at_ms| MailLedger::read(dir.path()).remaining_this_hour(at_ms)),
            [0, 6]
        );
    }

    #[test]
    fn wrong_clock_neither_repeats_a_crash_mail_nor_suppresses_later_ones() {
        let now_ms = 21_000 * DAY_MS;
        let clock_ahead_ms = 21_365 * DAY_MS;
        let clock_behind_ms = 19_000 * DAY_MS;
        let crash = |at_ms| report(at_ms, at_ms, Kind::Exit, "exit status 1");
        for at_ms in [now_ms, clock_ahead_ms, clock_behind_ms] {
            let mut ledger = MailLedger::default();
            let reports = vec![crash(now_ms - 30 * DAY_MS), crash(at_ms)];
            assert_eq!(
                ledger.unhandled_crashes(reports.clone(), now_ms),
                [crash(at_ms)]
            );
            ledger.mailed_fingerprints.insert(crash(at_ms).fingerprint);
            ledger.handled_report_ids.insert(crash(at_ms).id);
            for clock_ms in [now_ms + 4 * DAY_MS, clock_ahead_ms, clock_behind_ms, now_ms] {
                assert!(
                    ledger
                        .unhandled_crashes(reports.clone(), clock_ms)
                        .is_empty(),
                    "{ledger:?}"
                );
                assert!(ledger.mailed_fingerprints.is_empty(), "{ledger:?}");
            }
        }
    }

    #[test]
    fn digests_come_in_a_burst_and_then_every_ten_minutes() {
        let mut ledger = MailLedger::default();
        let admitted = [100, 101, 102, 103, 110, 111, 5]
            .map(|minute| ledger.try_count_digest("a".to_owned(), minute * 60_000));
        assert_eq!(admitted, [true, true, true, false, true, false, true]);
    }

    #[test]
    fn an_old_crash_that_is_reported_only_now_is_mailed() {
        let now_ms = 21_000 * DAY_MS;
        let month_ago_ms = 20_970 * DAY_MS;
        let crash = report(now_ms, month_ago_ms, Kind::Power, "killed");
        assert_eq!(
            MailLedger::default()
                .unhandled_crashes(vec![crash], now_ms)
                .len(),
            1
        );
    }
}
