//! Reports each object that raises an alarm of the app. `mail_to` gets their number, and only
//! `mail_alarms` gets their ids. Each tick reads one page of each raised alarm, so many faulty
//! objects take longer and cost no more.

use std::collections::{BTreeMap, BTreeSet};

use super::ledger::Ledger;
use super::outbox::Outbox;
use ringfort_base::checksum;
use ringfort_base::time::WallTime;
use ringfort_observe::alarm::{Key, Subject};
use ringfort_proto::diagnostics::alarm_code::Code;
use ringfort_runtime::app_alarms::{AppAlarm, AppAlarms, IdPage};
use ringfort_runtime::error::NodeError;
use ringfort_runtime::settings::mail::{MailOptions, one_line};

/// With so many bytes of ids, the scan waits for the next digest.
const UNSENT_BYTES_MAX: usize = 1 << 20;

pub(super) struct Digests(BTreeMap<Subject, (AppAlarm, Scan)>);

/// Goes round the objects that have one alarm.
#[derive(Default)]
struct Scan {
    cursor: Option<Vec<u8>>,
    /// Hashes of the ids in the last round, and in this one so far.
    previous: BTreeSet<u64>,
    current: BTreeSet<u64>,
    /// They stay even if their alarm ends.
    unsent: BTreeSet<String>,
}

impl Scan {
    fn add(&mut self, IdPage { ids, next }: IdPage) {
        for id in ids {
            let hash = checksum::sha256_u64(&[id.as_bytes()]);
            if self.current.insert(hash) && !self.previous.remove(&hash) {
                self.unsent.insert(id);
            }
        }

        if next.is_none() {
            self.previous = std::mem::take(&mut self.current);
        }
        self.cursor = next;
    }
}

impl Digests {
    pub(super) fn load(ledger: &Ledger) -> Self {
        let stored = ledger.unsent.iter().cloned();
        Self(
            stored
                .map(|(alarm, unsent)| {
                    (
                        alarm.subject,
                        (
                            alarm,
                            Scan {
                                unsent,
                                ..Scan::default()
                            },
                        ),
                    )
                })
                .collect(),
        )
    }

    pub(super) fn save(&self, ledger: &mut Ledger) {
        let waiting = self.0.values().filter(|(_, scan)| !scan.unsent.is_empty());
        ledger.unsent = waiting
            .map(|(alarm, scan)| (alarm.clone(), scan.unsent.clone()))
            .collect();
    }

    /// Objects of the other alarms count as new from now on. Unsent ids stay.
    pub(super) fn forget_all_but(&mut self, raised: &[AppAlarm]) {
        self.0.retain(|subject, (_, scan)| {
            if raised.iter().any(|alarm| alarm.subject == *subject) {
                return true;
            }
            *scan = Scan {
                unsent: std::mem::take(&mut scan.unsent),
                ..Scan::default()
            };
            !scan.unsent.is_empty()
        });
    }

    pub(super) async fn scan(&mut self, source: &dyn AppAlarms) {
        let raised = source.list();
        self.forget_all_but(&raised);

        for alarm in raised {
            let (known, scan) = self
                .0
                .entry(alarm.subject)
                .or_insert_with(|| (alarm.clone(), Scan::default()));
            *known = alarm;
            if scan.unsent.iter().map(String::len).sum::<usize>() >= UNSENT_BYTES_MAX {
                continue;
            }

            match source.objects(known, scan.cursor.clone()).await {
                Ok(page) => scan.add(page),
                Err(error) => {
                    tracing::debug!(%error, "the objects of an alarm are read at the next tick")
                }
            }
        }
    }

    /// `mailed` has the alarms of which `mail_to` knows.
    pub(super) async fn send(
        &mut self,
        outbox: &Outbox,
        options: &MailOptions,
        mailed: &BTreeSet<Key>,
        ledger: &mut Ledger,
    ) -> Result<(), NodeError> {
        for (alarm, Scan { unsent, .. }) in self.0.values_mut() {
            if unsent.is_empty()
                || !ledger.admit_digest(alarm.subject.to_string(), WallTime::now().as_millis())
            {
                continue;
            }
            let (subject, text) = describe(alarm, unsent.len());

            // The ordinary mail of a new alarm covers its first object.
            let is_news = unsent.len() > 1
                || mailed.contains(&Key {
                    code: Code::AppAlarm,
                    subject: alarm.subject,
                });
            let own = options.recipients_of(Some(&alarm.name));
            let others = options
                .to
                .iter()
                .filter(|to| is_news && alarm.class.is_some() && !own.contains(to))
                .cloned()
                .collect();

            let ids: String = unsent
                .iter()
                .map(|id| format!("  {}\n", one_line(id)))
                .collect();
            for (to, rest) in [
                (own, &*ids),
                (others, "The console lists them under App, Objects.\n"),
            ] {
                let options = options.addressed_to(to);
                if !options.to.is_empty() {
                    outbox
                        .queue(
                            &options,
                            options
                                .text(&subject, format!("{text}\n{rest}"))
                                .map_err(NodeError::Unsuitable)?,
                        )
                        .await?;
                }
            }
            unsent.clear();
        }
        Ok(())
    }
}

/// The subject and the text of a digest.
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
    let who = match (class, count) {
        (None, _) => "the app has".to_owned(),
        (Some(class), 1) => format!("1 object of class {class} has"),
        (Some(class), _) => format!("{count} objects of class {class} have"),
    };
    (
        format!("Ringfort: {who} raised the alarm {name}"),
        format!("{text}\nTo do: {to_do}\n"),
    )
}

#[cfg(test)]
mod tests {
    use super::{IdPage, Scan};

    #[test]
    fn an_object_is_reported_once_for_each_time_that_it_raises_the_alarm() {
        let mut scan = Scan::default();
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
                next: (!is_last).then(Vec::new),
            });
            String::from_iter(std::mem::take(&mut scan.unsent))
        });
        assert_eq!(reported, ["ab", "c", "", "d", "b"]);
    }
}
