//! A diagnostics bundle: the state of the whole cluster in one ZIP file, for people who cannot
//! reach the site. Any machine can make it, and it also covers machines that are gone. Each part
//! has its own deadline, and a failed part is reported without stopping the rest. Bundles are made
//! and kept in memory, so that a full disk does not matter.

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

use crate::activity::Activities;
use crate::alarms::Alarms;
use crate::bundle::documents::Documents;
use crate::bundle::error::{CollectError, PackError};
use crate::bundle::fields::Fields;
use crate::bundle::findings::Findings;
use crate::bundle::manifest::{ALL_MACHINES, LOCAL_DISK, Origin, THIS_MACHINE};
use crate::bundle::names::Names;
use crate::crashes::CrashReports;
use crate::crashes::view::CrashQuery;
use crate::history::series::{Range, Sample};
use crate::history::trends::Trends;
use crate::inside::last_minutes::LastMinutes;
use crate::log_search::{LineView, LogQuery, LogSearch};
use crate::secrets::Secrets;
use crate::status::StatusReporter;
use crate::summary::Summaries;
use crate::timeline::{Filter, Timeline};
use ringfort_base::limits::{BUNDLE_CRASHES, BUNDLE_LOG_LINES};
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

/// The one document that lies outside `data/`.
pub(crate) const SUMMARY: &str = "summary";
/// The deadline of one part. A hung machine must not hold back the data of the others.
const PART_TIMEOUT: Duration = Duration::from_secs(20);
/// How much history a bundle covers.
const BUNDLE_SPAN: Duration = Duration::from_secs(3 * 24 * 3600);
/// The most bytes of log lines in a bundle. A bundle contains each line three times, and is made in
/// memory.
const BUNDLE_LOG_BYTES: usize = 32 * 1024 * 1024;
const BUNDLE_BYTES_MAX: usize = 100 * 1024 * 1024;
/// The size limit of a small bundle. Most mail servers accept this size after base64 encoding.
const SMALL_BUNDLE_BYTES_MAX: usize = 6 * 1024 * 1024;
/// The number of bundles that stay in memory.
const BUNDLES_KEPT: usize = 2;

/// Options for making a bundle.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct BundleOptions {
    /// Whether the bundle must be small enough for a mail.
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
    /// The machines that were queried for the file, or the files that it is made from.
    pub source: String,
    /// How long it took to collect.
    pub took_ms: u64,
    /// Why it is missing or incomplete.
    pub missing: Option<String>,
}

/// The description of a bundle, without its contents.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Bundle")]
pub struct BundleView {
    pub id: String,
    #[schemars(transform = schema::time)]
    pub made: String,
    pub bytes: usize,
    /// Whether the bundle is encrypted, so that only the vendor can read it.
    pub encrypted: bool,
    pub files: Vec<FileView>,
    /// What the pseudonyms stand for. Only the maker and admins see this, and it is empty for
    /// others.
    pub names: BTreeMap<String, String>,
}

/// A finished bundle in memory.
pub struct Bundle {
    /// The description without the table of pseudonyms, which [`Self::view_for`] adds.
    pub view: BundleView,
    names: BTreeMap<String, String>,
    /// Who made the bundle. It is `None` in the rescue console, which hides no names.
    maker: Option<Caller>,
    /// The ZIP file, encrypted to the vendor's key if there is one.
    pub bytes: Bytes,
    /// The unencrypted ZIP file, for local inspection.
    zip: Bytes,
    /// The first section of its report as text, with the same pseudonyms.
    pub(super) findings: String,
    /// The part size with which it was last mailed.
    pub(super) part_bytes: Mutex<Option<usize>>,
}

impl Bundle {
    /// The view, with the table of pseudonyms if the caller is the maker or an admin.
    pub fn view_for(&self, caller: &Caller) -> BundleView {
        // The maker may come back from another address, or in another session.
        let identity = |caller: &Caller| Caller {
            from: None,
            session: None,
            ..caller.clone()
        };
        let is_maker = self.maker.as_ref().map(identity) == Some(identity(caller));
        let names = if is_maker || caller.may(Need::Admin) {
            self.names.clone()
        } else {
            BTreeMap::new()
        };
        BundleView {
            names,
            ..self.view.clone()
        }
    }

