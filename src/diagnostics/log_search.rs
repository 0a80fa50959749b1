//! Searches the logs of all nodes and merges the lines in causal order. Any node can run a search.
//!
//! Other nodes store a copy of each node's logs, called its *black box*. If a node does not
//! respond, its lines are read from such a copy, and the result names the node that supplied them.
//!
//! A line's [`LineKey`] is its position in the merged order: timestamp, node and sequence number.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::blackbox::BlackBox;
use crate::logs;
use crate::logs::LevelError;
use ringfort_base::id::NodeId;
use ringfort_base::limits::{LOG_PAGE_BYTES_MAX, LOG_PAGE_LINES_DEFAULT};
use ringfort_base::schema;
use ringfort_base::time::{self, WallTime};
use ringfort_observe::logline;
use ringfort_observe::logline::filter::{Filter, SearchError};
use ringfort_observe::logline::merge::NodeRecords;
use ringfort_observe::logline::{LogRecord, merge, text};
use ringfort_proto::access::audit::Via;
use ringfort_proto::access::audit::record::AuditAction;
use ringfort_proto::diagnostics::dates;
use ringfort_proto::diagnostics::diagnosis::{
    DiagnosisRequest, DiagnosisResponse, LinesRequest, LinesResponse,
};
use ringfort_proto::diagnostics::search::{Direction, Level, LineKey, LineSearch};
use ringfort_proto::diagnostics::stamp::Stamp;
use ringfort_runtime::admission::Permits;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::control::Control;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::join::join_all;
use ringfort_runtime::{Runtime, worker};
use ringfort_store::log_file::read::{LineFilter, PageQuery, ReadFrom, Reader};

/// How long one node may search its log to fill one page. The limit is short enough that a user
/// notices no delay, even with the network round trip. If the time runs out, the request for the
/// next page continues the search.
const LOG_SEARCH_BUDGET: Duration = Duration::from_millis(200);

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogQuery {
    /// The node whose log is searched, or `None` for all nodes.
    pub node: Option<NodeId>,
    pub search: LineSearch,
    /// Selects only lines after this key, beginning with the oldest.
    pub after: Option<LineKey>,
    /// Selects only lines before this key. Unless `after` is set, the search begins with the
    /// newest.
    pub before: Option<LineKey>,
    pub lines_max: usize,
}

impl LogQuery {
    /// Builds the request for a node's own log. The request reads forward from `after` if that is
    /// given, and otherwise backward.
    pub(crate) fn to_lines_request(&self, after: Option<LineKey>) -> LinesRequest {
        LinesRequest {
            source_node: None,
            search: self.search.clone(),
            after,
            before: self.before,
            direction: direction_of(after),
            lines_max: u32::try_from(self.lines_max).unwrap_or(u32::MAX),
        }
    }
}

fn direction_of(after: Option<LineKey>) -> Direction {
    match after {
        Some(_) => Direction::Forward,
        None => Direction::Backward,
    }
}

impl Default for LogQuery {
    fn default() -> Self {
        Self {
            node: None,
            search: LineSearch::default(),
            after: None,
            before: None,
            lines_max: LOG_PAGE_LINES_DEFAULT,
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "LogLine")]
pub struct LineView {
    #[schemars(transform = schema::time)]
    pub at: String,
    /// The name of the node that logged the line.
    pub name: String,
    #[serde(flatten)]
    pub record: LogRecord,
}

/// A node that did not respond.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct SilentView {
    pub node: NodeId,
    pub name: String,
    pub reason: String,
    /// The node that supplied the lines instead, from its copy of the unresponsive node's
    /// diagnostic files (the black box).
    #[serde(rename = "from_box_on")]
    pub box_holder: Option<NodeId>,
    /// The name of the node that supplied the lines.
    pub from_box_on_name: Option<String>,
    /// The time of the last line in the copy of the black box.
    pub box_until: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct LogPage {
    /// The lines, oldest first.
    pub lines: Vec<LineView>,
    /// The cursor for the next page in the requested direction, or null if no more lines match.
    #[serde(rename = "next")]
    pub next_cursor: Option<String>,
    /// The cursor of the page's last line. Lines that are logged later sort after this cursor.
    #[serde(rename = "newest")]
    pub newest_cursor: Option<String>,
    /// The nodes that did not respond.
    #[serde(rename = "silent")]
    pub unresponsive_nodes: Vec<SilentView>,
    /// The number of lines that could not be read.
    #[serde(rename = "damaged")]
    pub damaged_lines: u64,
}

/// The lines of one node, and where they came from.
struct NodeLines {
    node: NodeId,
    matches: LinesResponse,
    /// The node that supplied the lines instead of `node`, from the black box that it stores.
    box_holder: Option<NodeId>,
    /// Why the node itself did not supply the lines.
    failure: Option<&'static str>,
}

struct QueryFilter<'a>(&'a Filter);

