//! Assembles the last minutes of a node that does not answer from the copies on other nodes: its
//! figures, the end of its log and timeline, and its crash reports. Any node can do this on
//! request.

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
use crate::logs::merged::{LineView, LogQuery, LogSearch};
use crate::timeline::{EntryView, Filter, Timeline};
use ringfort_base::codec::Blob;
use ringfort_base::id::NodeId;
use ringfort_base::limits::INSIDE_FRESH;
use ringfort_base::{schema, time};
use ringfort_observe::figures;
use ringfort_observe::figures::{FIGURES, Look};
use ringfort_observe::logline::Record;
use ringfort_proto::diagnostics::diagnosis::{DiagnosisRequest, DiagnosisResponse};
use ringfort_proto::diagnostics::stamp::Stamp;
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::control::Control;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::{Runtime, worker};

/// Samples shown of a node that is gone: its last fifteen minutes.
const LAST_FIGURES: usize = 90;
const LAST_LINES: usize = 20;
/// The limit for timeline entries, and also for crash reports.
const LAST_ENTRIES: usize = 10;

/// The internal state of a node, now or at its end.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(untagged)]
#[schemars(rename = "InsideOrLast")]
pub enum InsideView {
    There(Box<ThereView>),
    /// The node does not answer, so the data comes from other nodes.
    Gone(Box<LastView>),
}

/// The internal state of a node that answers.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Inside")]
pub struct ThereView {
    #[serde(flatten)]
    pub inside: Inside,
    /// Who keeps its black box, and whose it keeps.
    pub boxes: BoxesView,
}

/// The last minutes of a node that does not answer.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "LastMinutes")]
pub struct LastView {
    pub node: NodeId,
    pub name: String,
    /// Why it does not answer.
    pub why: String,
    /// When the newest line that any node has of it was logged.
    pub heard: Option<String>,
    pub kept_by: Vec<StoredBoxView>,
    /// Its figures every ten seconds, oldest first.
    pub figures: Vec<LookView>,
    pub log: Vec<LineView>,
    /// The last timeline entries that are about it or that it wrote.
    pub timeline: Vec<EntryView>,
    /// Its last crash reports, the newest first.
    pub crashes: Vec<CrashView>,
}

/// One sample of a node's figures.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[schemars(transform = name_figures)]
pub struct LookView {
    #[schemars(transform = schema::time)]
    pub at: String,
    /// By name. A missing figure was 0 or unknown.
    #[serde(flatten, serialize_with = "as_numbers")]
    pub figures: BTreeMap<String, f64>,
}

/// What other nodes know about a node.
#[derive(Debug, Clone, Default)]
pub struct Around {
    pub boxes: BoxesView,
    /// Set if the node does not answer.
    pub last: Option<LastView>,
}

#[derive(Default)]
struct Cached {
    at: Option<Instant>,
    around: Arc<Around>,
    is_asked: bool,
}

fn name_figures(schema: &mut Schema) {
    if let Some(fields) = schema
        .get_mut("properties")
        .and_then(serde_json::Value::as_object_mut)
    {
        fields.extend(
            FIGURES.map(|(_, name)| (name.to_owned(), serde_json::json!({ "type": "number" }))),
        );
    }
}

/// Writes whole numbers without a decimal point.
fn as_numbers<S: Serializer>(
    figures: &BTreeMap<String, f64>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    serializer.collect_map(figures.iter().filter_map(|(name, value)| {
        let number: serde_json::Number = figures::text(*value).parse().ok()?;
        Some((name, number))
    }))
}

impl LookView {
    fn of(look: &Look) -> Self {
        let named = |figure| {
            FIGURES
                .iter()
                .find(|(known, _)| known == figure)
                .map(|(_, name)| *name)
        };
        let figures = look
            .figures
            .iter()
            .filter_map(|(figure, value)| Some((named(figure)?.to_owned(), *value)));
        Self {
            at: time::rfc3339(look.stamp.ms()),
            figures: figures.collect(),
        }
    }

    /// Returns 0 for a missing figure.
    pub fn get(&self, name: &str) -> f64 {
        self.figures.get(name).copied().unwrap_or_default()
    }
}

/// Shows what other nodes kept of a node that does not answer.
pub struct LastMinutes {
    cluster: Arc<Cluster>,
    control: Arc<Control>,
    black_box: Arc<BlackBox>,
    log_search: Arc<LogSearch>,
    timeline: Arc<Timeline>,
    crash_reports: Arc<CrashReports>,
    introspection: Arc<Introspection>,
    /// The last result for each node, for live pages.
    cache: Mutex<BTreeMap<NodeId, Cached>>,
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

