//! Sends mail through the customer's SMTP relay. Mails are queued on disk until the relay accepts
//! them. One live machine is chosen to mail the alarms of the whole cluster. Support bundles
//! (archives of diagnostic data) can be mailed to the vendor too, for customers who allow no other
//! outgoing traffic.

use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use lettre::message::header::{ContentTransferEncoding, ContentType, ContentTypeErr};
use lettre::message::{Attachment, Body, MultiPart, SinglePart};
use parking_lot::Mutex;
use ringfort_base::time::{self, WallTime};
use ringfort_observe::alarm::Subject;
use ringfort_proto::alarm_code::Code;
use ringfort_proto::privacy::mark_private;

use crate::alarms::Alarms;
use crate::bundle::{Bundle, Bundles};
use crate::crashes;
use crate::history::availability::Availability;
use crate::notifications::mail::digests::Digests;
use crate::notifications::mail::ledger::MailLedger;
use crate::notifications::mail::outbox::Outbox;
use crate::notifications::mail::relay::{Relay, RelayFailure};
use ringfort_observe::alarm::{Alarm, AlarmKey};
use ringfort_observe::crash::Short;
use ringfort_runtime::app_alarms::AppAlarms;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::clock::WallClock;
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::control::Control;
use ringfort_runtime::disk::DataDisk;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::settings::Configuration;
use ringfort_runtime::settings::mail::{MailError, MailOptions, sanitize_header};
use ringfort_runtime::worker::{Wake, Worker};
use ringfort_runtime::{Runtime, worker};

mod digests;
mod ledger;
pub mod outbox;
mod queue;
pub(crate) mod relay;
mod vendor;

