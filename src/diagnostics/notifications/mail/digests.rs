//! Mails digests of the alarms that the hosted app defines. A digest reports the app's objects (its
//! stateful instances) that have newly raised one alarm. The recipients in the setting `mail_to`
//! get only the number of objects, and those in `mail_alarms` get the ids.
//!
//! Each periodic call of [`Digests::scan`] reads one page of objects per alarm, so more objects
//! make a full scan take longer, but do not make a call more expensive.

use std::collections::{BTreeMap, BTreeSet};

use super::ledger::MailLedger;
use super::outbox::Outbox;
use ringfort_base::checksum;
use ringfort_base::time::WallTime;
use ringfort_observe::alarm::{AlarmKey, Subject};
use ringfort_proto::alarm_code::Code;
use ringfort_runtime::app_alarms::{AppAlarm, AppAlarms, IdPage};
use ringfort_runtime::error::NodeError;
use ringfort_runtime::settings::mail::{MailOptions, one_line};

/// A scan pauses until the next digest once its unsent ids take this many bytes.
const UNSENT_BYTES_MAX: usize = 1 << 20;

/// The scan of each alarm that is raised or still has unsent ids.
pub(super) struct Digests(BTreeMap<Subject, (AppAlarm, AlarmScan)>);

/// Scans the objects that have raised one alarm, page by page. A round is one pass over all pages.
/// An object is reported if the previous round did not find it.
#[derive(Default)]
struct AlarmScan {
    cursor: Option<Vec<u8>>,
    /// Hashes of the ids that the previous round found and the current round has not yet seen.
    previous_round: BTreeSet<u64>,
    /// Hashes of the ids that the current round has found so far.
    current_round: BTreeSet<u64>,
    /// The ids that wait for the next digest. They are reported even if the alarm ends first.
    unsent: BTreeSet<String>,
}

impl AlarmScan {
    fn add(&mut self, IdPage { ids, next_cursor }: IdPage) {
        for id in ids {
            let hash = checksum::sha256_u64(&[id.as_bytes()]);
            if self.current_round.insert(hash) && !self.previous_round.remove(&hash) {
                self.unsent.insert(id);
            }
        }

        if next_cursor.is_none() {
            self.previous_round = std::mem::take(&mut self.current_round);
        }
        self.cursor = next_cursor;
    }
}

impl Digests {
    pub(super) fn load(ledger: &MailLedger) -> Self {
        let mut scans = BTreeMap::new();
        for (alarm, unsent) in ledger.unsent.iter().cloned() {
            let scan = AlarmScan {
                unsent,
                ..AlarmScan::default()
            };
            scans.insert(alarm.subject, (alarm, scan));
        }
        Self(scans)
    }

    pub(super) fn save(&self, ledger: &mut MailLedger) {
        let scans_with_unsent_ids = self.0.values().filter(|(_, scan)| !scan.unsent.is_empty());
        ledger.unsent = scans_with_unsent_ids
            .map(|(alarm, scan)| (alarm.clone(), scan.unsent.clone()))
            .collect();
    }

    /// Resets the scans of all alarms that are not `raised`, so that their objects count as new
    /// from now on. Unsent ids are retained.
    pub(super) fn reset_scans_except(&mut self, raised: &[AppAlarm]) {
        self.0.retain(|subject, (_, scan)| {
            if raised.iter().any(|alarm| alarm.subject == *subject) {
                return true;
            }
            *scan = AlarmScan {
                unsent: std::mem::take(&mut scan.unsent),
                ..AlarmScan::default()
            };
            !scan.unsent.is_empty()
        });
    }

    pub(super) async fn scan(&mut self, source: &dyn AppAlarms) {
        let raised = source.list();
        self.reset_scans_except(&raised);

        for alarm in raised {
            let (stored_alarm, scan) = self
                .0
                .entry(alarm.subject)
                .or_insert_with(|| (alarm.clone(), AlarmScan::default()));
            *stored_alarm = alarm;
            if scan.unsent.iter().map(String::len).sum::<usize>() >= UNSENT_BYTES_MAX {
                continue;
            }

            match source.objects(stored_alarm, scan.cursor.clone()).await {
                Ok(page) => scan.add(page),
                Err(error) => {
                    tracing::debug!(%error, "the objects of an alarm are read at the next tick")
                }
            }
        }
    }

    /// Queues the digests that are due. `mailed_alarms` holds the alarms that were already mailed
    /// to `mail_to`.
    pub(super) async fn send(
        &mut self,
        outbox: &Outbox,
        options: &MailOptions,
        mailed_alarms: &BTreeSet<AlarmKey>,
        ledger: &mut MailLedger,
    ) -> Result<(), NodeError> {
        for (alarm, AlarmScan { unsent, .. }) in self.0.values_mut() {
            if unsent.is_empty()
                || !ledger.admit_digest(alarm.subject.to_string(), WallTime::now().as_millis())
            {
                continue;
            }
            let (subject, text) = describe(alarm, unsent.len());

            // The ordinary mail about a new alarm already reports one object. A mail with the count
            // is needed only for more objects, or for objects that came after that mail.
            let needs_count_mail = unsent.len() > 1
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

            let ids: String = unsent
                .iter()
                .map(|id| format!("  {}\n", one_line(id)))
                .collect();
            for (recipients, details) in [
                (id_recipients, &*ids),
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
            unsent.clear();
        }
        Ok(())
    }
}

/// Returns the subject and the text of a digest.
fn describe(
    AppAlarm {
        name,
        class,
        text,
        to_do,
        ..
    }: &AppAlarm,
    count: usize,
) -> (String, String) {
    let subject_phrase = match (class, count) {
        (None, _) => "the app has".to_owned(),
        (Some(class), 1) => format!("1 object of class {class} has"),
        (Some(class), _) => format!("{count} objects of class {class} have"),
    };
    (
        format!("Ringfort: {subject_phrase} raised the alarm {name}"),
        format!("{text}\nTo do: {to_do}\n"),
    )
}

#[cfg(test)]
mod tests {
    use super::{AlarmScan, IdPage};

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

        let reported = pages.map(|(ids, is_last)| {
            scan.add(IdPage {
                ids: ids.chars().map(String::from).collect(),
                next_cursor: (!is_last).then(Vec::new),
            });
            String::from_iter(std::mem::take(&mut scan.unsent))
        });
        assert_eq!(reported, ["ab", "c", "", "d", "b"]);
    }
}
