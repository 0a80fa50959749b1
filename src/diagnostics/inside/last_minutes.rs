//! Reconstructs the last minutes of an unresponsive node: its metrics (`figures`), the end of its
//! log and event timeline, and its crash reports. Any node can do this on request.
//!
//! The data comes from the node's *black box*: the copies of its logs and crash reports that other
//! nodes store.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;
use schemars::{JsonSchema, Schema};
use serde::{Deserialize, Serialize, Serializer};

use crate::blackbox::BlackBox;
use crate::blackbox::figures::FIGURES_DIR;
use crate::blackbox::holders::{BoxesView, StoredBoxView};
use crate::crashes::CrashReports;
use crate::crashes::view::CrashView;
use crate::inside::{Inside, Introspection};
use crate::log_search::{LineView, LogQuery, LogSearch};
use crate::timeline::{EntryView, Filter, Timeline};
use ringfort_base::codec::Blob;
use ringfort_base::id::NodeId;
use ringfort_base::limits::INTERNAL_STATE_CACHE_TTL;
use ringfort_base::{schema, time};
use ringfort_observe::figures;
use ringfort_observe::figures::{FIGURES, FigureSample};
use ringfort_observe::logline::LogRecord;
use ringfort_proto::diagnostics::diagnosis::{DiagnosisRequest, DiagnosisResponse};
use ringfort_proto::diagnostics::stamp::Stamp;
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::control::Control;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::{Runtime, worker};

/// The number of metric samples shown for an unresponsive node. They cover its last fifteen
/// minutes.
const SAMPLES_MAX: usize = 90;
const LOG_LINES_MAX: usize = 20;
/// The maximum number of timeline entries shown. The same limit applies to crash reports.
const ENTRIES_SHOWN_MAX: usize = 10;

/// The current internal state of a node, or its last known state if it does not respond.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(untagged)]
#[schemars(rename = "InsideOrLast")]
pub enum InsideView {
    /// The node responds, so the data is its own current report.
    There(Box<ThereView>),
    /// The node does not respond, so the data comes from other nodes.
    Gone(Box<LastView>),
}

/// The internal state of a node that responds.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Inside")]
pub struct ThereView {
    #[serde(flatten)]
    pub inside: Inside,
    /// The copies of this node's logs on other nodes, and its copies of other nodes' logs.
    pub boxes: BoxesView,
}

/// The last minutes of a node that does not respond.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "LastMinutes")]
pub struct LastView {
    pub node: NodeId,
    pub name: String,
    /// Why the node does not respond.
    pub why: String,
    /// The time of the node's newest log line that other nodes have a copy of.
    pub heard: Option<String>,
    /// The other nodes that store a copy of the node's logs.
    pub kept_by: Vec<StoredBoxView>,
    /// The node's metrics, sampled every ten seconds, oldest first.
    pub figures: Vec<LookView>,
    /// The last lines of its log.
    pub log: Vec<LineView>,
    /// The last timeline entries that the node wrote or that are about the node.
    pub timeline: Vec<EntryView>,
    /// Its last crash reports, the newest first.
    pub crashes: Vec<CrashView>,
}

/// One sample of a node's metrics.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[schemars(transform = add_figure_properties)]
pub struct LookView {
    #[schemars(transform = schema::time)]
    pub at: String,
    /// The metrics by name. A metric is omitted if it was 0 or unknown.
    #[serde(flatten, serialize_with = "as_numbers")]
    pub figures: BTreeMap<String, f64>,
}

/// The black box data about one node. `boxes` is filled if the node responds, and `last_minutes` if
/// it does not.
#[derive(Debug, Clone, Default)]
pub struct BlackBoxRecords {
    /// The copies of the node's logs on other nodes, and its copies of other nodes' logs.
    pub boxes: BoxesView,
    /// The node's last minutes, if it does not respond.
    pub last_minutes: Option<LastView>,
}

#[derive(Default)]
struct CachedRecords {
    fetched_at: Option<Instant>,
    records: Arc<BlackBoxRecords>,
    is_refreshing: bool,
}

