//! Creates diagnostics bundles. A bundle is a ZIP file with the state of the whole cluster,
//! including machines that are down. It is meant for support staff who cannot reach the site. Any
//! machine can create one, even with a full disk, because bundles exist only in memory.
//!
//! A bundle consists of JSON documents, called parts (`CollectedPart`). Each part is produced by
//! its own future (`Collector`) with its own deadline, so one failure does not stop the others.

use std::collections::{BTreeMap, VecDeque};
use std::io::{Cursor, Read, Write};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use axum::body::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use ringfort_config::age_key::AgeKey;
use ringfort_runtime::join::join_all;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use zip::write::SimpleFileOptions;
use zip::{CompressionMethod, DateTime, ZipArchive, ZipWriter};

use crate::activity::ActivityCollector;
use crate::alarms::Alarms;
use crate::bundle::documents::Documents;
use crate::bundle::error::{CollectError, PackError};
use crate::bundle::fields::FieldClasses;
use crate::bundle::findings::Findings;
use crate::bundle::manifest::{
    CollectionInfo, SOURCE_ALL_MACHINES, SOURCE_LOCAL_DISK, SOURCE_THIS_MACHINE,
};
use crate::bundle::names::NameRedactor;
use crate::crashes::CrashReports;
use crate::crashes::view::CrashQuery;
use crate::history::series::{Range, Sample};
use crate::history::trends::Trends;
use crate::inside::last_minutes::LastMinutes;
use crate::log_search::{LineView, LogQuery, LogSearch};
use crate::secrets::SecretScanner;
use crate::status::StatusReporter;
use crate::summary::SummaryCollector;
use crate::timeline::{Filter, Timeline};
use ringfort_base::limits::{BUNDLE_CRASH_REPORTS, BUNDLE_LOG_LINES};
use ringfort_base::time::{self, WallTime};
use ringfort_base::{release, schema};
use ringfort_cluster::members::Membership;
use ringfort_proto::access::scope::Need;
use ringfort_proto::control::State;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::control::Control;
use ringfort_runtime::disk::DataDisk;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::settings::Configuration;
use ringfort_runtime::subsystem::Subsystems;
use ringfort_runtime::{Runtime, worker};

mod definitions;
mod documents;
pub(crate) mod error;
mod fields;
mod findings;
pub mod history;
mod manifest;
mod names;
mod report;
pub mod sealed;

/// The name of the summary document. In the ZIP file, all other documents are in `data/`, but the
/// summary is at the top level.
pub(crate) const SUMMARY_DOCUMENT: &str = "summary";
/// The timeout for collecting one part. A hung machine must not delay the data of the others.
const PART_TIMEOUT: Duration = Duration::from_secs(20);
/// How much history a bundle covers.
const BUNDLE_SPAN: Duration = Duration::from_secs(3 * 24 * 3600);
/// Collection of the log stops once its lines reach this total size. The limit is low because a
/// bundle is built in memory and contains each line three times: as JSON, as plain text and in the
/// HTML report.
const BUNDLE_LOG_BYTES_MAX: usize = 32 * 1024 * 1024;
const BUNDLE_BYTES_MAX: usize = 100 * 1024 * 1024;
/// The size limit of a small bundle. Most mail servers accept an attachment of this size, even with
/// the overhead of base64.
const SMALL_BUNDLE_BYTES_MAX: usize = 6 * 1024 * 1024;
/// The number of bundles that stay in memory.
const RECENT_BUNDLES_MAX: usize = 2;

/// Options for creating a bundle.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct BundleOptions {
    /// Whether the bundle must be small enough to send by email.
    pub small: bool,
    /// Whether names and addresses are replaced with pseudonyms.
    pub hide_names: bool,
}

/// A file in a bundle.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct FileView {
    pub path: String,
    pub bytes: usize,
    pub sha256: String,
    /// Where the content comes from: the queried machines, or other files of the bundle.
    pub source: String,
    /// How long it took to collect the file.
    pub took_ms: u64,
    /// Why the file is missing or incomplete.
    pub missing: Option<String>,
}

