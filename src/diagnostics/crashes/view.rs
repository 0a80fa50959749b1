//! Collects the crash reports of all nodes, merges duplicates and names the nodes that did not
//! answer.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::crashes;
use crate::crashes::CrashReports;
use ringfort_base::id::NodeId;
use ringfort_base::limits::CRASH_COPIES;
use ringfort_base::time::{self, WallTime};
use ringfort_observe::crash::{CrashId, Kind, Report, Short};
use ringfort_proto::diagnostics::diagnosis::{DiagnosisQuery, DiagnosisRequest, DiagnosisResponse};
use ringfort_proto::diagnostics::search::CrashSearch;
use ringfort_runtime::cluster::queries::DIAGNOSIS_TIMEOUT;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::worker;

/// At most this many reports are listed, which is enough for every node of a large cluster.
const SHOWN_MAX: usize = 5000;

/// The summary of a report, and the nodes that store it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "CrashInShort")]
pub struct CrashView {
    #[serde(flatten)]
    pub crash: Short,
    pub kept_on: Vec<NodeId>,
}

/// A node that did not answer.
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
    /// The nodes that did not respond in full. Reports that only they store may be missing.
    pub unheard: Vec<SilentNode>,
    /// Report files on this node that cannot be read.
    pub damaged: Vec<String>,
}

/// Selects reports. An unset field matches everything.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct CrashQuery {
    pub kind: Option<Kind>,
    /// The number or name of a node.
    pub node: Option<String>,
    /// The earliest time of a crash, in milliseconds since 1970.
    pub since_ms: Option<u64>,
    pub until_ms: Option<u64>,
    pub search: CrashSearch,
}

impl CrashQuery {
    /// Returns whether the summary matches. `search` is not checked here.
    pub(crate) fn matches(&self, crash: &Short) -> bool {
        let at_ms = time::parse_rfc3339(&crash.at).unwrap_or_default();
        self.kind.is_none_or(|kind| crash.kind == kind)
            && self
                .node
                .as_ref()
                .is_none_or(|node| crash.name == *node || crash.node.to_string() == *node)
            && self.since_ms.is_none_or(|since| at_ms >= since)
            && self.until_ms.is_none_or(|until| at_ms <= until)
    }
}

impl CrashReports {
    pub(crate) async fn all(&self) -> CrashesView {
        self.matching(&CrashQuery::default()).await
    }

    /// Returns the latest report since `since_ms` of a failure that ended a machine's process.
    pub(crate) async fn latest_crash(&self, since_ms: u64) -> Option<Short> {
        const CLOCK_TOLERANCE_MS: u64 = 60_000;

        // A report that a wrong clock has dated in the future would stay the latest until then.
        let until_ms = WallTime::now().as_millis() + CLOCK_TOLERANCE_MS;
        let query = CrashQuery {
            since_ms: Some(since_ms),
            until_ms: Some(until_ms),
            ..CrashQuery::default()
        };

        let local = self.local_reports_since(since_ms);
        // In a small cluster each machine has a copy of every report.
        let reports = if self.control.node_names().len() > CRASH_COPIES + 1 {
            self.cluster
                .ask_all(
                    DiagnosisQuery::CrashesSince(since_ms),
                    DIAGNOSIS_TIMEOUT,
                    local,
                )
                .await
                .0
                .concat()
        } else {
            local.await
        };

        // Times in RFC 3339 and UTC sort as text.
        reports
            .into_iter()
            .filter(|it| it.fatal && query.matches(it))
            .max_by(|one, other| one.at.cmp(&other.at))
    }

    /// Returns this node's stored reports since `since_ms`. It reads no older ones, so its cost
    /// does not grow with their number.
    pub async fn local_reports_since(&self, since_ms: u64) -> Vec<Short> {
        let (files, doing) = (self.crash_files(), "listing crash reports");
        let list = move || files.made_since(since_ms);
        let listed = worker::block_io(doing, list).await;
        listed
            .inspect_err(|error| tracing::warn!(%error, "the verdict may lack a crash"))
            .unwrap_or_default()
    }

    /// Collects the reports that match `query` from all nodes.
    pub async fn matching(&self, query: &CrashQuery) -> CrashesView {
        let request = match &query.search {
            CrashSearch {
                text: None,
                regex: None,
            } => DiagnosisRequest::Crashes,
            search => DiagnosisRequest::FindCrashes(search.clone()),
        };
        let local = async {
            if let DiagnosisRequest::FindCrashes(search) = &request {
                return self.search_crashes(search).await;
            }
            self.find_crashes().await
        };

        let mut found = BTreeMap::<CrashId, CrashView>::new();
        let mut silent = Vec::new();
        for response in self.cluster.diagnose_all(&request, local).await {
            let node = response.node;
            let mut mark_silent = |reason: &str| {
                silent.push(SilentNode {
                    node,
                    reason: reason.to_owned(),
                });
            };
            let reports = match response.found {
                Ok(DiagnosisResponse::Crashes(reports)) => reports,
                Ok(DiagnosisResponse::CrashesFound { reports, cut }) => {
                    if cut {
                        mark_silent(
                            "it has too many reports to look through in time: older ones are missing",
                        );
                    }
                    reports
                }
                Ok(DiagnosisResponse::Refused(_)) => {
                    mark_silent("too many look at once there");
                    continue;
                }
                Ok(_) => {
                    mark_silent("its answer is not understood");
                    continue;
                }
                Err(reason) => {
                    mark_silent(reason);
                    continue;
                }
            };

            let summaries = reports
                .iter()
                .take(SHOWN_MAX)
                .filter_map(|short| Short::parse(&short.0));
            for crash in summaries.filter(|crash| query.matches(crash)) {
                let new_view = || CrashView {
                    crash: crash.clone(),
                    kept_on: Vec::new(),
                };
                let view = found.entry(crash.id.clone()).or_insert_with(new_view);
                view.kept_on.push(node);
                // A copy may have missed the last update of the count, so the highest count wins.
                if crash.repeats > view.crash.repeats {
                    view.crash = crash;
                }
            }
        }

        let damaged = crashes::list(self.disk.dir())
            .await
            .map(|listing| listing.damaged)
            .unwrap_or_default();
        let mut found = Vec::from_iter(found.into_values());
        let now_ms = WallTime::now().as_millis();
        found.sort_by_cached_key(|view| view.crash.id.rank(now_ms));
        CrashesView {
            crashes: found.into_iter().rev().take(SHOWN_MAX).collect(),
            unheard: silent,
            damaged,
        }
    }

    /// Returns a whole report from any node that stores it. Fails with [`NodeError::NotFound`] if
    /// no node that responds has it.
    pub async fn report(&self, id: &str) -> Result<Report, NodeError> {
        let missing = || NodeError::not_found("crash report", id);
        let id = CrashId::parse(id).ok_or_else(missing)?;

        let mut responses = vec![Ok(self.find_crash(id.as_str()).await)];
        if !matches!(
            responses.as_slice(),
            [Ok(DiagnosisResponse::Crash(Some(_)))]
        ) {
            let all = self
                .cluster
                .diagnose_all(
                    &DiagnosisRequest::Crash {
                        id: id.as_str().to_owned(),
                    },
                    self.find_crash(id.as_str()),
                )
                .await;
            responses.extend(all.into_iter().map(|response| response.found));
        }

        let mut reports = responses.into_iter().filter_map(|response| match response {
            Ok(DiagnosisResponse::Crash(Some(report))) => Report::parse(&report.0).ok(),
            Ok(_) | Err(_) => None,
        });
        reports.find(|report| report.id == id).ok_or_else(missing)
    }
}