/// Adds each metric to the schema as a numeric property.
fn add_figure_properties(schema: &mut Schema) {
    if let Some(fields) = schema
        .get_mut("properties")
        .and_then(serde_json::Value::as_object_mut)
    {
        fields.extend(
            FIGURES.map(|(_, name)| (name.to_owned(), serde_json::json!({ "type": "number" }))),
        );
    }
}

/// Serializes the metrics as a map of JSON numbers. Whole numbers get no decimal point.
fn as_numbers<S: Serializer>(
    figures: &BTreeMap<String, f64>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    serializer.collect_map(figures.iter().filter_map(|(name, value)| {
        let number: serde_json::Number = figures::format_value(*value).parse().ok()?;
        Some((name, number))
    }))
}

impl LookView {
    fn from_sample(sample: &FigureSample) -> Self {
        let name_of = |figure| {
            FIGURES
                .iter()
                .find(|(candidate, _)| candidate == figure)
                .map(|(_, name)| *name)
        };
        let figures = sample
            .figures
            .iter()
            .filter_map(|(figure, value)| Some((name_of(figure)?.to_owned(), *value)));
        Self {
            at: time::rfc3339(sample.stamp.ms()),
            figures: figures.collect(),
        }
    }

    /// Returns the metric with this name, or 0 if the sample lacks it.
    pub fn get(&self, name: &str) -> f64 {
        self.figures.get(name).copied().unwrap_or_default()
    }
}

/// Shows the data that other nodes have stored about an unresponsive node.
pub struct LastMinutes {
    cluster: Arc<Cluster>,
    control: Arc<Control>,
    black_box: Arc<BlackBox>,
    log_search: Arc<LogSearch>,
    timeline: Arc<Timeline>,
    crash_reports: Arc<CrashReports>,
    introspection: Arc<Introspection>,
    /// The last result for each node, for the console pages that update live.
    cache: Mutex<BTreeMap<NodeId, CachedRecords>>,
}

impl LastMinutes {
    pub fn new(
        runtime: &Runtime,
        black_box: Arc<BlackBox>,
        log_search: Arc<LogSearch>,
        timeline: Arc<Timeline>,
        crash_reports: Arc<CrashReports>,
        introspection: Arc<Introspection>,
    ) -> Self {
        Self {
            cluster: runtime.cluster.clone(),
            control: runtime.control.clone(),
            black_box,
            log_search,
            timeline,
            crash_reports,
            introspection,
            cache: Mutex::default(),
        }
    }

    /// Returns the internal state of the member with this name or id. If the member does not
    /// respond, returns its last minutes. Fails with [`NodeError::PeerUnavailable`] if no other
    /// node has data about that member.
    pub async fn internal_state(&self, name_or_id: &str) -> Result<InsideView, NodeError> {
        let node = self.control.find_node(name_or_id)?;
        let why = match self.introspection.report_of(node).await {
            Ok(inside) => {
                let boxes = self.black_box.boxes_of(node).await;
                return Ok(InsideView::There(Box::new(ThereView {
                    inside: Inside::clone(&inside),
                    boxes,
                })));
            }
            Err(why) => why,
        };

        let last_minutes = self.last_minutes_of(node, why).await;
        let machine = self.control.state().machine_label(node);
        match last_minutes {
            Some(last_minutes) => Ok(InsideView::Gone(Box::new(last_minutes))),
            None => Err(NodeError::PeerUnavailable { machine, why }),
        }
    }