/// The description of a bundle, without its contents.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Bundle")]
pub struct BundleView {
    pub id: String,
    /// When the bundle was created.
    #[schemars(transform = schema::time)]
    pub made: String,
    pub bytes: usize,
    /// Whether the bundle is encrypted, so that only the vendor can read it.
    pub encrypted: bool,
    pub files: Vec<FileView>,
    /// The real name behind each pseudonym. Empty unless the caller created the bundle or is an
    /// admin.
    pub names: BTreeMap<String, String>,
}

/// A finished bundle in memory.
pub struct Bundle {
    /// The description without the table of pseudonyms, which [`Self::view_for`] adds.
    pub view: BundleView,
    pseudonym_table: BTreeMap<String, String>,
    /// Who created the bundle. `None` if it was created in rescue mode, while the node could not
    /// start. Such a bundle has no pseudonyms.
    creator: Option<Caller>,
    /// The ZIP file. It is encrypted if the vendor's public key is configured.
    pub bytes: Bytes,
    /// The unencrypted ZIP file, for local inspection.
    zip: Bytes,
    /// The problems that the bundle's HTML report diagnoses, as plain text. If the report hides
    /// names, so does this text.
    pub(super) findings_text: String,
    /// The size of the chunks into which the bundle was split when it was last emailed.
    pub(super) email_chunk_bytes: Mutex<Option<usize>>,
}

impl Bundle {
    /// The bundle's description. It includes the table of pseudonyms only if the caller is the
    /// creator or an admin.
    pub fn view_for(&self, caller: &Caller) -> BundleView {
        // Ignore the IP address and the session, because the creator may have reconnected or signed
        // in again.
        let identity_of = |caller: &Caller| Caller {
            client_ip: None,
            session: None,
            ..caller.clone()
        };
        let is_creator = self.creator.as_ref().map(identity_of) == Some(identity_of(caller));
        let names = if is_creator || caller.may(Need::Admin) {
            self.pseudonym_table.clone()
        } else {
            BTreeMap::new()
        };
        BundleView {
            names,
            ..self.view.clone()
        }
    }

    /// The name under which the bundle is downloaded or sent.
    pub fn file_name(&self) -> String {
        let extension = if self.view.encrypted {
            "zip.age"
        } else {
            "zip"
        };
        format!("ringfort-{}.{extension}", self.view.id)
    }

    /// Extracts one file, so that a user can review it before the bundle is sent.
    pub fn extract_file(&self, path: &str) -> Option<Vec<u8>> {
        let mut bytes = Vec::new();
        ZipArchive::new(Cursor::new(&self.zip))
            .ok()?
            .by_name(path)
            .ok()?
            .read_to_end(&mut bytes)
            .ok()?;
        Some(bytes)
    }
}

/// The result of one collector.
struct CollectedPart {
    name: &'static str,
    source: &'static str,
    result: Result<Value, CollectError>,
    took_ms: u64,
}

type Collector<'a> = BoxFuture<'a, Result<Value, CollectError>>;

fn to_document(document: impl Serialize) -> Result<Value, CollectError> {
    Ok(serde_json::to_value(document)?)
}

/// Runs one collector within [`PART_TIMEOUT`].
async fn collect_part(
    name: &'static str,
    source: &'static str,
    collector: Collector<'_>,
) -> CollectedPart {
    let started_at = time::mono();
    let result = tokio::time::timeout(PART_TIMEOUT, collector).await;
    let result = result.unwrap_or(Err(CollectError::Timeout));
    CollectedPart {
        name,
        source,
        result,
        took_ms: time::millis(started_at.elapsed()),
    }
}

