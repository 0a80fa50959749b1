//! Records on disk what this machine has mailed, so that a crash loop does not send a mail at each
//! start.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use serde::{Deserialize, Serialize};

use ringfort_base::limits::MAIL_KEPT;
use ringfort_base::time;
use ringfort_observe::crash::{CrashId, Short};
use ringfort_proto::diagnostics::dates;
use ringfort_runtime::app_alarms::AppAlarm;
use ringfort_store::data_dir;

/// More alarm mails per hour would tell the reader nothing new.
const MAIL_ALARMS_PER_HOUR: u32 = 6;
/// After a quiet time, an alarm of the app gets this many digests at once, and then one in each
/// interval.
const DIGEST_BURST: u64 = 3;
const DIGEST_EVERY_MS: u64 = 600_000;

/// This file is in the directory of the queued mails.
const LEDGER_FILE: &str = "ledger.json";

/// The ledger is stored as JSON, so fields may only be added.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct MailLedger {
    /// The hour to which `count` applies, counted from 1970.
    hour: u64,
    /// The number of mails about alarms and crashes in that hour.
    count: u32,
    /// Fingerprints of recent crashes that were mailed.
    pub(super) crashes: BTreeSet<String>,
    /// Reports that need no further mail, whatever the clock says later.
    pub(super) reports: BTreeSet<CrashId>,
    /// For each alarm of the app, the time at which it may again send a full burst of digests.
    digests: BTreeMap<String, u64>,
    /// The objects that wait for the next digest of each alarm. Their alarm may end before a
    /// restart finds them again.
    pub(super) unsent: Vec<(AppAlarm, BTreeSet<String>)>,
}

impl MailLedger {
    /// Returns an empty ledger if the file is unreadable, because an extra mail is better than
    /// none. This blocks on disk I/O.
    pub(super) fn read(directory: &Path) -> Self {
        fs::read(directory.join(LEDGER_FILE))
            .ok()
            .and_then(|bytes| serde_json::from_slice(&bytes).ok())
            .unwrap_or_default()
    }

    /// Replaces the file. This blocks on disk I/O.
    pub(super) fn write(&self, directory: &Path) -> std::io::Result<()> {
        data_dir::write_whole(&directory.join(LEDGER_FILE), &serde_json::to_vec(self)?)
    }

    /// Returns how many mails may still be written in this hour.
    pub(super) fn remaining_this_hour(&mut self, wall_ms: u64) -> u32 {
        let hour = wall_ms / 3_600_000;
        if hour != self.hour {
            (self.hour, self.count) = (hour, 0);
        }
        MAIL_ALARMS_PER_HOUR.saturating_sub(self.count)
    }

    /// Returns those of this machine's reports that may need a mail. Forgets the causes that have
    /// no recent report.
    pub(super) fn new_crashes(&mut self, mut reports: Vec<Short>, now_ms: u64) -> Vec<Short> {
        let recent = now_ms.saturating_sub(time::millis(MAIL_KEPT))
            ..=now_ms.saturating_add(dates::AHEAD_MS_MAX);
        // A machine that was off for a week reports an old crash, which still needs a mail. So the
        // time at which the report was made counts too.
        let at_ms = |crash: &Short| {
            time::parse_rfc3339(&crash.at)
                .unwrap_or_default()
                .max(crash.id.made_ms())
        };
        let is_recent = |crash: &Short| recent.contains(&at_ms(crash));

        self.reports
            .retain(|id| reports.iter().any(|crash| crash.id == *id));
        self.crashes.retain(|cause| {
            reports
                .iter()
                .any(|crash| crash.fingerprint == *cause && is_recent(crash))
        });

        // A report with a wrong date has no known age, so it gets its one mail.
        let is_misdated = |crash: &Short| {
            dates::is_future(at_ms(crash), now_ms) || dates::is_too_early(at_ms(crash))
        };
        reports.retain(|crash| {
            !self.reports.contains(&crash.id) && (is_recent(crash) || is_misdated(crash))
        });
        reports
    }

