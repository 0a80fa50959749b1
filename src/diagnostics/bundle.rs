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
use crate::blackbox::last_minutes::LastMinutes;
use crate::bundle::documents::Documents;
use crate::bundle::fields::Fields;
use crate::bundle::findings::Findings;
use crate::bundle::manifest::{ALL, DISK, HERE, Origin};
use crate::bundle::names::Names;
use crate::bundle::secrets::Secrets;
use crate::crashes::CrashReports;
use crate::crashes::view::CrashQuery;
use crate::logs::merged::{LineView, LogQuery, LogSearch};
use crate::series::{Range, Sample};
use crate::status::StatusReporter;
use crate::summary::Summaries;
use crate::timeline::{Filter, Timeline};
use crate::trends::Trends;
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
mod fields;
mod findings;
pub mod history;
mod manifest;
mod names;
mod report;
pub mod sealed;
pub(crate) mod secrets;

/// The one document that lies outside `data/`.
pub(crate) const SUMMARY: &str = "summary";
/// The deadline of one part. A hung machine must not hold back the data of the others.
const BUNDLE_PART_BUDGET: Duration = Duration::from_secs(20);
/// How much history a bundle covers.
const BUNDLE_SPAN: Duration = Duration::from_secs(3 * 24 * 3600);
/// Bytes of log lines in a bundle: a bundle has each line three times, and is made in memory.
const BUNDLE_LOG_BYTES: usize = 32 * 1024 * 1024;
const BUNDLE_BYTES_MAX: usize = 100 * 1024 * 1024;
/// Bytes of a small bundle. Most mail servers accept this size after base64 encoding.
const SMALL_BUNDLE_BYTES_MAX: usize = 6 * 1024 * 1024;
/// Bundles that stay in memory.
const BUNDLES_KEPT: usize = 2;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct BundleOptions {
    /// The bundle must fit into a mail.
    pub small: bool,
    /// Names and addresses become pseudonyms.
    pub hide_names: bool,
}

/// A file in a bundle.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct FileView {
    pub path: String,
    pub bytes: usize,
    pub sha256: String,
    /// The machines that were asked for it, or the files that it is made from.
    pub source: String,
    /// How long it took to collect.
    pub took_ms: u64,
    /// Why it is missing or incomplete.
    pub missing: Option<String>,
}

/// A bundle without its bytes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Bundle")]
pub struct BundleView {
    pub id: String,
    #[schemars(transform = schema::time)]
    pub made: String,
    pub bytes: usize,
    /// Only the vendor can read it.
    pub encrypted: bool,
    pub files: Vec<FileView>,
    /// What the pseudonyms stand for. Only the maker and admins see this, and it is empty for
    /// others.
    pub names: BTreeMap<String, String>,
}

pub struct Bundle {
    /// Without the table of pseudonyms: see [`Self::view_for`].
    pub view: BundleView,
    names: BTreeMap<String, String>,
    /// None in the rescue console, which hides no names.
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
        let ending = if self.view.encrypted {
            "zip.age"
        } else {
            "zip"
        };
        format!("ringfort-{}.{ending}", self.view.id)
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
struct Part {
    name: &'static str,
    source: &'static str,
    said: Result<Value, String>,
    took_ms: u64,
}

type Collector<'a> = BoxFuture<'a, Result<Value, String>>;

fn value(document: impl Serialize) -> Result<Value, String> {
    serde_json::to_value(document).map_err(|error| error.to_string())
}

async fn part(name: &'static str, source: &'static str, asked: Collector<'_>) -> Part {
    let begun = time::mono();
    let said = tokio::time::timeout(BUNDLE_PART_BUDGET, asked).await;
    let said = said.unwrap_or_else(|_late| {
        Err(format!(
            "no answer within {} s",
            BUNDLE_PART_BUDGET.as_secs()
        ))
    });
    Part {
        name,
        source,
        said,
        took_ms: time::millis(begun.elapsed()),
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
    making: tokio::sync::Mutex<()>,
    /// Held while the file of [`history`] is rewritten.
    noting: Mutex<()>,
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
            making: tokio::sync::Mutex::default(),
            noting: Mutex::default(),
            may_have_unaudited: AtomicBool::new(true),
        }
    }

    /// The recent bundles of this node, newest first.
    pub fn list(&self) -> Vec<Arc<Bundle>> {
        self.kept.lock().iter().cloned().collect()
    }