impl LineFilter for QueryFilter<'_> {
    fn may_match_block(&self, block: &[u8]) -> bool {
        self.0.may_match_block(block)
    }

    fn matches_line(&self, line: &[u8]) -> bool {
        self.0.matches(line)
    }
}

/// Searches the logs of all nodes, and changes log levels temporarily.
pub struct LogSearch {
    cluster: Arc<Cluster>,
    control: Arc<Control>,
    permits: Arc<Permits>,
    black_box: Arc<BlackBox>,
}

impl LogSearch {
    pub fn new(runtime: &Runtime, black_box: Arc<BlackBox>) -> Self {
        Self {
            cluster: runtime.cluster.clone(),
            control: runtime.control.clone(),
            permits: runtime.permits.clone(),
            black_box,
        }
    }

    /// Returns one page of matching lines, merged from all nodes or from `query.node` only.
    pub async fn search_page(&self, query: &LogQuery) -> Result<LogPage, SearchError> {
        // Reject an invalid search before any node is queried.
        Filter::new(query.search.clone(), query.after, query.before)?;

        let nodes = self.nodes_to_query(query.node).into_iter();
        let requests =
            nodes.map(|node| self.fetch_node_lines(node, query.to_lines_request(query.after)));
        let responses = join_all(requests).await;
        Ok(self.merge_page(responses, direction_of(query.after), query.lines_max))
    }

    /// Returns `only_node` if it is given, and otherwise all members.
    fn nodes_to_query(&self, only_node: Option<NodeId>) -> Vec<NodeId> {
        if let Some(node) = only_node {
            return vec![node];
        }

        let state = self.control.state();
        let mut nodes = Vec::from_iter(state.members.keys().copied());
        nodes.retain(|node| state.member(*node).is_some());
        if nodes.is_empty() {
            nodes.push(self.cluster.identity.node);
        }
        nodes
    }

    /// Fetches the lines of one node. If the node does not supply them, reads the most up-to-date
    /// copy of its log (black box) on another node.
    async fn fetch_node_lines(&self, node: NodeId, mut request: LinesRequest) -> NodeLines {
        let failure = match self
            .cluster
            .diagnose_local_or_peer(
                node,
                &DiagnosisRequest::Lines(Box::new(request.clone())),
                self.find_lines(request.clone()),
            )
            .await
        {
            Ok(DiagnosisResponse::Lines(matches)) => {
                return NodeLines {
                    node,
                    matches: *matches,
                    box_holder: None,
                    failure: None,
                };
            }
            Ok(_) => "it cannot respond now",
            Err(reason) => reason,
        };

        // The node did not return its lines, so search the copies on other nodes.
        request.source_node = Some(node);
        let responses = self
            .cluster
            .diagnose_all(
                &DiagnosisRequest::Lines(Box::new(request.clone())),
                self.find_lines(request),
            )
            .await;
        let copies = responses
            .into_iter()
            .filter(|response| response.node != node)
            .filter_map(|response| match response.response {
                Ok(DiagnosisResponse::Lines(matches)) => matches
                    .last_line_key
                    .map(|last_key| (last_key, response.node, *matches)),
                Ok(_) | Err(_) => None,
            });

        let (box_holder, matches) = match copies.max_by_key(|(last_key, ..)| *last_key) {
            Some((_, holder, matches)) => (Some(holder), matches),
            None => (None, LinesResponse::default()),
        };
        NodeLines {
            node,
            matches,
            box_holder,
            failure: Some(failure),
        }
    }

    fn merge_page(
        &self,
        responses: Vec<NodeLines>,
        direction: Direction,
        lines_max: usize,
    ) -> LogPage {
        let state = self.control.state();
        let name_of = |node: NodeId| {
            state
                .members
                .get(&node)
                .map_or_else(|| format!("machine {node}"), |member| member.name.clone())
        };

        let mut records_by_node = Vec::new();
        let mut unresponsive_nodes = Vec::new();
        let mut damaged_lines = 0;
        for NodeLines {
            node,
            matches,
            box_holder,
            failure: reason,
        } in responses
        {
            let records = matches
                .lines
                .iter()
                .filter_map(|line| LogRecord::parse(&line.0))
                .filter(|record| record.node == node);
            let records: Vec<LogRecord> = records.map(text::sanitize_record).collect();
            damaged_lines += matches.damaged_line_count
                + matches.lines.len().saturating_sub(records.len()) as u64;
            records_by_node.push(NodeRecords {
                records,
                stopped_at: matches.stopped_at.map(Stamp),
            });

            if let Some(reason) = reason {
                unresponsive_nodes.push(SilentView {
                    node,
                    name: name_of(node),
                    reason: reason.to_owned(),
                    box_holder,
                    from_box_on_name: box_holder.map(name_of),
                    box_until: box_holder
                        .and(matches.last_line_key)
                        .map(|last_key| time::rfc3339(last_key.stamp.ms())),
                });
            }
        }

        let merged = merge::merge(records_by_node, direction, lines_max);
        let newest_cursor = merged.records.last().map(|record| record.key().to_string());
        let line_view = |record: LogRecord| LineView {
            at: time::rfc3339(record.stamp.ms()),
            name: name_of(record.node),
            record,
        };
        let lines = merged.records.into_iter().map(line_view).collect();
        LogPage {
            lines,
            next_cursor: merged.next_cursor.map(|next| next.to_string()),
            newest_cursor,
            unresponsive_nodes,
            damaged_lines,
        }
    }