/// Why a mail could not be composed, or why sending it directly (without the queue) failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SendError {
    #[error("`mail_to` is not set")]
    NoRecipients,
    #[error("it cannot be encoded")]
    AttachmentEncoding,
    #[error(transparent)]
    ContentType(#[from] ContentTypeErr),
    #[error(transparent)]
    Compose(#[from] MailError),
    /// Mail is paused because the login at the relay failed.
    #[error("mail is paused: {why}")]
    Paused { why: String },
    #[error(transparent)]
    Relay(#[from] RelayFailure),
    #[error("the mail to {to} was not taken: {source}")]
    NotAccepted { to: String, source: RelayFailure },
}

impl From<SendError> for NodeError {
    fn from(error: SendError) -> Self {
        Self::Unprocessable(error.to_string())
    }
}

/// One mail carries at most this many bytes of a file. Even after base64 encoding, the mail stays
/// below the 10 MB that most relays accept.
const MAIL_PART_BYTES_MAX: usize = 7 * 1000 * 1000;
/// The minimum part size when a bundle is split over several mails. It keeps even the largest
/// bundle below 1,000 parts, and applies even if the relay announces a lower size limit.
const MAIL_PART_BYTES_MIN: usize = 128 * 1024;
/// When a machine takes over the mailing of alarms, it mails the alarms that began at most this
/// long ago. The machine that had this role before may have missed them.
const HANDOVER_WINDOW: Duration = Duration::from_secs(120);

const MAIL_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// The interval between scans for new crash reports. Each scan reads all reports.
const CRASH_SCAN_INTERVAL: Duration = Duration::from_secs(60);
/// The timeout for each SMTP reply while querying the relay's size limit. It is short, because a
/// user is waiting.
const SIZE_QUERY_TIMEOUT: Duration = Duration::from_secs(5);
/// This many bytes of a mail are reserved for headers, including those that relays add.
const HEADER_RESERVE_BYTES: usize = 16 * 1024;

/// What this machine has already mailed, and when the periodic mails are due.
pub struct MailState {
    mailed_alarms: BTreeSet<AlarmKey>,
    digests: Digests,
    ledger: MailLedger,
    next_crash_scan_at: Instant,
    /// The number of the current week, from [`week_of`]. The weekly status mail is due when this
    /// number advances.
    week: u64,
}

/// Mails alarms, and sends support bundles to the vendor.
pub struct Mailer {
    pub(crate) clock: Arc<WallClock>,
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) configuration: Arc<Configuration>,
    pub(crate) control: Arc<Control>,
    pub(crate) disk: Arc<DataDisk>,
    pub(crate) outbox: Arc<Outbox>,
    pub(crate) availability: Arc<Availability>,
    pub(crate) alarms: Arc<Alarms>,
    pub(crate) bundles: Arc<Bundles>,
    app_alarms: Arc<dyn AppAlarms>,
    /// For each queued bundle mail, by file path: the caller that sent it, and the bundle's id.
    /// Both are needed for the audit entry if the relay rejects the mail.
    bundle_mails: Mutex<BTreeMap<PathBuf, (Caller, String)>>,
}

impl Mailer {
    pub fn new(
        runtime: &Runtime,
        outbox: Arc<Outbox>,
        availability: Arc<Availability>,
        alarms: Arc<Alarms>,
        bundles: Arc<Bundles>,
        app_alarms: Arc<dyn AppAlarms>,
    ) -> Self {
        Self {
            clock: runtime.clock.clone(),
            cluster: runtime.cluster.clone(),
            configuration: runtime.configuration.clone(),
            control: runtime.control.clone(),
            disk: runtime.disk.clone(),
            outbox,
            availability,
            alarms,
            bundles,
            app_alarms,
            bundle_mails: Mutex::default(),
        }
    }

    /// Sends a test mail immediately, without the queue. An error contains the relay's reply.
    pub async fn send_test_mail(&self) -> Result<(), NodeError> {
        self.control.state().check_not_restored_copy()?;
        let settings = self.configuration.current();
        let no_relay_error =
            || NodeError::Unprocessable("`mail_server` is not set; nothing was sent".to_owned());
        self.outbox
            .send_test_mail(
                settings.mail.as_ref().ok_or_else(no_relay_error)?,
                &self.cluster.identity.name,
            )
            .await
            .map(drop)
            .map_err(|error| NodeError::Unprocessable(error.to_string()))
    }

    /// Queues a support bundle as a mail attachment, split over several mails if it is too large
    /// for one. With `only_part`, queues only the part with that number.
    pub(crate) async fn mail_bundle(
        &self,
        caller: &Caller,
        bundle_id: &str,
        only_part: Option<usize>,
    ) -> Result<(), NodeError> {
        let settings = self.configuration.current();
        let bundle = self.bundles.get(bundle_id)?;
        let not_configured_message =
            "neither `support_url` nor `mail_server` with `support_mail` is set; nothing was sent";
        let options = settings
            .mail
            .as_ref()
            .and_then(|mail| mail.for_bundles(&settings.support));
        let options =
            options.ok_or_else(|| NodeError::Unprocessable(not_configured_message.to_owned()))?;
        if let Some(why) = self.outbox.pause_reason() {
            return Err(NodeError::Unprocessable(format!(
                "mail is paused: {why}; nothing was sent"
            )));
        }

        let size_limit =
            Relay::with_session(&options, SIZE_QUERY_TIMEOUT, |relay| Ok(relay.size_limit()))
                .await
                .ok()
                .flatten();
        let part_bytes = {
            // A resent part must have the same size as the parts that were sent before.
            let mut stored_part_bytes = bundle.email_chunk_bytes.lock();
            let bytes = only_part
                .and(*stored_part_bytes)
                .unwrap_or_else(|| part_bytes_for(size_limit, bundle.findings_text.len()));
            *stored_part_bytes.insert(bytes)
        };

        let part_count = bundle.bytes.len().div_ceil(part_bytes);
        if only_part.is_some_and(|part_number| !(1..=part_count).contains(&part_number)) {
            return Err(NodeError::Unprocessable(format!(
                "its parts have the numbers 1 to {part_count}; nothing was sent"
            )));
        }

        let part_numbers = match only_part {
            Some(part_number) => part_number..=part_number,
            None => 1..=part_count,
        };
        for part_number in part_numbers {
            let compose_options = options.clone();
            let bundle = Arc::clone(&bundle);
            let compose_part = move || {
                Ok(compose_bundle_part(
                    &compose_options,
                    &bundle,
                    part_bytes,
                    part_number,
                )?)
            };
            let files = self
                .outbox
                .queue(
                    &options,
                    worker::run_blocking("writing a mail", compose_part).await?,
                )
                .await?;

            self.bundle_mails.lock().extend(
                files
                    .into_iter()
                    .map(|file| (file, (caller.clone(), bundle_id.to_owned()))),
            );
        }
        self.outbox.mail_ready.notify_one();

        let part_text = only_part
            .map(|part_number| format!(", part {part_number} of {part_count},"))
            .unwrap_or_default();
        self.bundles
            .audit_bundle_step(
                caller,
                format!(
                    "mails diagnostics bundle {bundle_id}{part_text} to {}",
                    mark_private(&options.to.join(", "))
                ),
            )
            .await;
        Ok(())
    }

    async fn audit_rejected_bundles(&self, rejected_mails: Vec<(PathBuf, String)>) {
        let mut rejected_bundles = BTreeMap::new();
        for (file, why) in rejected_mails {
            let bundle_mail = self.bundle_mails.lock().remove(&file);
            if let Some((caller, bundle_id)) = bundle_mail {
                rejected_bundles.insert(bundle_id, (caller, why));
            }
        }

        for (bundle_id, (caller, why)) in rejected_bundles {
            self.bundles
                .audit_bundle_step(
                    &caller,
                    format!("fails to mail diagnostics bundle {bundle_id}: {why}"),
                )
                .await;
        }

        self.bundle_mails
            .lock()
            .retain(|_, (_, bundle_id)| self.bundles.get(bundle_id).is_ok());
    }

    /// Queues the digests that are due. A digest is a mail about the objects of the hosted app that
    /// have newly raised one app-defined alarm.
    async fn queue_digests(
        &self,
        options: &MailOptions,
        MailState {
            mailed_alarms,
            digests,
            ledger,
            ..
        }: &mut MailState,
    ) {
        if self.cluster.runs_singleton_work()
            && !(options.to.is_empty() && options.alarm_recipients.is_empty())
        {
            digests.scan(&*self.app_alarms).await;
        } else {
            digests.reset_scans_except(&[]);
        }

        let previous_ledger = ledger.clone();
        if let Err(error) = digests
            .queue_due(&self.outbox, options, mailed_alarms, ledger)
            .await
        {
            tracing::warn!(%error, "an alarm of the app could not be mailed");
        }
        digests.save(ledger);
        if *ledger != previous_ledger {
            self.save_ledger(ledger.clone()).await;
        }
    }

    async fn queue_due_mails(&self, options: &MailOptions, state: &mut MailState) {
        let MailState {
            mailed_alarms,
            ledger,
            next_crash_scan_at,
            week,
            ..
        } = state;
        let previous_ledger = ledger.clone();
        if let Err(error) = self.mail_alarms(options, mailed_alarms, ledger).await {
            tracing::warn!(%error, "an alarm could not be mailed");
            worker::record_error(&error);
        }

        if time::mono() >= *next_crash_scan_at {
            *next_crash_scan_at = time::mono() + CRASH_SCAN_INTERVAL;
            if let Err(error) = self.mail_crashes(options, ledger).await {
                tracing::warn!(%error, "a crash could not be mailed");
                worker::record_error(&error);
            }
        }
        if *ledger != previous_ledger {
            self.save_ledger(ledger.clone()).await;
        }

        let previous_week = std::mem::replace(week, week_of(WallTime::now().as_millis()));
        // If the week advanced by more than one, the clock has jumped and no mail is due.
        if previous_week + 1 == *week
            && options.sends_weekly_mail
            && let Err(error) = self.mail_weekly_status(options).await
        {
            tracing::warn!(%error, "the weekly mail could not be written");
            worker::record_error(&error);
        }
    }

    /// Queues one mail for all new alarms.
    async fn mail_alarms(
        &self,
        options: &MailOptions,
        mailed_keys: &mut BTreeSet<AlarmKey>,
        ledger: &mut MailLedger,
    ) -> Result<(), NodeError> {
        let alarms = self.alarms.unmerged_alarms();
        mailed_keys.retain(|key| alarms.iter().any(|alarm| alarm.key() == *key));

        if !self.cluster.runs_singleton_work() {
            // Another machine mails the alarms, and may die before it has sent the recent ones. So
            // mark only the alarms older than `HANDOVER_WINDOW` as mailed. If this machine takes
            // over, it then mails the recent ones.
            let cutoff_ms = (WallTime::now() - HANDOVER_WINDOW).as_millis();
            mailed_keys.extend(
                alarms
                    .iter()
                    .filter(|alarm| alarm.since_ms < cutoff_ms)
                    .map(Alarm::key),
            );
            return Ok(());
        }

        // Skip this machine's own `MailFailing` alarm. A mail about it would arrive only after mail
        // works again.
        let local_mail_failure = AlarmKey {
            code: Code::MailFailing,
            subject: Subject::Node(self.cluster.identity.node),
        };
        let alarms: Vec<Alarm> = alarms
            .into_iter()
            .filter(|alarm| alarm.key() != local_mail_failure)
            .collect();
        if alarms
            .iter()
            .all(|alarm| mailed_keys.contains(&alarm.key()))
        {
            return Ok(());
        }

        // A new alarm needs no mail if an alarm with the same cause was already mailed.
        let (mailed_alarms, mut new_alarms): (Vec<_>, Vec<_>) = self
            .alarms
            .fetch_alarm_details(alarms)
            .await
            .into_iter()
            .partition(|alarm| mailed_keys.contains(&alarm.key()));
        mailed_keys.extend(
            new_alarms
                .extract_if(.., |alarm| {
                    mailed_alarms
                        .iter()
                        .any(|mailed| mailed.has_same_cause_as(alarm))
                })
                .map(|alarm| alarm.key()),
        );

        let new_keys: Vec<AlarmKey> = new_alarms.iter().map(Alarm::key).collect();
        let new_alarms = self.alarms.merge_shared_alarms(new_alarms);
        let Some(first_alarm) = new_alarms.first() else {
            return Ok(());
        };

        let machine = first_alarm
            .node
            .and_then(|node| self.control.node_names().remove(&node))
            .unwrap_or_else(|| "the cluster".to_owned());
        let subject = format!("Ringfort: {machine} {}", first_alarm.code.description());
        if self
            .mail_within_limit(options, ledger, &subject, describe_alarms(&new_alarms))
            .await?
        {
            mailed_keys.extend(new_keys);
        }
        Ok(())
    }

    /// Queues one mail for each distinct cause of this machine's crashes. A machine that does not
    /// restart sends no such mail, but its peers raise an alarm that it is down.
    async fn mail_crashes(
        &self,
        options: &MailOptions,
        ledger: &mut MailLedger,
    ) -> Result<(), NodeError> {
        let mut crashes = crashes::list_stored_reports(self.disk.dir()).await?.reports;
        crashes.retain(|crash| crash.node == self.cluster.identity.node);

        for Short {
            id,
            name,
            at,
            reason,
            fingerprint,
            ..
        } in ledger.unhandled_crashes(crashes, WallTime::now().as_millis())
        {
            let subject = format!("Ringfort: {name} has a new crash report");
            let text = format!(
                "{name} at {at}: {reason}\n`ringfort crashes` has report {}. The same cause brings no further mail.\n",
                id.as_str()
            );

            if ledger.mailed_fingerprints.contains(&fingerprint)
                || self
                    .mail_within_limit(options, ledger, &subject, text)
                    .await?
            {
                ledger.mailed_fingerprints.insert(fingerprint);
                ledger.handled_report_ids.insert(id);
            }
        }
        Ok(())
    }

    /// Queues a mail, unless the hourly mail limit is reached. Returns whether the mail was queued.
    async fn mail_within_limit(
        &self,
        options: &MailOptions,
        ledger: &mut MailLedger,
        subject: &str,
        text: String,
    ) -> Result<bool, NodeError> {
        let footer = match ledger.remaining_this_hour(WallTime::now().as_millis()) {
            0 => return Ok(false),
            1 => "\nThis is the last mail of this hour. `ringfort status` has all alarms.\n",
            _ => "",
        };

        self.outbox
            .queue_text(options, subject, text + footer)
            .await?;
        ledger.count_mail();
        Ok(true)
    }

    async fn save_ledger(&self, ledger: MailLedger) {
        let directory = self.outbox.directory.clone();
        let task_name = "recording what was mailed";
        let write_ledger = move || ledger.write(&directory);
        if let Err(error) = worker::run_blocking_io(task_name, write_ledger).await {
            tracing::warn!(%error, "a mail may come again after a restart");
        }
    }

    /// Queues the weekly status mail, even if all is well.
    async fn mail_weekly_status(&self, options: &MailOptions) -> Result<(), NodeError> {
        if !self.cluster.runs_singleton_work() {
            return Ok(());
        }

        let alarms = self.alarms.list_with_details().await;
        let node_names = self.control.node_names();
        let reachable_names = self
            .cluster
            .reachable_nodes()
            .into_iter()
            .filter_map(|node| node_names.get(&node).cloned())
            .collect::<Vec<_>>();

        let subject = match alarms.len() {
            0 => "Ringfort: all is well".to_owned(),
            1 => "Ringfort: one alarm".to_owned(),
            count => format!("Ringfort: {count} alarms"),
        };
        let text = format!(
            "{}\n{}\nMachines that are up: {}.\nThis mail comes each Monday while mail works.\n",
            describe_alarms(&alarms),
            self.availability.view().await,
            reachable_names.join(", ")
        );

        self.outbox.queue_text(options, &subject, text).await
    }
}

/// Returns the number of the week that contains `wall_ms`. Weeks begin on Monday at 8:00 UTC.
fn week_of(wall_ms: u64) -> u64 {
    const FIRST_MONDAY_MS: u64 = (4 * 24 + 8) * 3_600_000;
    wall_ms.saturating_sub(FIRST_MONDAY_MS) / (7 * 24 * 3_600_000)
}

fn describe_alarms(alarms: &[Alarm]) -> String {
    if alarms.is_empty() {
        return "No alarm is raised.\n".to_owned();
    }

    let describe = |alarm: &Alarm| {
        let since = time::rfc3339(alarm.since_ms);
        format!("{}\nSince {since}.\nTo do: {}\n", alarm.cause, alarm.to_do)
    };
    alarms.iter().map(describe).collect::<Vec<_>>().join("\n")
}

/// Returns how many bytes of a file to put into one mail that also has `text_bytes` of text. Base64
/// encodes 57 bytes as a line of 78 bytes.
///
/// The result is at least `MAIL_PART_BYTES_MIN`. It is at most `MAIL_PART_BYTES_MAX` even if the
/// relay's `size_limit` allows more, because servers behind the relay may accept less.
fn part_bytes_for(size_limit: Option<usize>, text_bytes: usize) -> usize {
    let capacity_within = |size_limit: usize| {
        (size_limit.saturating_sub(HEADER_RESERVE_BYTES) / 78 * 57).saturating_sub(text_bytes)
    };
    size_limit
        .map_or(MAIL_PART_BYTES_MAX, capacity_within)
        .clamp(MAIL_PART_BYTES_MIN, MAIL_PART_BYTES_MAX)
}

/// Builds the mail for one part of a bundle. `part_number` counts from 1.
fn compose_bundle_part(
    options: &MailOptions,
    bundle: &Bundle,
    part_bytes: usize,
    part_number: usize,
) -> Result<Vec<u8>, SendError> {
    let mut file_name = bundle.file_name();

    let part_count = bundle.bytes.len().div_ceil(part_bytes);
    let mut text = if part_number == 1 && !bundle.view.encrypted {
        bundle.findings_text.clone()
    } else {
        String::new()
    };
    if part_count > 1 {
        file_name += &format!(".part{part_number:03}of{part_count:03}");
        text += &format!(
            "This is part {part_number} of {part_count}: `ringfort bundle open` takes all of them together.\n"
        );
    }

    let part = bundle
        .bytes
        .chunks(part_bytes)
        .nth(part_number - 1)
        .unwrap_or_default()
        .to_vec();
    let multipart_body = MultiPart::mixed()
        .singlepart(SinglePart::plain(text))
        .singlepart(build_attachment(&file_name, part)?);
    let subject = format!(
        "Ringfort: bundle {} ({part_number}/{part_count})",
        bundle.view.id
    );
    Ok(options.compose(&subject, multipart_body)?)
}

fn build_attachment(name: &str, bytes: Vec<u8>) -> Result<SinglePart, SendError> {
    let body = Body::new_with_encoding(bytes, ContentTransferEncoding::Base64)
        .map_err(|_bytes| SendError::AttachmentEncoding)?;
    let binary_type = ContentType::parse("application/octet-stream")?;
    Ok(Attachment::new(sanitize_header(name)).body(body, binary_type))
}

/// Mails alarms and sends queued mail.
impl Worker<Option<MailState>> for Mailer {
    const NAME: &str = "mail";

    async fn work(self: &Arc<Self>, loaded_state: &mut Option<MailState>) -> Wake {
        let settings = self.configuration.current();
        let Some(options) = &settings.mail else {
            self.outbox.clear_failures();
            return Wake::SettingsChange;
        };
        let Some(state) = loaded_state else {
            let directory = self.outbox.directory.clone();
            let ledger =
                worker::run_blocking("looking for mail", move || Ok(MailLedger::read(&directory)));
            let ledger = ledger.await.unwrap_or_default();
            *loaded_state = Some(MailState {
                mailed_alarms: BTreeSet::new(),
                digests: Digests::load(&ledger),
                ledger,
                next_crash_scan_at: time::mono(),
                week: week_of(WallTime::now().as_millis()),
            });
            return Wake::Now;
        };

        self.queue_digests(options, state).await;
        if !options.to.is_empty() {
            self.queue_due_mails(options, state).await;
        }
        let send_future = self.outbox.send_queued(
            options,
            self.clock.time_for_removal(),
            self.cluster.runs_singleton_work(),
        );
        self.audit_rejected_bundles(send_future.await).await;
        Wake::SettingsChangeOrTick(MAIL_CHECK_INTERVAL)
    }

    async fn signal(&self, _: &mut Option<MailState>) {
        self.outbox.mail_ready.notified().await;
    }
}

#[cfg(test)]
mod tests {
    use super::week_of;

    #[test]
    fn a_week_begins_on_monday_at_0800_utc() {
        // 2026-12-21 08:00:00 UTC, a Monday.
        let monday_ms = 1_797_840_000_000;
        assert_eq!(week_of(monday_ms - 1) + 1, week_of(monday_ms));
        assert_eq!(week_of(monday_ms), week_of(monday_ms + 7 * 86_400_000 - 1));
    }
}
