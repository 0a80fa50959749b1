//! Collects the crash reports of all nodes, and merges the copies of each report. Also lists the
//! nodes that did not respond.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::crashes;
use crate::crashes::CrashReports;
use ringfort_base::id::NodeId;
use ringfort_base::limits::CRASH_REPORT_COPIES;
use ringfort_base::time::{self, WallTime};
use ringfort_observe::crash::{CrashId, Kind, Report, Short};
use ringfort_proto::diagnostics::diagnosis::{DiagnosisQuery, DiagnosisRequest, DiagnosisResponse};
use ringfort_proto::diagnostics::search::CrashSearch;
use ringfort_runtime::cluster::queries::DIAGNOSIS_TIMEOUT;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::worker;

/// At most this many reports are listed, which is enough for every node of a large cluster.
const LISTED_REPORTS_MAX: usize = 5000;

/// The summary of a report, and the nodes that store it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "CrashInShort")]
pub struct CrashView {
    #[serde(flatten)]
    pub crash: Short,
    /// The nodes that store a copy of the report.
    #[serde(rename = "kept_on")]
    pub stored_on: Vec<NodeId>,
}

/// A node that did not respond, or responded incompletely.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct SilentNode {
    pub node: NodeId,
    pub reason: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Crashes")]
pub struct CrashesView {
    /// The reports, newest first.
    pub crashes: Vec<CrashView>,
    /// The nodes that did not respond, or responded incompletely. Reports stored only on these
    /// nodes may be missing.
    pub unheard: Vec<SilentNode>,
    /// The unreadable report files on the node that serves this response.
    pub damaged: Vec<String>,
}

/// Selects reports. An unset field matches everything.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct CrashQuery {
    pub kind: Option<Kind>,
    /// The id or name of a node.
    pub node: Option<String>,
    /// The earliest time of a crash, in milliseconds since 1970.
    pub since_ms: Option<u64>,
    pub until_ms: Option<u64>,
    pub search: CrashSearch,
}

impl CrashQuery {
    /// Returns whether the summary matches. `search` is not checked here, because it needs the full
    /// report.
    pub(crate) fn matches(&self, crash: &Short) -> bool {
        let at_ms = time::parse_rfc3339(&crash.at).unwrap_or_default();
        self.kind.is_none_or(|kind| crash.kind == kind)
            && self
                .node
                .as_ref()
                .is_none_or(|node| crash.name == *node || crash.node.to_string() == *node)
            && self.since_ms.is_none_or(|since_ms| at_ms >= since_ms)
            && self.until_ms.is_none_or(|until_ms| at_ms <= until_ms)
    }
}

impl CrashReports {
    pub(crate) async fn collect_all(&self) -> CrashesView {
        self.collect_matching(&CrashQuery::default()).await
    }

    /// Returns the latest report of a fatal crash on any node, if there is one since `since_ms`.
    pub(crate) async fn latest_fatal_crash(&self, since_ms: u64) -> Option<Short> {
        const CLOCK_TOLERANCE_MS: u64 = 60_000;

        // Ignore reports dated in the future, which come from a wrong clock. Such a report would
        // hide all newer crashes until its date has passed.
        let until_ms = WallTime::now().as_millis() + CLOCK_TOLERANCE_MS;
        let query = CrashQuery {
            since_ms: Some(since_ms),
            until_ms: Some(until_ms),
            ..CrashQuery::default()
        };

        let local_reports = self.local_reports_since(since_ms);
        // Each report is stored on the node that crashed and on `CRASH_REPORT_COPIES` peers. In a
        // cluster no larger than that, this node has every report and need not query the others.
        let reports = if self.control.node_names().len() > CRASH_REPORT_COPIES + 1 {
            self.cluster
                .query_all(
                    DiagnosisQuery::CrashesSince(since_ms),
                    DIAGNOSIS_TIMEOUT,
                    local_reports,
                )
                .await
                .0
                .concat()
        } else {
            local_reports.await
        };

        // Times in RFC 3339 and UTC sort as text.
        reports
            .into_iter()
            .filter(|report| report.fatal && query.matches(report))
            .max_by(|one, other| one.at.cmp(&other.at))
    }