    /// Searches this node's own log. If `request.source_node` is set, searches the local copy of
    /// that node's log.
    pub async fn find_lines(&self, request: LinesRequest) -> DiagnosisResponse {
        let dir = match request.source_node {
            Some(node) => self.black_box.copy_dir(node, logs::LOG_DIR),
            None => self.black_box.blackbox_dir().join(logs::LOG_DIR),
        };

        let Ok(permit) = self.permits.acquire_log_search() else {
            return DiagnosisResponse::Refused("too many look at once".to_owned());
        };

        let search_task = worker::run_blocking_io(SEARCH_TASK_NAME, move || {
            let _permit = permit;
            search_log(&logs::reader(dir), &request)
        });
        match search_task.await {
            Ok(matches) => DiagnosisResponse::Lines(Box::new(matches)),
            Err(_) => DiagnosisResponse::Unavailable,
        }
    }

    /// Changes a log level temporarily, on one node or on all. Fails if the change cannot be
    /// recorded in the audit log, unless the caller uses the local control socket. Such a caller
    /// may need the logs to find out why the audit log fails.
    ///
    /// Returns the nodes that did not apply the level, each with its reason. An error means that
    /// nothing was changed.
    pub async fn set_level(
        &self,
        caller: &Caller,
        node: Option<NodeId>,
        target: &str,
        level: Level,
        duration_ms: u64,
    ) -> Result<Vec<(NodeId, String)>, SetLevelError> {
        logs::check_temporary_level(target, duration_ms)?;

        let nodes_text = match node {
            Some(node) => format!("machine {node}"),
            None => "all nodes".to_owned(),
        };
        let until = (WallTime::now() + Duration::from_millis(duration_ms)).rfc3339();
        let description = format!("logs `{target}` at level {level} on {nodes_text} until {until}");
        match self
            .control
            .record_audit(caller, AuditAction::Inspect, description)
            .await
        {
            Ok(_) => {}
            Err(error) if caller.via == Via::Local => {
                tracing::warn!(%error, part = target, level = level.name(), "a level is changed that the audit does not have");
            }
            Err(error) => return Err(error.into()),
        }

        let request = DiagnosisRequest::SetLevel {
            target: target.to_owned(),
            level,
            duration_ms,
        };
        let requests = self.nodes_to_query(node).into_iter().map(|node| {
            let request = &request;
            async move {
                match self
                    .cluster
                    .diagnose_local_or_peer(node, request, async {
                        self.set_local_level(target, level, duration_ms)
                    })
                    .await
                {
                    Ok(DiagnosisResponse::LevelSet) => None,
                    Ok(DiagnosisResponse::Refused(reason)) => Some((node, reason)),
                    Ok(_) => Some((node, "it cannot do that".to_owned())),
                    Err(reason) => Some((node, reason.to_owned())),
                }
            }
        });
        Ok(join_all(requests).await.into_iter().flatten().collect())
    }

    pub fn set_local_level(
        &self,
        target: &str,
        level: Level,
        duration_ms: u64,
    ) -> DiagnosisResponse {
        let Some(logs) = self.black_box.logs() else {
            return DiagnosisResponse::Unavailable;
        };

        match logs.set_temporary_level(target, level, duration_ms) {
            Ok(temporary_level) => {
                let until = time::rfc3339(temporary_level.until_ms);
                tracing::info!(
                    part = target,
                    level = level.name(),
                    until,
                    "a level is changed for a time"
                );
                DiagnosisResponse::LevelSet
            }
            Err(error) => DiagnosisResponse::Refused(error.to_string()),
        }
    }
}