/// Creates diagnostics bundles, and retains the last few in memory.
pub struct Bundles {
    cluster: Arc<Cluster>,
    configuration: Arc<Configuration>,
    control: Arc<Control>,
    disk: Arc<DataDisk>,
    subsystems: Subsystems,
    membership: Arc<Membership>,
    log_search: Arc<LogSearch>,
    timeline: Arc<Timeline>,
    crash_reports: Arc<CrashReports>,
    alarms: Arc<Alarms>,
    last_minutes: Arc<LastMinutes>,
    activities: Arc<ActivityCollector>,
    status: Arc<StatusReporter>,
    trends: Arc<Trends>,
    summaries: Arc<SummaryCollector>,
    recent_bundles: Mutex<VecDeque<Arc<Bundle>>>,
    creation_lock: tokio::sync::Mutex<()>,
    /// Guards the local file of pending audit entries. An entry about a bundle waits there while
    /// the audit log is not writable. See [`history`].
    history_lock: Mutex<()>,
    /// Whether the file of pending audit entries may be non-empty. It starts as true, because the
    /// file has not been read yet.
    may_have_pending_audit_entries: AtomicBool,
}

impl Bundles {
    #[expect(
        clippy::too_many_arguments,
        reason = "a subsystem names each of its dependencies"
    )]
    pub fn new(
        runtime: &Runtime,
        subsystems: Subsystems,
        membership: Arc<Membership>,
        log_search: Arc<LogSearch>,
        timeline: Arc<Timeline>,
        crash_reports: Arc<CrashReports>,
        alarms: Arc<Alarms>,
        last_minutes: Arc<LastMinutes>,
        activities: Arc<ActivityCollector>,
        status: Arc<StatusReporter>,
        trends: Arc<Trends>,
        summaries: Arc<SummaryCollector>,
    ) -> Self {
        Self {
            cluster: runtime.cluster.clone(),
            configuration: runtime.configuration.clone(),
            control: runtime.control.clone(),
            disk: runtime.disk.clone(),
            subsystems,
            membership,
            log_search,
            timeline,
            crash_reports,
            alarms,
            last_minutes,
            activities,
            status,
            trends,
            summaries,
            recent_bundles: Mutex::default(),
            creation_lock: tokio::sync::Mutex::default(),
            history_lock: Mutex::default(),
            may_have_pending_audit_entries: AtomicBool::new(true),
        }
    }

    /// The recent bundles of this node, newest first.
    pub fn list(&self) -> Vec<Arc<Bundle>> {
        self.recent_bundles.lock().iter().cloned().collect()
    }

    pub fn get(&self, id: &str) -> Result<Arc<Bundle>, NodeError> {
        let not_found = || NodeError::not_found("bundle", id);
        self.list()
            .into_iter()
            .find(|bundle| bundle.view.id == id)
            .ok_or_else(not_found)
    }

    /// Creates a bundle, and records its creation in the audit log if possible. Fails if the bundle
    /// would contain a secret.
    pub async fn create(
        self: &Arc<Self>,
        caller: &Caller,
        options: BundleOptions,
    ) -> Result<Arc<Bundle>, NodeError> {
        // Create one bundle at a time, because each needs a lot of memory.
        let _guard = self.creation_lock.lock().await;
        let parts = self.collect_parts(options).await;

        let state = self.control.state();
        let documents = parts.iter().filter_map(|part| part.result.as_ref().ok());
        let name_redactor = if options.hide_names {
            NameRedactor::with_pseudonyms(&state, documents)
        } else {
            NameRedactor::Shown
        };
        let secrets = SecretScanner::collect_with_config(
            self.disk.dir(),
            &state,
            &self.configuration.current(),
        );

        let local_name = self.cluster.identity.name.clone();
        let vendor_key = self.configuration.current().support.key.clone();
        let pack_job = move || {
            Ok(pack(
                parts,
                name_redactor,
                &secrets,
                options,
                &local_name,
                vendor_key.as_ref(),
            )?)
        };
        let packed_bundle = worker::run_blocking("packing a bundle", pack_job).await?;
        let bundle = Arc::new(Bundle {
            creator: Some(caller.clone()),
            ..packed_bundle
        });

        self.add_to_recent(&bundle);
        let audit_text = format!(
            "takes diagnostics bundle {}, {} KiB",
            bundle.view.id,
            bundle.view.bytes >> 10
        );
        self.audit_bundle_step(caller, audit_text).await;
        Ok(bundle)
    }

    /// Runs all collectors concurrently.
    async fn collect_parts(self: &Arc<Self>, options: BundleOptions) -> Vec<CollectedPart> {
        let since_ms = (WallTime::now() - BUNDLE_SPAN).as_millis();
        let log_lines_max = if options.small {
            BUNDLE_LOG_LINES / 10
        } else {
            BUNDLE_LOG_LINES
        };
        let crashes_max = if options.small {
            BUNDLE_CRASH_REPORTS / 5
        } else {
            BUNDLE_CRASH_REPORTS
        };

        let timeline_filter = Filter {
            since_ms,
            ..Filter::default()
        };

        let parts: [(&'static str, &'static str, Collector<'_>); _] = [
            (
                "alarms",
                SOURCE_ALL_MACHINES,
                async { to_document(self.alarms.collect_from_all_nodes().await) }.boxed(),
            ),
            (
                SUMMARY_DOCUMENT,
                SOURCE_ALL_MACHINES,
                async { to_document(self.summaries.collect().await) }.boxed(),
            ),
            (
                "status",
                SOURCE_THIS_MACHINE,
                async { to_document(self.status.view()) }.boxed(),
            ),
            (
                "machines",
                SOURCE_ALL_MACHINES,
                self.collect_machines().boxed(),
            ),
            (
                "timeline",
                SOURCE_ALL_MACHINES,
                async { to_document(self.timeline.view(&timeline_filter).await) }.boxed(),
            ),
            (
                "outcomes",
                SOURCE_ALL_MACHINES,
                async { to_document(self.trends.view().await?) }.boxed(),
            ),
            (
                "requests",
                SOURCE_ALL_MACHINES,
                async { to_document(self.trends.cluster_load(&Caller::anonymous(None)).await) }
                    .boxed(),
            ),
            (
                "definitions",
                SOURCE_THIS_MACHINE,
                async { Ok(definitions::to_document(&self.control.state())) }.boxed(),
            ),
            (
                "crashes",
                SOURCE_ALL_MACHINES,
                self.collect_crash_reports(crashes_max).boxed(),
            ),
            (
                "figures",
                SOURCE_ALL_MACHINES,
                self.collect_metrics().boxed(),
            ),
            (
                "log",
                SOURCE_ALL_MACHINES,
                self.collect_log(log_lines_max).boxed(),
            ),
        ];

        let subsystem_parts = self
            .subsystems
            .iter()
            .filter_map(|subsystem| subsystem.bundle_part());
        let mut parts = Vec::from(parts);
        for part in subsystem_parts {
            let source = if part.is_from_all_machines {
                SOURCE_ALL_MACHINES
            } else {
                SOURCE_THIS_MACHINE
            };
            parts.push((part.name, source, part.document.map(Ok).boxed()));
        }

        let parts: Vec<_> = parts
            .into_iter()
            .map(|(name, source, collector)| collect_part(name, source, collector))
            .collect();
        join_all(parts).await
    }

    /// Collects the internal state of each machine. For a machine that is down, collects its last
    /// minutes of activity, as recorded by other machines.
    async fn collect_machines(&self) -> Result<Value, CollectError> {
        let members = self.membership.list();
        let queries = members.iter().map(|member| async {
            let internal_state = self
                .last_minutes
                .internal_state(&member.id.to_string())
                .await;
            match internal_state {
                Ok(view) => json!(view),
                Err(error) => json!({ "name": member.name, "why": error.to_string() }),
            }
        });
        Ok(json!({ "machines": join_all(queries).await }))
    }

    /// Collects up to `count_max` complete crash reports.
    async fn collect_crash_reports(&self, count_max: usize) -> Result<Value, CollectError> {
        let crash_list = self
            .crash_reports
            .collect_matching(&CrashQuery::default())
            .await;
        let reports = crash_list
            .crashes
            .iter()
            .take(count_max)
            .map(|view| self.crash_reports.fetch_report(view.crash.id.as_str()));
        let reports: Vec<_> = join_all(reports)
            .await
            .into_iter()
            .filter_map(Result::ok)
            .collect();

        let has_more = crash_list.crashes.len() > count_max;
        Ok(
            json!({ "crashes": reports, "unheard": crash_list.unheard, "damaged": crash_list.damaged, "more": has_more }),
        )
    }

    /// Collects the requests, errors, latency and free disk space of each machine over the last
    /// [`BUNDLE_SPAN`].
    async fn collect_metrics(self: &Arc<Self>) -> Result<Value, CollectError> {
        let queries = [Range::FifteenMinutes, Range::Day, Range::Week]
            .map(|range| self.activities.clone().collect_from_all(range));
        let histories = join_all(queries).await;
        let since_ms = (WallTime::now() - BUNDLE_SPAN).as_millis();

        let machines = self.control.node_names().into_iter().map(|(node, name)| {
            // `histories` is ordered from fine to coarse resolution. Use coarser samples only for
            // the time that the finer samples do not cover.
            let mut samples: Vec<&Sample> = Vec::new();
            for machine in histories
                .iter()
                .filter_map(|history| history.machines.get(&node))
            {
                let uncovered_range_ms =
                    since_ms..samples.last().map_or(u64::MAX, |oldest| oldest.ended_at_ms);
                let is_needed = |sample: &&Sample| {
                    uncovered_range_ms.contains(&sample.ended_at_ms) && sample.span_ms > 0
                };
                samples.extend(machine.samples.iter().rev().filter(is_needed));
            }

            let points: Vec<_> = samples.into_iter().rev().map(chart_point).collect();
            json!({ "name": name, "points": points })
        });
        Ok(json!({ "machines": machines.collect::<Vec<_>>() }))
    }

    /// Collects the newest lines of the merged log of all machines. Stops at `count_max` lines, a
    /// size limit or a time limit. The limits are checked between pages, so the result may exceed
    /// them by one page.
    async fn collect_log(&self, count_max: usize) -> Result<Value, CollectError> {
        let mut pages = Vec::new();
        let mut line_count = 0;
        let mut text_bytes = 0;
        let mut oldest_key = None;
        let started_at = time::mono();
        let mut unresponsive_machines = BTreeMap::new();
        let mut has_more = true;

        // Use only half of `PART_TIMEOUT`, so that a partial log is returned before the deadline.
        while has_more
            && line_count < count_max
            && text_bytes < BUNDLE_LOG_BYTES_MAX
            && started_at.elapsed() < PART_TIMEOUT / 2
        {
            let query = LogQuery {
                before: oldest_key,
                lines_max: 1000,
                ..LogQuery::default()
            };
            let page = self.log_search.search_page(&query).await?;
            unresponsive_machines.extend(
                page.unresponsive_nodes
                    .into_iter()
                    .map(|machine| (machine.node, machine)),
            );

            has_more = page.next_cursor.is_some();
            let Some(oldest_line) = page.lines.first() else {
                break;
            };
            oldest_key = Some(oldest_line.record.key());
            line_count += page.lines.len();
            let texts = page
                .lines
                .iter()
                .flat_map(|line| line.record.fields.values().chain([&line.record.message]));
            text_bytes += texts.map(String::len).sum::<usize>();
            pages.push(page.lines);
        }

        let lines: Vec<LineView> = pages.into_iter().rev().flatten().collect();
        let state = self.control.state();
        let departed_nodes: Vec<_> = state
            .members
            .keys()
            .filter(|node| state.was_removed(**node))
            .collect();
        Ok(
            json!({ "lines": lines, "silent": Vec::from_iter(unresponsive_machines.into_values()), "departed": departed_nodes, "more": has_more }),
        )
    }

    fn add_to_recent(&self, bundle: &Arc<Bundle>) {
        let mut recent_bundles = self.recent_bundles.lock();
        recent_bundles.push_front(Arc::clone(bundle));
        recent_bundles.truncate(RECENT_BUNDLES_MAX);
    }
}

