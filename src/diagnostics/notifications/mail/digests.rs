//! Mails digests of the alarms that the hosted app defines and its stateful objects raise. A digest
//! is a mail about the objects that have newly raised one alarm. The recipients in the setting
//! `mail_alarms` get the objects' ids. Those in `mail_to` get only the number of objects.
//!
//! [`Digests::scan`] is called periodically, and reads one page of objects per alarm. With more
//! objects a full scan takes longer, but the cost of each call stays the same.

use std::collections::{BTreeMap, BTreeSet};

use super::ledger::MailLedger;
use super::outbox::Outbox;
use ringfort_base::checksum;
use ringfort_base::time::WallTime;
use ringfort_observe::alarm::{AlarmKey, Subject};
use ringfort_proto::alarm_code::Code;
use ringfort_runtime::app_alarms::{AppAlarm, AppAlarms, ObjectIdPage};
use ringfort_runtime::error::NodeError;
use ringfort_runtime::settings::mail::{MailOptions, sanitize_header};

/// Once a scan's unsent ids take this many bytes, the scan pauses until the next digest is queued.
const UNSENT_BYTES_MAX: usize = 1 << 20;

/// Holds one `AlarmScan` for each alarm that is raised or still has unsent object ids.
pub(super) struct Digests(BTreeMap<Subject, (AppAlarm, AlarmScan)>);

/// Scans the objects that have raised one alarm, page by page. A round is one pass over all pages.
/// An object is reported if the previous round did not find it.
#[derive(Default)]
struct AlarmScan {
    cursor: Option<Vec<u8>>,
    /// Hashes of the ids that the previous round found and the current round has not yet seen.
    previous_round_hashes: BTreeSet<u64>,
    /// Hashes of the ids that the current round has found so far.
    current_round_hashes: BTreeSet<u64>,
    /// The ids that wait for the next digest. They are reported even if the alarm ends first.
    unsent_ids: BTreeSet<String>,
}

impl AlarmScan {
    fn add_page(&mut self, ObjectIdPage { ids, next_cursor }: ObjectIdPage) {
        for id in ids {
            let hash = checksum::sha256_u64(&[id.as_bytes()]);
            if self.current_round_hashes.insert(hash) && !self.previous_round_hashes.remove(&hash) {
                self.unsent_ids.insert(id);
            }
        }

        if next_cursor.is_none() {
            self.previous_round_hashes = std::mem::take(&mut self.current_round_hashes);
        }
        self.cursor = next_cursor;
    }
}

impl Digests {
    pub(super) fn load(ledger: &MailLedger) -> Self {
        let mut scans = BTreeMap::new();
        for (alarm, unsent_ids) in ledger.unsent_ids.iter().cloned() {
            let scan = AlarmScan {
                unsent_ids,
                ..AlarmScan::default()
            };
            scans.insert(alarm.subject, (alarm, scan));
        }
        Self(scans)
    }

    pub(super) fn save(&self, ledger: &mut MailLedger) {
        let scans_with_unsent_ids = self
            .0
            .values()
            .filter(|(_, scan)| !scan.unsent_ids.is_empty());
        ledger.unsent_ids = scans_with_unsent_ids
            .map(|(alarm, scan)| (alarm.clone(), scan.unsent_ids.clone()))
            .collect();
    }

    /// Resets the scan of every alarm except those in `raised_alarms`. If an alarm is raised again
    /// after its reset, all of its objects count as new. Unsent ids are retained.
    pub(super) fn reset_scans_except(&mut self, raised_alarms: &[AppAlarm]) {
        self.0.retain(|subject, (_, scan)| {
            if raised_alarms.iter().any(|alarm| alarm.subject == *subject) {
                return true;
            }
            *scan = AlarmScan {
                unsent_ids: std::mem::take(&mut scan.unsent_ids),
                ..AlarmScan::default()
            };
            !scan.unsent_ids.is_empty()
        });
    }