    /// The internal state of a member, by number or name, or its last minutes if it does not
    /// answer. Fails with [`NodeError::PeerUnavailable`] if it does not answer and no other node
    /// has data of it.
    pub async fn inside(&self, which: &str) -> Result<InsideView, NodeError> {
        let node = self.control.node_named(which)?;
        let why = match self.introspection.inside_of(node).await {
            Ok(inside) => {
                let boxes = self.black_box.boxes_of(node).await;
                return Ok(InsideView::There(Box::new(ThereView {
                    inside: Inside::clone(&inside),
                    boxes,
                })));
            }
            Err(why) => why,
        };
        let last = self.last_of(node, why).await;
        let machine = self.control.state().machine_label(node);
        last.map(|last| InsideView::Gone(Box::new(last)))
            .ok_or(NodeError::PeerUnavailable { machine, why })
    }

    /// `None` if no node that answers has data of `node`.
    pub(crate) async fn last_of(&self, node: NodeId, why: &'static str) -> Option<LastView> {
        let lines = LogQuery {
            node: Some(node),
            lines_max: LAST_LINES,
            ..LogQuery::default()
        };
        let entries = Filter {
            node: Some(node),
            limit: LAST_ENTRIES,
            ..Filter::default()
        };
        let (boxes, figures, log, timeline, crashes) = tokio::join!(
            self.black_box.boxes_of(node),
            self.last_figures(node),
            self.log_search.page(&lines),
            self.timeline.view(&entries),
            self.crash_reports.all(),
        );
        let log = log.map(|page| page.lines).unwrap_or_default();
        let its = crashes
            .crashes
            .into_iter()
            .filter(|view| view.crash.node == node);
        let crashes: Vec<CrashView> = its.take(LAST_ENTRIES).collect();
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
            // Times in RFC 3339 with one zone and one length sort as text.
            heard: boxes
                .kept_by
                .iter()
                .filter_map(|kept| kept.newest.clone())
                .max(),
            kept_by: boxes.kept_by,
            figures,
            log,
            timeline: timeline.entries,
            crashes,
        })
    }

    /// The node's last figures, merged from all copies.
    async fn last_figures(&self, node: NodeId) -> Vec<LookView> {
        let lines_max = u32::try_from(LAST_FIGURES).unwrap_or(u32::MAX);
        let request = DiagnosisRequest::LogTail {
            of: Some(node),
            log: FIGURES_DIR.to_owned(),
            lines_max,
        };
        let mut looks: BTreeMap<Stamp, Look> = BTreeMap::new();
        for said in self
            .cluster
            .diagnose_all(
                &request,
                self.black_box.log_tail(Some(node), FIGURES_DIR, lines_max),
            )
            .await
        {
            if let Ok(DiagnosisResponse::LogTail(told)) = said.found {
                looks.extend(
                    read_looks(node, &told)
                        .into_iter()
                        .map(|look| (look.stamp, look)),
                );
            }
        }
        let skip = looks.len().saturating_sub(LAST_FIGURES);
        looks.values().skip(skip).map(LookView::of).collect()
    }

    /// Returns the cached result at once, and refreshes it in the background if it is old. For live
    /// pages.
    pub fn around_lately(self: &Arc<Self>, node: NodeId) -> Arc<Around> {
        let state = self.control.state();
        let mut watched = self.cache.lock();
        watched.retain(|node, _| state.members.contains_key(node));
        if !state.members.contains_key(&node) {
            return Arc::default();
        }
        let seen = watched.entry(node).or_default();
        if !seen.is_asked && seen.at.is_none_or(|at| at.elapsed() >= INSIDE_FRESH) {
            seen.is_asked = true;
            let here = self.clone();
            worker::spawn("looking around", async move {
                let (_inside, why) = here.introspection.inside_lately(node);
                here.look_around(node, why).await;
            });
        }
        Arc::clone(&seen.around)
    }

    /// Refreshes the cached result. `why` is set if the node does not answer.
    pub async fn look_around(&self, node: NodeId, why: Option<&'static str>) {
        let around = match why {
            None => Around {
                boxes: self.black_box.boxes_of(node).await,
                last: None,
            },
            Some(why) => Around {
                boxes: BoxesView::default(),
                last: self.last_of(node, why).await,
            },
        };
        self.cache.lock().insert(
            node,
            Cached {
                at: Some(time::mono()),
                around: Arc::new(around),
                is_asked: false,
            },
        );
    }
}

/// Parses the samples of `node`. Skips invalid lines and those of other nodes.
fn read_looks(node: NodeId, told: &[Blob]) -> Vec<Look> {
    let records = told
        .iter()
        .take(LAST_FIGURES)
        .filter_map(|line| Record::parse(&line.0));
    records
        .filter(|record| record.node == node)
        .filter_map(|record| Look::of_record(&record))
        .collect()
}