/// Converts a sample to a point of the report's charts.
fn chart_point(sample: &Sample) -> Value {
    let (requests, errors) = (sample.request_count(), sample.failed_count());
    let p99_us = sample
        .operations
        .iter()
        .filter_map(|operation| operation.p99_us)
        .max();

    json!({ "at": time::rfc3339(sample.ended_at_ms), "requests": requests, "errors": errors, "seconds": sample.span_ms / 1000,
        "requests_per_s": sample.per_second(requests), "failed_per_s": sample.per_second(errors), "p99_us": p99_us,
        "disk_free": sample.disk_free_bytes })
}

/// Creates a bundle from documents that were read from the local disk, for use while the node is
/// not running.
pub(super) fn pack_offline(
    documents: Vec<(&'static str, Result<Value, CollectError>)>,
    data_dir: &Path,
    options: BundleOptions,
    machine_name: &str,
    vendor_key: Option<&AgeKey>,
) -> Result<Bundle, PackError> {
    let parts = documents
        .into_iter()
        .map(|(name, result)| CollectedPart {
            name,
            source: SOURCE_LOCAL_DISK,
            result,
            took_ms: 0,
        })
        .collect();
    pack(
        parts,
        NameRedactor::Shown,
        &SecretScanner::collect(data_dir, &State::default(), &[]),
        options,
        machine_name,
        vendor_key,
    )
}

/// Redacts the parts, renders the report, and packs all files into a ZIP file. Fails if a file
/// contains one of the `secrets`.
fn pack(
    parts: Vec<CollectedPart>,
    mut name_redactor: NameRedactor,
    secrets: &SecretScanner,
    options: BundleOptions,
    machine_name: &str,
    vendor_key: Option<&AgeKey>,
) -> Result<Bundle, PackError> {
    let field_classes = FieldClasses::declared();
    let now_ms = WallTime::now().as_millis();

    let mut documents = BTreeMap::new();
    let mut collection_infos = BTreeMap::new();
    for part in parts {
        let failure =
            part.result.as_ref().err().map(|error| {
                name_redactor.redact_text(&fields::without_secrets(&error.to_string()))
            });
        let collection_info = CollectionInfo {
            source: part.source,
            took_ms: part.took_ms,
            failure,
        };
        collection_infos.insert(part.name, collection_info);

        if let Ok(mut document) = part.result {
            if part.source == SOURCE_THIS_MACHINE
                && let Some(object) = document.as_object_mut()
            {
                object.insert("as_seen_by".to_owned(), machine_name.into());
            }
            field_classes.redact(&mut document, &mut name_redactor);
            documents.insert(part.name, document);
        }
    }

    let machine_name = name_redactor.redact_text(machine_name);
    let bytes_max = if options.small {
        SMALL_BUNDLE_BYTES_MAX
    } else {
        BUNDLE_BYTES_MAX
    };

    // Repeat with a shorter log until the bundle fits, or the log cannot shrink further.
    loop {
        let files = manifest::build_files(&documents, &collection_infos, &machine_name, now_ms)?;
        if let Some((path, secret_description)) = files
            .iter()
            .find_map(|(view, bytes)| Some((&view.path, secrets.find(bytes)?)))
        {
            return Err(PackError::ContainsSecret {
                path: path.clone(),
                what: secret_description,
            });
        }

        let file_views: Vec<FileView> = files.iter().map(|(view, _)| view.clone()).collect();
        let manifest = json!({ "format": 1, "made": time::rfc3339(now_ms), "by": machine_name, "release": release::own(), "files": file_views });
        let manifest = serde_json::to_vec_pretty(&manifest)?;
        let non_empty_files = files.iter().filter(|(_, bytes)| !bytes.is_empty());
        let zip = zip_files(
            non_empty_files.map(|(view, bytes)| (view.path.as_str(), &bytes[..])),
            &manifest,
            now_ms,
        )?;
        if zip.len() > bytes_max && halve_log(&mut documents).is_some() {
            continue;
        }

        let id = format!("{}-{now_ms}", machine_name.replace(' ', "-"));
        let zip = Bytes::from(zip);
        let ciphertext = vendor_key
            .map(|key| sealed::encrypt(key, &zip))
            .transpose()?;
        let is_encrypted = ciphertext.is_some();
        let bytes = ciphertext.map_or_else(|| zip.clone(), Bytes::from);

        let created_at = time::rfc3339(now_ms);
        let pseudonym_table = name_redactor.pseudonym_table();
        let view = BundleView {
            id,
            made: created_at,
            bytes: bytes.len(),
            encrypted: is_encrypted,
            files: file_views,
            names: BTreeMap::new(),
        };
        let findings_text = Findings::of(&documents).to_string();
        return Ok(Bundle {
            view,
            pseudonym_table,
            creator: None,
            bytes,
            zip,
            findings_text,
            email_chunk_bytes: Mutex::default(),
        });
    }
}

/// Drops the older half of the log lines, because the log is the least useful of the large
/// documents. Returns `None` and drops nothing if the log has at most 100 lines.
fn halve_log(documents: &mut Documents) -> Option<()> {
    let log = documents.get_mut("log")?.as_object_mut()?;
    let lines = log
        .get_mut("lines")?
        .as_array_mut()
        .filter(|lines| lines.len() > 100)?;
    lines.drain(..lines.len() / 2);
    log.insert("more".to_owned(), true.into());
    Some(())
}

/// Converts a time to a ZIP date. ZIP dates have no time zone, so the date is in UTC, like all
/// other times in a bundle. Returns `None` for a year that ZIP cannot represent.
fn zip_date(wall_ms: u64) -> Option<DateTime> {
    let text = time::rfc3339(wall_ms);
    let two_digits = |offset: usize| text.get(offset..offset + 2)?.parse::<u8>().ok();
    let year = text.get(..4)?.parse().ok()?;
    DateTime::from_date_and_time(
        year,
        two_digits(5)?,
        two_digits(8)?,
        two_digits(11)?,
        two_digits(14)?,
        two_digits(17)?,
    )
    .ok()
}

fn zip_files<'f>(
    files: impl Iterator<Item = (&'f str, &'f [u8])>,
    manifest: &'f [u8],
    now_ms: u64,
) -> Result<Vec<u8>, PackError> {
    let mut zip = ZipWriter::new(Cursor::new(Vec::new()));
    let options = SimpleFileOptions::default()
        .compression_method(CompressionMethod::Deflated)
        .unix_permissions(0o600);
    let options = options.last_modified_time(zip_date(now_ms).unwrap_or_default());

    for (path, bytes) in [("manifest.json", manifest)].into_iter().chain(files) {
        zip.start_file(path, options)?;
        zip.write_all(bytes)?;
    }
    Ok(zip.finish()?.into_inner())
}

#[cfg(test)]
mod tests {
    use std::io::Cursor;

    use zip::{DateTime, ZipArchive};

    #[test]
    fn zip_entries_carry_the_creation_time_or_a_default_if_it_is_out_of_range() {
        let entry_date = |now_ms: u64| {
            let bytes = super::zip_files(
                std::iter::once(("report.html", b"page".as_slice())),
                b"{}",
                now_ms,
            )
            .unwrap();
            let mut zip = ZipArchive::new(Cursor::new(bytes)).unwrap();
            zip.by_name("report.html").unwrap().last_modified()
        };
        assert_eq!(
            entry_date(1_795_188_990_123),
            Some(DateTime::from_date_and_time(2026, 11, 20, 15, 36, 30).unwrap())
        );
        assert_eq!(entry_date(0), Some(DateTime::default()));
    }
}