    /// Returns this node's stored reports since `since_ms`. Older reports are not read, so their
    /// number does not affect the cost.
    pub async fn local_reports_since(&self, since_ms: u64) -> Vec<Short> {
        let (crash_dir, task_description) = (self.crash_dir(), "listing crash reports");
        let list_reports = move || crash_dir.reports_created_since(since_ms);
        let list_result = worker::run_blocking_io(task_description, list_reports).await;
        list_result
            .inspect_err(|error| tracing::warn!(%error, "the verdict may lack a crash"))
            .unwrap_or_default()
    }

    /// Collects the reports that match `query` from all nodes.
    pub async fn collect_matching(&self, query: &CrashQuery) -> CrashesView {
        let request = match &query.search {
            CrashSearch {
                text: None,
                regex: None,
            } => DiagnosisRequest::ListCrashes,
            search => DiagnosisRequest::FindCrashes(search.clone()),
        };
        let local_response = async {
            if let DiagnosisRequest::FindCrashes(search) = &request {
                return self.search_crashes(search).await;
            }
            self.local_crash_summaries().await
        };

        let mut crash_views = BTreeMap::<CrashId, CrashView>::new();
        let mut incomplete_nodes = Vec::new();
        for response in self.cluster.diagnose_all(&request, local_response).await {
            let node = response.node;
            let mut record_incomplete_node = |reason: &str| {
                incomplete_nodes.push(SilentNode {
                    node,
                    reason: reason.to_owned(),
                });
            };
            let reports = match response.response {
                Ok(DiagnosisResponse::Crashes(reports)) => reports,
                Ok(DiagnosisResponse::CrashesFound {
                    reports,
                    is_truncated,
                }) => {
                    if is_truncated {
                        record_incomplete_node(
                            "it has too many reports to look through in time: older ones are missing",
                        );
                    }
                    reports
                }
                Ok(DiagnosisResponse::Refused(_)) => {
                    record_incomplete_node("too many look at once there");
                    continue;
                }
                Ok(_) => {
                    record_incomplete_node("its answer is not understood");
                    continue;
                }
                Err(reason) => {
                    record_incomplete_node(reason);
                    continue;
                }
            };

            let summaries = reports
                .iter()
                .take(LISTED_REPORTS_MAX)
                .filter_map(|summary| Short::parse(&summary.0));
            for crash in summaries.filter(|crash| query.matches(crash)) {
                let new_view = || CrashView {
                    crash: crash.clone(),
                    stored_on: Vec::new(),
                };
                let view = crash_views.entry(crash.id.clone()).or_insert_with(new_view);
                view.stored_on.push(node);
                // One node's copy may have missed the last update of the repeat count, so use the
                // copy with the highest count.
                if crash.repeats > view.crash.repeats {
                    view.crash = crash;
                }
            }
        }

        let damaged_files = crashes::list_stored_reports(self.disk.dir())
            .await
            .map(|listing| listing.damaged_file_names)
            .unwrap_or_default();
        let mut crash_views = Vec::from_iter(crash_views.into_values());
        let now_ms = WallTime::now().as_millis();
        crash_views.sort_by_cached_key(|view| view.crash.id.sort_key(now_ms));
        CrashesView {
            crashes: crash_views
                .into_iter()
                .rev()
                .take(LISTED_REPORTS_MAX)
                .collect(),
            unheard: incomplete_nodes,
            damaged: damaged_files,
        }
    }

    /// Returns a whole report from any node that stores it. Fails with [`NodeError::NotFound`] if
    /// no node that responds has it.
    pub async fn fetch_report(&self, id: &str) -> Result<Report, NodeError> {
        let not_found = || NodeError::not_found("crash report", id);
        let id = CrashId::parse(id).ok_or_else(not_found)?;

        let mut responses = vec![Ok(self.local_crash_report(id.as_str()).await)];
        if !matches!(
            responses.as_slice(),
            [Ok(DiagnosisResponse::Crash(Some(_)))]
        ) {
            let all_responses = self
                .cluster
                .diagnose_all(
                    &DiagnosisRequest::Crash {
                        id: id.as_str().to_owned(),
                    },
                    self.local_crash_report(id.as_str()),
                )
                .await;
            responses.extend(all_responses.into_iter().map(|response| response.response));
        }

        let mut reports = responses.into_iter().filter_map(|response| match response {
            Ok(DiagnosisResponse::Crash(Some(report))) => Report::parse(&report.0).ok(),
            Ok(_) | Err(_) => None,
        });
        reports.find(|report| report.id == id).ok_or_else(not_found)
    }
}