#[derive(Debug, thiserror::Error)]
pub enum SetLevelError {
    #[error(transparent)]
    InvalidLevel(#[from] LevelError),
    /// The audit log could not be written.
    #[error(transparent)]
    Audit(#[from] NodeError),
}

const SEARCH_TASK_NAME: &str = "looking through the log";

/// Searches one log on disk for a page of lines. Blocks on disk I/O.
pub fn search_log(reader: &Reader, request: &LinesRequest) -> std::io::Result<LinesResponse> {
    let filter = Filter::new(request.search.clone(), request.after, request.before);
    let filter =
        filter.map_err(|error| std::io::Error::new(std::io::ErrorKind::InvalidInput, error))?;

    let last_key = logs::last_line_header(reader)?.map(|head| head.key);
    let search_end = match request.search.until_ms {
        Some(_) => u64::MAX,
        None => logs::open_ended_search_limit(
            request.search.since_ms.unwrap_or(0),
            request
                .source_node
                .and(last_key)
                .map(|last_key| last_key.stamp),
        ),
    };

    let page_query = PageQuery {
        since: filter.min_timestamp(),
        until: filter.max_timestamp().min(search_end),
        level_max: filter.level_max(),
        search_bits: filter.target_bloom_bit(),
        lines_max: usize::try_from(request.lines_max)
            .unwrap_or(usize::MAX)
            .min(ringfort_base::limits::LOG_PAGE_LINES_MAX),
        bytes_max: LOG_PAGE_BYTES_MAX,
        deadline: Some(time::mono() + LOG_SEARCH_BUDGET),
    };
    let page = match request.direction {
        Direction::Forward => {
            reader.read_page(ReadFrom::From(0), &page_query, &QueryFilter(&filter))?
        }
        Direction::Backward => reader.read_newest(&page_query, &QueryFilter(&filter))?,
    };

    let search_start = match request.direction {
        Direction::Forward => filter.min_timestamp(),
        Direction::Backward => filter.max_timestamp(),
    };
    // `reached_timestamp` is 0 if the search stopped before it read any line. In that case, report
    // the timestamp at which the search started.
    let reached_timestamp = match page.reached_timestamp {
        0 => search_start,
        reached_timestamp => reached_timestamp,
    };
    Ok(LinesResponse {
        lines: logs::to_blobs(page.lines),
        stopped_at: (!page.is_last).then_some(reached_timestamp),
        damaged_line_count: page.damaged_lines,
        last_line_key: last_key,
    })
}

/// Follows the merged log like `tail -f`, with a separate read position for each node.
pub struct LogFollower {
    query: LogQuery,
    positions: BTreeMap<NodeId, LineKey>,
    start_key: LineKey,
}

impl LogFollower {
    /// Starts after `query.after`, or at the current time if that is `None`.
    pub fn new(query: LogQuery) -> Self {
        let start_key = query
            .after
            .unwrap_or_else(|| LineKey::first_at(Stamp::start_of_ms(WallTime::now().as_millis())));
        Self {
            query,
            positions: BTreeMap::new(),
            start_key,
        }
    }

    /// Returns the next lines after those already returned, at most one page for each node.
    pub async fn next_page(&mut self, log_search: &LogSearch) -> LogPage {
        let nodes = log_search.nodes_to_query(self.query.node);

        let requests = nodes.into_iter().map(|node| {
            let after = self.positions.get(&node).copied().unwrap_or(self.start_key);
            log_search.fetch_node_lines(node, self.query.to_lines_request(Some(after)))
        });
        let mut responses = join_all(requests).await;

        for NodeLines { node, matches, .. } in &mut responses {
            let position = self.positions.entry(*node).or_insert(self.start_key);
            let last_returned_key = matches
                .lines
                .iter()
                .filter_map(|line| logline::parse_head(&line.0))
                .map(|head| head.key)
                .max();
            *position = last_returned_key.unwrap_or(*position).max(*position);
            if let (Some(reached_timestamp), None) = (matches.stopped_at, last_returned_key) {
                *position = (*position).max(LineKey {
                    stamp: Stamp(reached_timestamp),
                    node: NodeId(u64::MAX),
                    sequence_number: u64::MAX,
                });
            }

            // The position may be in the future, if the node's clock was ahead and has since been
            // corrected. The node's new lines would then sort before the position and be missed. So
            // move the position back to the log's last line.
            let now_ms = WallTime::now().as_millis();
            let is_future = |key: &LineKey| dates::is_too_far_ahead(key.stamp.ms(), now_ms);
            if let Some(last_key_in_log) = matches
                .last_line_key
                .filter(|last_key_in_log| is_future(position) && !is_future(last_key_in_log))
            {
                *position = LineKey::first_at(last_key_in_log.stamp);
            }

            // `stopped_at` is the timestamp at which a node's search ended early. The merge would
            // withhold all nodes' lines after that timestamp, to keep one shared cursor valid.
            // Clear it, because a follower has a separate position for each node.
            matches.stopped_at = None;
        }

        log_search.merge_page(responses, Direction::Forward, usize::MAX)
    }
}