    pub fn get(&self, id: &str) -> Result<Arc<Bundle>, NodeError> {
        let missing = || NodeError::NotFound {
            what: "bundle",
            name: id.to_owned(),
        };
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
        // One at a time, because each takes memory.
        let _alone = self.making.lock().await;
        let parts = self.bundle_parts(options).await;
        let state = self.control.state();
        let documents = parts.iter().filter_map(|part| part.said.as_ref().ok());
        let names = if options.hide_names {
            Names::hidden(&state, documents)
        } else {
            Names::Shown
        };
        let secrets = Secrets::of_node(self.disk.dir(), &state, &self.configuration.now());
        let me = self.cluster.who.name.clone();
        let vendor = self.configuration.now().support.key.clone();
        let packing = move || {
            pack(parts, names, &secrets, options, &me, vendor.as_ref())
                .map_err(NodeError::Unsuitable)
        };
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

    async fn bundle_parts(self: &Arc<Self>, options: BundleOptions) -> Vec<Part> {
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
        let parts: [(&'static str, &'static str, Collector<'_>); _] = [
            (
                "alarms",
                ALL,
                async { value(self.alarms.of_all().await) }.boxed(),
            ),
            (
                SUMMARY,
                ALL,
                async { value(self.summaries.collect().await) }.boxed(),
            ),
            ("status", HERE, async { value(self.status.view()) }.boxed()),
            ("machines", ALL, self.machines_inside().boxed()),
            (
                "timeline",
                ALL,
                async move {
                    value(
                        self.timeline
                            .view(&Filter {
                                since_ms,
                                ..Filter::default()
                            })
                            .await,
                    )
                }
                .boxed(),
            ),
            (
                "outcomes",
                ALL,
                async {
                    value(
                        self.trends
                            .view()
                            .await
                            .map_err(|error| error.to_string())?,
                    )
                }
                .boxed(),
            ),
            (
                "requests",
                ALL,
                async { value(self.trends.load(&Caller::anonymous(None)).await) }.boxed(),
            ),
            (
                "definitions",
                HERE,
                async { Ok(definitions::of(&self.control.state())) }.boxed(),
            ),
            ("crashes", ALL, self.whole_reports(crashes).boxed()),
            ("figures", ALL, self.figures_of_all().boxed()),
            ("log", ALL, self.last_lines(lines).boxed()),
        ];
        let of_subsystems = self
            .subsystems
            .iter()
            .filter_map(|subsystem| subsystem.bundle_part());
        let mut parts = Vec::from(parts);
        parts.extend(of_subsystems.map(|it| {
            (
                it.name,
                if it.asks_all { ALL } else { HERE },
                it.document.map(Ok).boxed(),
            )
        }));
        let parts: Vec<_> = parts
            .into_iter()
            .map(|(name, source, asked)| part(name, source, asked))
            .collect();
        join_all(parts).await
    }

    /// The internal state of each machine, or its last minutes if it is gone.
    async fn machines_inside(&self) -> Result<Value, String> {
        let members = self.membership.list();
        let asked = members.iter().map(|member| async {
            let inside = self.last_minutes.inside(&member.id.to_string()).await;
            inside.map_or_else(
                |error| json!({ "name": member.name, "why": error.to_string() }),
                |view| json!(view),
            )
        });
        Ok(json!({ "machines": join_all(asked).await }))
    }

    async fn whole_reports(&self, max: usize) -> Result<Value, String> {
        let found = self.crash_reports.matching(&CrashQuery::default()).await;
        let whole = found
            .crashes
            .iter()
            .take(max)
            .map(|view| self.crash_reports.report(view.crash.id.as_str()));
        let whole: Vec<_> = join_all(whole)
            .await
            .into_iter()
            .filter_map(Result::ok)
            .collect();
        let more = found.crashes.len() > max;
        Ok(
            json!({ "crashes": whole, "unheard": found.unheard, "damaged": found.damaged, "more": more }),
        )
    }

    /// Requests, errors, latency and disk of each machine over the last days.
    async fn figures_of_all(self: &Arc<Self>) -> Result<Value, String> {
        let ranges = [Range::Fine, Range::Day, Range::Week]
            .map(|range| self.activities.clone().look_at_all(range));
        let ranges = join_all(ranges).await;
        let since_ms = (WallTime::now() - BUNDLE_SPAN).as_millis();
        let machines = self.control.node_names().into_iter().map(|(node, name)| {
            // A coarser range fills in only the time before the finer one.
            let mut samples: Vec<&Sample> = Vec::new();
            for machine in ranges.iter().filter_map(|range| range.machines.get(&node)) {
                let wanted = since_ms..samples.last().map_or(u64::MAX, |oldest| oldest.at_ms);
                samples.extend(
                    machine.samples.iter().rev().filter(|sample| wanted.contains(&sample.at_ms) && sample.span_ms > 0),
                );
            }
            json!({ "name": name, "points": samples.into_iter().rev().map(point).collect::<Vec<_>>() })
        });
        Ok(json!({ "machines": machines.collect::<Vec<_>>() }))
    }

    async fn last_lines(&self, max: usize) -> Result<Value, String> {
        let mut pages = Vec::new();
        let mut count = 0;
        let mut bytes = 0;
        let mut before = None;
        let begun = time::mono();
        let mut silent = BTreeMap::new();
        let mut more = true;
        // Stop early enough to return a partial result before the deadline.
        while more
            && count < max
            && bytes < BUNDLE_LOG_BYTES
            && begun.elapsed() < BUNDLE_PART_BUDGET / 2
        {
            let query = LogQuery {
                before,
                lines_max: 1000,
                ..LogQuery::default()
            };
            let page = self
                .log_search
                .page(&query)
                .await
                .map_err(|error| error.to_string())?;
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

fn point(sample: &Sample) -> Value {
    let errors: u64 = sample
        .operations
        .iter()
        .map(|operation| u64::from(operation.failed))
        .sum();
    let requests: u64 = sample
        .operations
        .iter()
        .map(|operation| u64::from(operation.count))
        .sum();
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
    documents: Vec<(&'static str, Result<Value, String>)>,
    data: &Path,
    options: BundleOptions,
    me: &str,
    vendor: Option<&AgeKey>,
) -> Result<Bundle, String> {
    let parts = documents
        .into_iter()
        .map(|(name, said)| Part {
            name,
            source: DISK,
            said,
            took_ms: 0,
        })
        .collect();
    pack(
        parts,
        Names::Shown,
        &Secrets::of(data, &State::default(), &[]),
        options,
        me,
        vendor,
    )
}

fn pack(
    parts: Vec<Part>,
    mut names: Names,
    secrets: &Secrets,
    options: BundleOptions,
    me: &str,
    vendor: Option<&AgeKey>,
) -> Result<Bundle, String> {
    let fields = Fields::declared();
    let now_ms = WallTime::now().as_millis();
    let mut documents = BTreeMap::new();
    let mut origins = BTreeMap::new();
    for Part {
        name,
        source,
        said,
        took_ms,
    } in parts
    {
        let failed = said
            .as_ref()
            .err()
            .map(|why| names.show(&fields::without_secrets(why)));
        origins.insert(
            name,
            Origin {
                source,
                took_ms,
                failed,
            },
        );
        if let Ok(mut document) = said {
            if let Some(members) = document.as_object_mut().filter(|_| source == HERE) {
                members.insert("as_seen_by".to_owned(), me.into());
            }
            fields.clean(&mut document, &mut names);
            documents.insert(name, document);
        }
    }
    let me = names.show(me);
    let max = if options.small {
        SMALL_BUNDLE_BYTES_MAX
    } else {
        BUNDLE_BYTES_MAX
    };
    loop {
        let files = manifest::files(&documents, &origins, &me, now_ms)?;
        if let Some((path, what)) = files
            .iter()
            .find_map(|(view, bytes)| Some((&view.path, secrets.find(bytes)?)))
        {
            return Err(format!(
                "{path} would contain {what}, so no bundle was made; tell your vendor"
            ));
        }
        let listed: Vec<FileView> = files.iter().map(|(view, _)| view.clone()).collect();
        let manifest = json!({ "format": 1, "made": time::rfc3339(now_ms), "by": me, "release": release::own(), "files": listed });
        let manifest = serde_json::to_vec_pretty(&manifest).map_err(|error| error.to_string())?;
        let there = files.iter().filter(|(_, bytes)| !bytes.is_empty());
        let zip = zipped(
            there.map(|(view, bytes)| (view.path.as_str(), &bytes[..])),
            &manifest,
            now_ms,
        )?;
        if zip.len() > max && halve_log(&mut documents).is_some() {
            continue;
        }
        let id = format!("{}-{now_ms}", me.replace(' ', "-"));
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

/// Drops the older half of the log lines, the least useful of the long parts. `None` if few lines
/// are left.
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

/// In UTC, like every time in a bundle: ZIP names no time zone. None for a year that ZIP cannot
/// hold.
fn zip_date(wall_ms: u64) -> Option<DateTime> {
    let text = time::rfc3339(wall_ms);
    let part = |at: usize| text.get(at..at + 2)?.parse::<u8>().ok();
    let year = text.get(..4)?.parse().ok()?;
    DateTime::from_date_and_time(year, part(5)?, part(8)?, part(11)?, part(14)?, part(17)?).ok()
}

fn zipped<'f>(
    files: impl Iterator<Item = (&'f str, &'f [u8])>,
    manifest: &'f [u8],
    now_ms: u64,
) -> Result<Vec<u8>, String> {
    let mut zip = ZipWriter::new(Cursor::new(Vec::new()));
    let options = SimpleFileOptions::default()
        .compression_method(CompressionMethod::Deflated)
        .unix_permissions(0o600);
    let options = options.last_modified_time(zip_date(now_ms).unwrap_or_default());
    for (path, bytes) in [("manifest.json", manifest)].into_iter().chain(files) {
        zip.start_file(path, options)
            .map_err(|error| error.to_string())?;
        zip.write_all(bytes).map_err(|error| error.to_string())?;
    }
    zip.finish()
        .map(Cursor::into_inner)
        .map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use std::io::Cursor;

    use zip::{DateTime, ZipArchive};

    #[test]
    fn files_are_dated_when_the_bundle_was_made_and_a_wrong_clock_still_gives_a_bundle() {
        let dated = |now_ms: u64| {
            let bytes = super::zipped(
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