    /// Counts a digest and returns true, unless it must wait. Digests do not use up the mails of
    /// the cluster's own alarms.
    pub(super) fn admit_digest(&mut self, alarm: String, now_ms: u64) -> bool {
        // A later time comes from a wrong clock.
        let latest_ms = now_ms + DIGEST_BURST * DIGEST_EVERY_MS;
        self.digests
            .retain(|_, refilled_ms| (now_ms..=latest_ms).contains(refilled_ms));

        let refilled_ms = self.digests.entry(alarm).or_insert(now_ms);
        let is_admitted = *refilled_ms + DIGEST_EVERY_MS <= latest_ms;
        if is_admitted {
            *refilled_ms += DIGEST_EVERY_MS;
        }
        is_admitted
    }

    pub(super) fn count_mail(&mut self) {
        self.count += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::{LEDGER_FILE, MailLedger};
    use ringfort_base::id::NodeId;
    use ringfort_base::time;
    use ringfort_observe::crash::{CrashId, Kind, Report, Short};

    const DAY: u64 = 86_400_000;

    fn report(made_ms: u64, at_ms: u64, kind: Kind, reason: &str) -> Short {
        let id = CrashId::new(made_ms, NodeId(1), 7);
        let report = Report::new(id, time::rfc3339(at_ms), at_ms, kind, reason.to_owned());
        report.finish().short()
    }

    #[test]
    fn the_limit_of_an_hour_outlives_a_restart_and_ends_with_the_hour() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(
            dir.path().join(LEDGER_FILE),
            r#"{"hour":2,"count":5,"crashes":["ab"]}"#,
        )
        .unwrap();
        let mut ledger = MailLedger::read(dir.path());
        assert!(ledger.remaining_this_hour(7_200_000) == 1);
        assert!(ledger.crashes.contains("ab"));
        ledger.count_mail();
        ledger.write(dir.path()).unwrap();
        assert_eq!(
            [10_799_999, 10_800_000]
                .map(|at_ms| MailLedger::read(dir.path()).remaining_this_hour(at_ms)),
            [0, 6]
        );
    }

    #[test]
    fn a_wrong_clock_neither_repeats_the_mail_of_a_crash_nor_silences_its_cause() {
        let now = 21_000 * DAY;
        let ahead = 21_365 * DAY;
        let behind = 19_000 * DAY;
        let crash = |at_ms| report(at_ms, at_ms, Kind::Exit, "exit status 1");
        for at_ms in [now, ahead, behind] {
            let mut ledger = MailLedger::default();
            let reports = vec![crash(now - 30 * DAY), crash(at_ms)];
            assert_eq!(ledger.new_crashes(reports.clone(), now), [crash(at_ms)]);
            ledger.crashes.insert(crash(at_ms).fingerprint);
            ledger.reports.insert(crash(at_ms).id);
            for clock_ms in [now + 4 * DAY, ahead, behind, now] {
                assert!(
                    ledger.new_crashes(reports.clone(), clock_ms).is_empty(),
                    "{ledger:?}"
                );
                assert!(ledger.crashes.is_empty(), "{ledger:?}");
            }
        }
    }

    #[test]
    fn digests_come_in_a_burst_and_then_every_ten_minutes() {
        let mut ledger = MailLedger::default();
        let admitted = [100, 101, 102, 103, 110, 111, 5]
            .map(|minute| ledger.admit_digest("a".to_owned(), minute * 60_000));
        assert_eq!(admitted, [true, true, true, false, true, false, true]);
    }

    #[test]
    fn an_old_crash_that_is_reported_only_now_is_mailed() {
        let now = 21_000 * DAY;
        let then = 20_970 * DAY;
        let crash = report(now, then, Kind::Power, "killed");
        assert_eq!(MailLedger::default().new_crashes(vec![crash], now).len(), 1);
    }
}