    /// The file name.
    pub fn name(&self) -> String {
        let extension = if self.view.encrypted {
            "zip.age"
        } else {
            "zip"
        };
        format!("ringfort-{}.{extension}", self.view.id)
    }

    /// Extracts one file, so that a user can review it before the bundle is sent.
    pub fn file(&self, path: &str) -> Option<Vec<u8>> {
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
    let started = time::mono();
    let result = tokio::time::timeout(PART_TIMEOUT, collector).await;
    let result = result.unwrap_or(Err(CollectError::Timeout));
    CollectedPart {
        name,
        source,
        result,
        took_ms: time::millis(started.elapsed()),
    }
}

/// Makes support bundles, and keeps the last few in memory.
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
    activities: Arc<Activities>,
    status: Arc<StatusReporter>,
    trends: Arc<Trends>,
    summaries: Arc<Summaries>,
    kept: Mutex<VecDeque<Arc<Bundle>>>,
    make_lock: tokio::sync::Mutex<()>,
    /// Held while the file of [`history`] is rewritten.
    history_lock: Mutex<()>,
    /// False once the file of unaudited steps is known to be empty.
    may_have_unaudited: AtomicBool,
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
        activities: Arc<Activities>,
        status: Arc<StatusReporter>,
        trends: Arc<Trends>,
        summaries: Arc<Summaries>,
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
            kept: Mutex::default(),
            make_lock: tokio::sync::Mutex::default(),
            history_lock: Mutex::default(),
            may_have_unaudited: AtomicBool::new(true),
        }
    }

    /// The recent bundles of this node, newest first.
    pub fn list(&self) -> Vec<Arc<Bundle>> {
        self.kept.lock().iter().cloned().collect()
    }

    pub fn get(&self, id: &str) -> Result<Arc<Bundle>, NodeError> {
        let missing = || NodeError::not_found("bundle", id);
        self.list()
            .into_iter()
            .find(|bundle| bundle.view.id == id)
            .ok_or_else(missing)
    }

    /// Makes a bundle, and records that in the audit log if possible. Fails if the bundle would
    /// contain a secret.
    pub async fn make(
        self: &Arc<Self>,
        caller: &Caller,
        options: BundleOptions,
    ) -> Result<Arc<Bundle>, NodeError> {
        // Make one bundle at a time, because each takes much memory.
        let _guard = self.make_lock.lock().await;
        let parts = self.collect_parts(options).await;

        let state = self.control.state();
        let documents = parts.iter().filter_map(|part| part.result.as_ref().ok());
        let names = if options.hide_names {
            Names::hidden(&state, documents)
        } else {
            Names::Shown
        };
        let secrets = Secrets::of_node(self.disk.dir(), &state, &self.configuration.now());

        let me = self.cluster.who.name.clone();
        let vendor = self.configuration.now().support.key.clone();
        let packing = move || Ok(pack(parts, names, &secrets, options, &me, vendor.as_ref())?);
        let packed = worker::block("packing a bundle", packing).await?;
        let bundle = Arc::new(Bundle {
            maker: Some(caller.clone()),
            ..packed
        });

        self.keep(&bundle);
        let what = format!(
            "takes diagnostics bundle {}, {} KiB",
            bundle.view.id,
            bundle.view.bytes >> 10
        );
        self.note_bundle(caller, what).await;
        Ok(bundle)
    }

    /// Runs all collectors concurrently.
    async fn collect_parts(self: &Arc<Self>, options: BundleOptions) -> Vec<CollectedPart> {
        let since_ms = (WallTime::now() - BUNDLE_SPAN).as_millis();
        let lines = if options.small {
            BUNDLE_LOG_LINES / 10
        } else {
            BUNDLE_LOG_LINES
        };
        let crashes = if options.small {
            BUNDLE_CRASHES / 5
        } else {
            BUNDLE_CRASHES
        };

        let recent = Filter {
            since_ms,
            ..Filter::default()
        };

        let parts: [(&'static str, &'static str, Collector<'_>); _] = [
            (
                "alarms",
                ALL_MACHINES,
                async { to_document(self.alarms.of_all().await) }.boxed(),
            ),
            (
                SUMMARY,
                ALL_MACHINES,
                async { to_document(self.summaries.collect().await) }.boxed(),
            ),
            (
                "status",
                THIS_MACHINE,
                async { to_document(self.status.view()) }.boxed(),
            ),
            ("machines", ALL_MACHINES, self.collect_machines().boxed()),
            (
                "timeline",
                ALL_MACHINES,
                async { to_document(self.timeline.view(&recent).await) }.boxed(),
            ),
            (
                "outcomes",
                ALL_MACHINES,
                async { to_document(self.trends.view().await?) }.boxed(),
            ),
            (
                "requests",
                ALL_MACHINES,
                async { to_document(self.trends.load(&Caller::anonymous(None)).await) }.boxed(),
            ),
            (
                "definitions",
                THIS_MACHINE,
                async { Ok(definitions::of(&self.control.state())) }.boxed(),
            ),
            (
                "crashes",
                ALL_MACHINES,
                self.full_crash_reports(crashes).boxed(),
            ),
            ("figures", ALL_MACHINES, self.collect_figures().boxed()),
            ("log", ALL_MACHINES, self.collect_log(lines).boxed()),
        ];

        let subsystem_parts = self
            .subsystems
            .iter()
            .filter_map(|subsystem| subsystem.bundle_part());
        let mut parts = Vec::from(parts);
        for part in subsystem_parts {
            let source = if part.asks_all {
                ALL_MACHINES
            } else {
                THIS_MACHINE
            };
            parts.push((part.name, source, part.document.map(Ok).boxed()));
        }

        let parts: Vec<_> = parts
            .into_iter()
            .map(|(name, source, collector)| collect_part(name, source, collector))
            .collect();
        join_all(parts).await
    }

    /// The internal state of each machine, or its last minutes if it is gone.
    async fn collect_machines(&self) -> Result<Value, CollectError> {
        let members = self.membership.list();
        let lookups = members.iter().map(|member| async {
            let inside = self.last_minutes.inside(&member.id.to_string()).await;
            match inside {
                Ok(view) => json!(view),
                Err(error) => json!({ "name": member.name, "why": error.to_string() }),
            }
        });
        Ok(json!({ "machines": join_all(lookups).await }))
    }

    /// Collects up to `max` complete crash reports.
    async fn full_crash_reports(&self, max: usize) -> Result<Value, CollectError> {
        let found = self.crash_reports.matching(&CrashQuery::default()).await;
        let reports = found
            .crashes
            .iter()
            .take(max)
            .map(|view| self.crash_reports.report(view.crash.id.as_str()));
        let reports: Vec<_> = join_all(reports)
            .await
            .into_iter()
            .filter_map(Result::ok)
            .collect();

        let more = found.crashes.len() > max;
        Ok(
            json!({ "crashes": reports, "unheard": found.unheard, "damaged": found.damaged, "more": more }),
        )
    }

    /// Collects the requests, errors, latency and free disk space of each machine over the last
    /// days.
    async fn collect_figures(self: &Arc<Self>) -> Result<Value, CollectError> {
        let ranges = [Range::Fine, Range::Day, Range::Week]
            .map(|range| self.activities.clone().collect_from_all(range));
        let ranges = join_all(ranges).await;
        let since_ms = (WallTime::now() - BUNDLE_SPAN).as_millis();

        let machines = self.control.node_names().into_iter().map(|(node, name)| {
            // A coarser range fills in only the time before the finer one.
            let mut samples: Vec<&Sample> = Vec::new();
            for machine in ranges.iter().filter_map(|range| range.machines.get(&node)) {
                let uncovered = since_ms..samples.last().map_or(u64::MAX, |oldest| oldest.at_ms);
                let is_needed =
                    |sample: &&Sample| uncovered.contains(&sample.at_ms) && sample.span_ms > 0;
                samples.extend(machine.samples.iter().rev().filter(is_needed));
            }

            let points: Vec<_> = samples.into_iter().rev().map(chart_point).collect();
            json!({ "name": name, "points": points })
        });
        Ok(json!({ "machines": machines.collect::<Vec<_>>() }))
    }

    /// Collects the end of the merged log of all machines. It reads whole pages, so it may return
    /// more than `max` lines.
    async fn collect_log(&self, max: usize) -> Result<Value, CollectError> {
        let mut pages = Vec::new();
        let mut count = 0;
        let mut bytes = 0;
        let mut before = None;
        let started = time::mono();
        let mut silent = BTreeMap::new();
        let mut more = true;

        // Stop early enough to return a partial result before the deadline.
        while more
            && count < max
            && bytes < BUNDLE_LOG_BYTES
            && started.elapsed() < PART_TIMEOUT / 2
        {
            let query = LogQuery {
                before,
                lines_max: 1000,
                ..LogQuery::default()
            };
            let page = self.log_search.page(&query).await?;
            silent.extend(
                page.silent
                    .into_iter()
                    .map(|machine| (machine.node, machine)),
            );

            more = page.next.is_some();
            let Some(first) = page.lines.first() else {
                break;
            };
            before = Some(first.record.key());
            count += page.lines.len();
            let texts = page
                .lines
                .iter()
                .flat_map(|line| line.record.fields.values().chain([&line.record.message]));
            bytes += texts.map(String::len).sum::<usize>();
            pages.push(page.lines);
        }

        let lines: Vec<LineView> = pages.into_iter().rev().flatten().collect();
        let state = self.control.state();
        let departed: Vec<_> = state
            .members
            .keys()
            .filter(|node| state.is_gone(**node))
            .collect();
        Ok(
            json!({ "lines": lines, "silent": Vec::from_iter(silent.into_values()), "departed": departed, "more": more }),
        )
    }

    fn keep(&self, bundle: &Arc<Bundle>) {
        let mut kept = self.kept.lock();
        kept.push_front(Arc::clone(bundle));
        kept.truncate(BUNDLES_KEPT);
    }
}