    pub(super) async fn scan(&mut self, app_alarms: &dyn AppAlarms) {
        let raised_alarms = app_alarms.list();
        self.reset_scans_except(&raised_alarms);

        for alarm in raised_alarms {
            let (stored_alarm, scan) = self
                .0
                .entry(alarm.subject)
                .or_insert_with(|| (alarm.clone(), AlarmScan::default()));
            *stored_alarm = alarm;
            if scan.unsent_ids.iter().map(String::len).sum::<usize>() >= UNSENT_BYTES_MAX {
                continue;
            }

            match app_alarms
                .list_object_ids(stored_alarm, scan.cursor.clone())
                .await
            {
                Ok(page) => scan.add_page(page),
                Err(error) => {
                    tracing::debug!(%error, "the objects of an alarm are read at the next tick")
                }
            }
        }
    }

    /// Queues the digests that are due. `mailed_alarms` holds the alarms that were already mailed
    /// to `mail_to`.
    pub(super) async fn queue_due(
        &mut self,
        outbox: &Outbox,
        options: &MailOptions,
        mailed_alarms: &BTreeSet<AlarmKey>,
        ledger: &mut MailLedger,
    ) -> Result<(), NodeError> {
        for (alarm, AlarmScan { unsent_ids, .. }) in self.0.values_mut() {
            if unsent_ids.is_empty()
                || !ledger.try_count_digest(alarm.subject.to_string(), WallTime::now().as_millis())
            {
                continue;
            }
            let (subject, text) = compose_digest(alarm, unsent_ids.len());

            // The recipients in `mail_to` already learn of the first object from the ordinary alarm
            // mail. Send them a count only for further objects: when several ids are unsent, or
            // when the ordinary mail has already been sent.
            let needs_count_mail = unsent_ids.len() > 1
                || mailed_alarms.contains(&AlarmKey {
                    code: Code::AppAlarm,
                    subject: alarm.subject,
                });
            let id_recipients = options.recipients_of(Some(&alarm.name));
            let count_recipients = options
                .to
                .iter()
                .filter(|to| {
                    needs_count_mail && alarm.class.is_some() && !id_recipients.contains(to)
                })
                .cloned()
                .collect();

            let id_lines: String = unsent_ids
                .iter()
                .map(|id| format!("  {}\n", sanitize_header(id)))
                .collect();
            for (recipients, details) in [
                (id_recipients, &*id_lines),
                (
                    count_recipients,
                    "The console lists them under App, Objects.\n",
                ),
            ] {
                let options = options.addressed_to(recipients);
                if !options.to.is_empty() {
                    let text = format!("{text}\n{details}");
                    outbox.queue_text(&options, &subject, text).await?;
                }
            }
            unsent_ids.clear();
        }
        Ok(())
    }
}

/// Returns the subject and the text of a digest.
fn compose_digest(
    AppAlarm {
        name,
        class,
        text,
        to_do,
        ..
    }: &AppAlarm,
    object_count: usize,
) -> (String, String) {
    let raiser_phrase = match (class, object_count) {
        (None, _) => "the app has".to_owned(),
        (Some(class), 1) => format!("1 object of class {class} has"),
        (Some(class), _) => format!("{object_count} objects of class {class} have"),
    };
    (
        format!("Ringfort: {raiser_phrase} raised the alarm {name}"),
        format!("{text}\nTo do: {to_do}\n"),
    )
}

#[cfg(test)]
mod tests {
    use super::{AlarmScan, ObjectIdPage};

    #[test]
    fn an_object_is_reported_once_for_each_time_that_it_raises_the_alarm() {
        let mut scan = AlarmScan::default();
        let pages = [
            ("ab", false),
            ("c", true),
            ("a", false),
            ("cd", true),
            ("abcd", true),
        ];

        let reported_ids = pages.map(|(ids, is_last)| {
            scan.add_page(ObjectIdPage {
                ids: ids.chars().map(String::from).collect(),
                next_cursor: (!is_last).then(Vec::new),
            });
            String::from_iter(std::mem::take(&mut scan.unsent_ids))
        });
        assert_eq!(reported_ids, ["ab", "c", "", "d", "b"]);
    }
}