    /// Assembles the last minutes of the unresponsive `node`. `why` is the reason why it does not
    /// respond. Returns `None` if no responding node has data about it.
    pub(crate) async fn last_minutes_of(
        &self,
        node: NodeId,
        why: &'static str,
    ) -> Option<LastView> {
        let log_query = LogQuery {
            node: Some(node),
            lines_max: LOG_LINES_MAX,
            ..LogQuery::default()
        };
        let timeline_filter = Filter {
            node: Some(node),
            limit: ENTRIES_SHOWN_MAX,
            ..Filter::default()
        };

        let (boxes, figures, log, timeline, crashes) = tokio::join!(
            self.black_box.boxes_of(node),
            self.last_samples(node),
            self.log_search.search_page(&log_query),
            self.timeline.view(&timeline_filter),
            self.crash_reports.collect_all(),
        );

        let log = log.map(|page| page.lines).unwrap_or_default();
        let node_crashes = crashes
            .crashes
            .into_iter()
            .filter(|view| view.crash.node == node);
        let crashes: Vec<CrashView> = node_crashes.take(ENTRIES_SHOWN_MAX).collect();
        if boxes.kept_by.is_empty() && log.is_empty() && crashes.is_empty() {
            return None;
        }

        Some(LastView {
            node,
            name: self
                .control
                .node_names()
                .get(&node)
                .cloned()
                .unwrap_or_default(),
            why: why.to_owned(),
            // These RFC 3339 times all have the same zone and length, so the greatest string is the
            // latest time.
            heard: boxes
                .kept_by
                .iter()
                .filter_map(|copy| copy.newest.clone())
                .max(),
            kept_by: boxes.kept_by,
            figures,
            log,
            timeline: timeline.entries,
            crashes,
        })
    }

    /// The node's last metric samples, merged from all copies of its black box.
    async fn last_samples(&self, node: NodeId) -> Vec<LookView> {
        let lines_max = u32::try_from(SAMPLES_MAX).unwrap_or(u32::MAX);
        let request = DiagnosisRequest::LogTail {
            source_node: Some(node),
            log: FIGURES_DIR.to_owned(),
            lines_max,
        };

        let mut samples: BTreeMap<Stamp, FigureSample> = BTreeMap::new();
        for response in self
            .cluster
            .diagnose_all(
                &request,
                self.black_box.log_tail(Some(node), FIGURES_DIR, lines_max),
            )
            .await
        {
            if let Ok(DiagnosisResponse::LogTail(lines)) = response.response {
                samples.extend(
                    parse_samples(node, &lines)
                        .into_iter()
                        .map(|sample| (sample.stamp, sample)),
                );
            }
        }

        let excess_count = samples.len().saturating_sub(SAMPLES_MAX);
        samples
            .values()
            .skip(excess_count)
            .map(LookView::from_sample)
            .collect()
    }

    /// Returns the cached records of `node` without waiting, so that a live console page never
    /// blocks. Refreshes stale records in the background.
    pub fn cached_records(self: &Arc<Self>, node: NodeId) -> Arc<BlackBoxRecords> {
        let state = self.control.state();
        let mut cache = self.cache.lock();
        cache.retain(|node, _| state.members.contains_key(node));
        if !state.members.contains_key(&node) {
            return Arc::default();
        }

        let cached = cache.entry(node).or_default();
        if !cached.is_refreshing
            && cached
                .fetched_at
                .is_none_or(|fetched_at| fetched_at.elapsed() >= INTERNAL_STATE_CACHE_TTL)
        {
            cached.is_refreshing = true;
            let this = self.clone();
            worker::spawn("looking around", async move {
                let (_report, failure) = this.introspection.cached_report(node);
                this.refresh_records(node, failure).await;
            });
        }
        Arc::clone(&cached.records)
    }

    /// Refreshes the cached records of `node`. `failure` is the reason why the node does not
    /// respond, or `None` if it does.
    pub async fn refresh_records(&self, node: NodeId, failure: Option<&'static str>) {
        let records = match failure {
            None => BlackBoxRecords {
                boxes: self.black_box.boxes_of(node).await,
                last_minutes: None,
            },
            Some(failure) => BlackBoxRecords {
                boxes: BoxesView::default(),
                last_minutes: self.last_minutes_of(node, failure).await,
            },
        };

        self.cache.lock().insert(
            node,
            CachedRecords {
                fetched_at: Some(time::mono()),
                records: Arc::new(records),
                is_refreshing: false,
            },
        );
    }
}

/// Parses the samples of `node`. Skips invalid lines and those of other nodes.
fn parse_samples(node: NodeId, lines: &[Blob]) -> Vec<FigureSample> {
    let records = lines
        .iter()
        .take(SAMPLES_MAX)
        .filter_map(|line| LogRecord::parse(&line.0));
    records
        .filter(|record| record.node == node)
        .filter_map(|record| FigureSample::from_record(&record))
        .collect()
}