/// Converts a sample to a point of the report's charts.
fn chart_point(sample: &Sample) -> Value {
    let (requests, errors) = (sample.requests(), sample.failures());
    let p99_us = sample
        .operations
        .iter()
        .filter_map(|operation| operation.p99_us)
        .max();

    json!({ "at": time::rfc3339(sample.at_ms), "requests": requests, "errors": errors, "seconds": sample.span_ms / 1000,
        "requests_per_s": sample.per_second(requests), "failed_per_s": sample.per_second(errors), "p99_us": p99_us,
        "disk_free": sample.disk_free })
}

/// Packs documents read from the files of one machine, for use when no node runs.
pub(super) fn pack_files(
    documents: Vec<(&'static str, Result<Value, CollectError>)>,
    data: &Path,
    options: BundleOptions,
    machine_name: &str,
    vendor: Option<&AgeKey>,
) -> Result<Bundle, PackError> {
    let parts = documents
        .into_iter()
        .map(|(name, result)| CollectedPart {
            name,
            source: LOCAL_DISK,
            result,
            took_ms: 0,
        })
        .collect();
    pack(
        parts,
        Names::Shown,
        &Secrets::of(data, &State::default(), &[]),
        options,
        machine_name,
        vendor,
    )
}

/// Cleans the parts, renders the report, and packs all files into a ZIP file. Fails if a file
/// contains one of the `secrets`.
fn pack(
    parts: Vec<CollectedPart>,
    mut names: Names,
    secrets: &Secrets,
    options: BundleOptions,
    machine_name: &str,
    vendor: Option<&AgeKey>,
) -> Result<Bundle, PackError> {
    let fields = Fields::declared();
    let now_ms = WallTime::now().as_millis();

    let mut documents = BTreeMap::new();
    let mut origins = BTreeMap::new();
    for part in parts {
        let failed = part
            .result
            .as_ref()
            .err()
            .map(|error| names.show(&fields::without_secrets(&error.to_string())));
        let origin = Origin {
            source: part.source,
            took_ms: part.took_ms,
            failed,
        };
        origins.insert(part.name, origin);

        if let Ok(mut document) = part.result {
            if part.source == THIS_MACHINE
                && let Some(members) = document.as_object_mut()
            {
                members.insert("as_seen_by".to_owned(), machine_name.into());
            }
            fields.clean(&mut document, &mut names);
            documents.insert(part.name, document);
        }
    }

    let machine_name = names.show(machine_name);
    let bytes_max = if options.small {
        SMALL_BUNDLE_BYTES_MAX
    } else {
        BUNDLE_BYTES_MAX
    };

    // Repeat with a shorter log until the bundle fits, or the log cannot shrink further.
    loop {
        let files = manifest::files(&documents, &origins, &machine_name, now_ms)?;
        if let Some((path, what)) = files
            .iter()
            .find_map(|(view, bytes)| Some((&view.path, secrets.find(bytes)?)))
        {
            return Err(PackError::Secret {
                path: path.clone(),
                what,
            });
        }

        let listed: Vec<FileView> = files.iter().map(|(view, _)| view.clone()).collect();
        let manifest = json!({ "format": 1, "made": time::rfc3339(now_ms), "by": machine_name, "release": release::own(), "files": listed });
        let manifest = serde_json::to_vec_pretty(&manifest)?;
        let non_empty = files.iter().filter(|(_, bytes)| !bytes.is_empty());
        let zip = zip_files(
            non_empty.map(|(view, bytes)| (view.path.as_str(), &bytes[..])),
            &manifest,
            now_ms,
        )?;
        if zip.len() > bytes_max && halve_log(&mut documents).is_some() {
            continue;
        }

        let id = format!("{}-{now_ms}", machine_name.replace(' ', "-"));
        let zip = Bytes::from(zip);
        let sealed = vendor.map(|key| sealed::encrypt(key, &zip)).transpose()?;
        let encrypted = sealed.is_some();
        let bytes = sealed.map_or_else(|| zip.clone(), Bytes::from);

        let made = time::rfc3339(now_ms);
        let names = names.table();
        let view = BundleView {
            id,
            made,
            bytes: bytes.len(),
            encrypted,
            files: listed,
            names: BTreeMap::new(),
        };
        let findings = Findings::of(&documents).to_string();
        return Ok(Bundle {
            view,
            names,
            maker: None,
            bytes,
            zip,
            findings,
            part_bytes: Mutex::default(),
        });
    }
}

/// Drops the older half of the log lines, because the log is the least useful of the long parts.
/// Returns `None` if few lines are left.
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

/// Converts a time to a ZIP date. ZIP names no time zone, so the date is in UTC, like every time in
/// a bundle. Returns `None` for a year that ZIP cannot hold.
fn zip_date(wall_ms: u64) -> Option<DateTime> {
    let text = time::rfc3339(wall_ms);
    let part = |at: usize| text.get(at..at + 2)?.parse::<u8>().ok();
    let year = text.get(..4)?.parse().ok()?;
    DateTime::from_date_and_time(year, part(5)?, part(8)?, part(11)?, part(14)?, part(17)?).ok()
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
    fn files_are_dated_when_the_bundle_was_made_and_a_wrong_clock_still_gives_a_bundle() {
        let dated = |now_ms: u64| {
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
            dated(1_795_188_990_123),
            Some(DateTime::from_date_and_time(2026, 11, 20, 15, 36, 30).unwrap())
        );
        assert_eq!(dated(0), Some(DateTime::default()));
    }
}
