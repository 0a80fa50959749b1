//! Summarises a stopped node from its data directory: why its process exited, its log, obvious disk
//! problems, and advice. Building the summary changes nothing. The command line shows the summary,
//! and so does the rescue console, which runs when the server fails at every start.

use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::crashes::view::{CrashQuery, CrashView, CrashesView, SilentNode};
use crate::doctor::Check;
use crate::log_search::{self, LineView, LogPage, LogQuery};
use crate::{blackbox, logs};
use ringfort_base::id::NodeId;
use ringfort_base::limits::CRASH_SEARCH_TIMEOUT;
use ringfort_base::{release, schema, time};
use ringfort_observe::crash::filter::Filter;
use ringfort_observe::crash::{Kind, Short};
use ringfort_observe::logline::merge::{MergedPage, NodeRecords, merge};
use ringfort_observe::logline::{LogRecord, text};
use ringfort_observe::rescue::{LastExit, RescueHandover, StartFailureCause};
use ringfort_proto::diagnostics::stamp::Stamp;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::program::COMMIT;
use ringfort_store::crashes::CrashReportDir;
use ringfort_store::data_dir::DataDirError;
use ringfort_store::identity::{Identity, operators};
use ringfort_store::log_file::read::{MatchAll, PageQuery, ReadFrom};
use ringfort_store::space::Space;
use ringfort_store::{data_dir, identity, slots, space};

/// The number of log lines in the overview.
const LOG_LINES_SHOWN: usize = 20;
/// How many log lines are read to find the [`LOG_LINES_SHOWN`] lines of the overview. It is high
/// because repetitive lines are skipped, and under load most lines may be repetitive.
const LOG_LINES_SCANNED: usize = 4096;
/// The disk space that the node needs at startup, for a journal segment and some index files.
/// `free_bytes_needed` adjusts this value for small disks and for `reserve_bytes`.
const STARTUP_SPACE_BYTES: u64 = 64 * 1024 * 1024;
/// If the free space on a full disk grows by this much, somebody must have deleted files, so a
/// restart is worth trying.
const FREE_BYTES_GAIN_MIN: u64 = 16 * 1024 * 1024;

/// The maximum number of crash reports in the overview. It is enough for one crash loop and a few
/// earlier crashes.
const CRASHES_SHOWN_MAX: usize = 10;

/// The name of the check for a data directory that is locked by another process.
pub(super) const LOCK_CHECK_NAME: &str = "lock";

/// The data directory of a node whose server process is not running.
#[derive(Debug, Clone)]
pub struct StoppedNodeDir {
    pub data_dir: PathBuf,
    /// The disk space that must stay free.
    pub reserve_bytes: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
#[schemars(rename = "RescueState")]
pub enum RescueState {
    /// The node is running normally.
    Well,
    /// The node failed at too many starts in a row, and its rescue console is running.
    Rescue,
    /// The node is stopped, or between two starts.
    Stopped,
}

/// The node's last unclean exit, such as a crash.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct LastView {
    /// The id of the crash report, if one could be stored.
    pub id: Option<String>,
    pub kind: Kind,
    pub reason: String,
    #[schemars(transform = schema::time)]
    pub at: String,
}

/// One step of the advice on how to repair the node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct StepView {
    /// The instruction for the operator.
    pub words: String,
    /// Empty if the step has no command.
    pub command: String,
}

/// The response of a node that is running and needs no rescue.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "RescueNotNeeded")]
pub struct Well {
    /// Always `well`.
    pub state: RescueState,
    pub node: NodeId,
    pub name: String,
    pub release: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "RescueOverview")]
pub struct Overview {
    pub state: RescueState,
    /// Null if the identity is unreadable.
    pub node: Option<NodeId>,
    /// Empty if the identity is unreadable.
    pub name: String,
    /// The release of the program that produced this overview.
    pub release: String,
    /// The previous release, if this machine can roll back to it.
    pub way_back: Option<String>,
    /// The commit from which the program was built.
    pub build: String,
    /// How many times in a row the node exited soon after its start. This is 0 unless the overview
    /// comes from the rescue console.
    pub ends: u32,
    /// When the first of those exits happened.
    #[schemars(transform = schema::time)]
    pub since: Option<String>,
    /// When the node will next try to start.
    #[schemars(transform = schema::time)]
    pub next_try: Option<String>,
    /// The last unclean exit.
    pub last: Option<LastView>,
    /// One sentence that explains the last exit.
    pub means: String,
    /// What to do, in this order.
    pub steps: Vec<StepView>,
    /// Quick checks of the disk.
    pub checks: Vec<Check>,
    /// The most recent crash reports of this node, newest first.
    pub crashes: Vec<Short>,
    /// The last lines of the node's log.
    pub log: Vec<String>,
    /// How many operators can sign in. Null if the list of operators is unreadable.
    #[serde(rename = "operators")]
    pub operator_count: Option<usize>,
}

impl StoppedNodeDir {
    /// Builds the overview of a stopped node from its files.
    pub fn overview_of_stopped_node(&self) -> Overview {
        self.overview(None)
    }

    /// Selects the previous release for the next start, and returns its version. Fails if a
    /// rollback is not possible.
    pub fn roll_back_release(&self) -> Result<String, NodeError> {
        let previous_release =
            slots::roll_back(&self.data_dir, "an operator took this machine back");
        let refusal = "this machine has no previous release to go back to; nothing was changed";
        let previous_release =
            previous_release.map_err(NodeError::io("choosing the previous release"))?;
        previous_release.ok_or_else(|| NodeError::Unprocessable(refusal.to_owned()))
    }

    pub(super) fn overview(&self, handover: Option<&RescueHandover>) -> Overview {
        let identity_dir = self.data_dir.join("identity");
        let identity = identity::read(&identity_dir).ok().flatten();
        let node = identity.as_ref().map(|identity| identity.node);
        let crashes = self.crashes_of(node);
        let last_exit = match handover {
            Some(handover) => handover.last_exit.clone(),
            None => crashes.iter().find(|crash| crash.fatal).map(last_exit_of),
        };
        let cause = StartFailureCause::classify(last_exit.as_ref(), self.is_low_on_space());

        let report_id = last_exit
            .as_ref()
            .and_then(|last_exit| last_exit.crash_id.as_deref())
            .unwrap_or("ID");
        let name = identity.map(|identity| identity.name).unwrap_or_default();
        // In the advice's commands, the words `ID` and `NAME` always stand for the crash report's
        // id and the node's name.
        let fill_placeholders = |command: &str| {
            let fill_word = |word| match word {
                "ID" => report_id,
                "NAME" if !name.is_empty() => &name,
                other => other,
            };
            command
                .split(' ')
                .map(fill_word)
                .collect::<Vec<_>>()
                .join(" ")
        };

        let steps = cause.advice().iter();
        Overview {
            state: if handover.is_some() {
                RescueState::Rescue
            } else {
                RescueState::Stopped
            },
            node,
            release: release::own().to_owned(),
            way_back: slots::rollback_release(&self.data_dir),
            build: COMMIT.to_owned(),
            ends: handover.map_or(0, |handover| handover.early_exit_count),
            since: handover.map(|handover| time::rfc3339(handover.first_exit_ms)),
            next_try: handover.map(|handover| time::rfc3339(handover.next_start_ms)),
            means: cause.explanation().to_owned(),
            steps: steps
                .map(|step| StepView {
                    words: step.instruction.to_owned(),
                    command: fill_placeholders(step.command),
                })
                .collect(),
            last: last_exit.map(|last| LastView {
                id: last.crash_id,
                kind: last.kind,
                reason: last.reason,
                at: time::rfc3339(last.at_ms),
            }),
            checks: self.checks(),
            crashes: crashes.into_iter().take(CRASHES_SHOWN_MAX).collect(),
            log: self.log_tail(&name),
            operator_count: operators::read(&identity_dir)
                .ok()
                .flatten()
                .map(|operators_by_name| operators_by_name.len()),
            name,
        }
    }

    /// Returns the crash reports of `node`, or of all nodes if it is `None`, newest first.
    fn crashes_of(&self, node: Option<NodeId>) -> Vec<Short> {
        let mut reports = CrashReportDir::in_data_dir(&self.data_dir)
            .list()
            .unwrap_or_default()
            .reports;
        reports.retain(|crash| node.is_none_or(|node| crash.node == node));
        reports.reverse();
        reports
    }

    /// Returns the matching reports on this machine, including copies of other nodes' reports.
    pub(super) fn crashes(&self, query: &CrashQuery) -> Result<CrashesView, NodeError> {
        let to_node_error = NodeError::io("looking through crash reports");
        let filter =
            Filter::new(&query.search).map_err(|error| to_node_error(io::Error::other(error)))?;
        let deadline = Some(time::mono() + CRASH_SEARCH_TIMEOUT);
        let search_result = CrashReportDir::in_data_dir(&self.data_dir)
            .find(&|report| filter.matches(report), deadline)
            .map_err(to_node_error)?;

        let this_node = identity::read(&self.data_dir.join("identity"))
            .ok()
            .flatten()
            .map(|identity| identity.node);
        let to_crash_view = |crash| CrashView {
            crash,
            stored_on: this_node.into_iter().collect(),
        };

        let reason = "there are too many reports to look through in time: older ones are missing";
        let truncation_notice = match this_node {
            Some(node) if search_result.is_truncated => Some(SilentNode {
                node,
                reason: reason.to_owned(),
            }),
            Some(_) | None => None,
        };

        let matching_crashes = search_result
            .reports
            .into_iter()
            .rev()
            .filter(|crash| query.matches(crash));
        Ok(CrashesView {
            crashes: matching_crashes.map(to_crash_view).collect(),
            unheard: truncation_notice.into_iter().collect(),
            damaged: search_result.damaged_file_names,
        })
    }

    pub(crate) fn is_low_on_space(&self) -> bool {
        space::measure(&self.data_dir)
            .is_ok_and(|space| space.is_low(self.free_bytes_needed(space)))
    }

    /// Returns the free space that the node needs to start.
    fn free_bytes_needed(&self, space: Space) -> u64 {
        self.reserve_bytes
            .max(STARTUP_SPACE_BYTES.min(space.total_bytes / 20))
    }

    /// Returns the amount of free space at which a restart is worth trying, or `None` if the disk
    /// is not low on space.
    pub(super) fn free_bytes_target(&self) -> Option<u64> {
        let space = space::measure(&self.data_dir).ok()?;
        let needed_bytes = self.free_bytes_needed(space);
        space
            .is_low(needed_bytes)
            .then(|| needed_bytes.min(space.free_bytes.saturating_add(FREE_BYTES_GAIN_MIN)))
    }

    pub(super) fn has_free_bytes(&self, bytes: u64) -> bool {
        space::measure(&self.data_dir).is_ok_and(|space| !space.is_low(bytes))
    }

    fn checks(&self) -> Vec<Check> {
        let mut checks = vec![self.check_free_space()];

        let access_problems = data_dir::access_problems(&self.data_dir);
        if access_problems.is_empty() {
            checks.push(Check::ok("rights", "all of it can be read and written"));
        }
        for problem in access_problems {
            checks.push(Check::fail("rights", problem));
        }

        let identity_dir = self.data_dir.join("identity");
        checks.push(match identity::read(&identity_dir) {
            Ok(Some(Identity { node, cluster, .. })) => {
                Check::ok("identity", format!("node {node} of cluster {cluster}"))
            }
            Ok(None) => Check::fail(
                "identity",
                format!("no node was born in {}", self.data_dir.display()),
            ),
            Err(error) => Check::fail("identity", error.to_string()),
        });

        checks.push(match operators::read(&identity_dir) {
            Ok(Some(operators_by_name)) if !operators_by_name.is_empty() => Check::ok(
                "operators",
                format!("{} can sign in here", operators_by_name.len()),
            ),
            Ok(_) => Check::warn(
                "operators",
                "nobody can sign in here; on this machine `ringfort rescue` shows all of it",
            ),
            Err(error) => Check::warn("operators", format!("nobody can sign in here: {error}")),
        });

        if self.data_dir.join("LOCK").exists()
            && let Err(error @ DataDirError::InUse { .. }) = data_dir::lock(&self.data_dir)
        {
            checks.push(Check::warn(LOCK_CHECK_NAME, error.to_string()));
        }
        checks
    }

    fn check_free_space(&self) -> Check {
        let mib = |bytes: u64| bytes / (1024 * 1024);
        match space::measure(&self.data_dir) {
            Ok(space) if space.free_bytes < self.free_bytes_needed(space) => {
                let free_mib = mib(space.free_bytes);
                let needed_mib = mib(self.free_bytes_needed(space));
                Check::fail(
                    "room",
                    format!(
                        "only {free_mib} MiB are free, and a start needs {needed_mib} MiB: make room"
                    ),
                )
            }
            Ok(space) => match space.free_inodes_if_low() {
                Some(free_inodes) => Check::fail(
                    "room",
                    format!("no room for more files (inodes), {free_inodes} are left: remove some"),
                ),
                None => Check::ok(
                    "room",
                    format!(
                        "{} of {} MiB free",
                        mib(space.free_bytes),
                        mib(space.total_bytes)
                    ),
                ),
            },
            Err(error) => Check::fail("room", format!("{}: {error}", self.data_dir.display())),
        }
    }

    /// Returns the last lines of the log, oldest first. A repetitive line, such as one about a
    /// refused request, appears only at its last occurrence. Under load, the repetitions would
    /// otherwise crowd out all other lines.
    fn log_tail(&self, node_name: &str) -> Vec<String> {
        let query = PageQuery {
            lines_max: LOG_LINES_SCANNED,
            bytes_max: LOG_LINES_SCANNED * 1024,
            ..PageQuery::default()
        };
        let page = logs::reader(self.log_dir())
            .read_page(ReadFrom::Before(u64::MAX), &query, &MatchAll)
            .unwrap_or_default();

        let mut seen_kinds = BTreeSet::new();
        let is_shown = |record: &LogRecord| {
            // Repetitive lines have one of two fields: `problem`, the error code of a refused
            // request, or `place`, a call site whose logging was rate-limited. That field's value
            // is the line's kind. Lines with neither field are always shown.
            let kind = record
                .fields
                .get("problem")
                .or_else(|| record.fields.get("place"));
            kind.is_none_or(|kind| seen_kinds.insert((record.message.clone(), kind.clone())))
        };
        let records = page
            .lines
            .iter()
            .filter_map(|line| LogRecord::parse(&line.bytes))
            .filter(is_shown);

        let mut lines: Vec<String> = records
            .take(LOG_LINES_SHOWN)
            .map(|record| text::format_line(&record, node_name))
            .collect();
        lines.reverse();
        lines
    }

    pub(super) fn log_dir(&self) -> PathBuf {
        self.data_dir
            .join(blackbox::BLACKBOX_DIR)
            .join(logs::LOG_DIR)
    }

    pub(super) fn log_page(&self, query: &LogQuery, node_name: &str) -> Result<LogPage, NodeError> {
        let request = query.to_lines_request(query.after);

        let search_result = log_search::search_log(&logs::reader(self.log_dir()), &request);
        let search_result = search_result.map_err(|source| {
            if source.kind() == std::io::ErrorKind::InvalidInput {
                NodeError::Unprocessable(source.to_string())
            } else {
                NodeError::Io {
                    operation: "looking through the log",
                    source,
                }
            }
        })?;

        let records: Vec<LogRecord> = search_result
            .lines
            .iter()
            .filter_map(|line| LogRecord::parse(&line.0))
            .collect();
        let damaged_lines = search_result.damaged_line_count
            + search_result.lines.len().saturating_sub(records.len()) as u64;

        let node_records = NodeRecords {
            records,
            stopped_at: search_result.stopped_at.map(Stamp),
        };
        let MergedPage {
            records,
            next_cursor,
        } = merge(vec![node_records], request.direction, query.lines_max);

        let newest_cursor = records.last().map(|record| record.key().to_string());
        let to_line_view = |record: LogRecord| LineView {
            at: time::rfc3339(record.stamp.ms()),
            name: node_name.to_owned(),
            record: text::sanitize_record(record),
        };
        Ok(LogPage {
            lines: records.into_iter().map(to_line_view).collect(),
            next_cursor: next_cursor.map(|key| key.to_string()),
            newest_cursor,
            unresponsive_nodes: Vec::new(),
            damaged_lines,
        })
    }
}

fn last_exit_of(crash: &Short) -> LastExit {
    LastExit {
        crash_id: Some(crash.id.as_str().to_owned()),
        kind: crash.kind,
        reason: crash.reason.clone(),
        exit_status: crash.exit_status,
        at_ms: time::parse_rfc3339(&crash.at).unwrap_or_default(),
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::{RescueState, StoppedNodeDir};
    use crate::doctor::CheckVerdict;
    use crate::log_search::LogQuery;
    use crate::logs;
    use ringfort_base::id::NodeId;
    use ringfort_observe::crash::{CrashId, Kind, Report};
    use ringfort_observe::logline::LogRecord;
    use ringfort_observe::rescue::RescueHandover;
    use ringfort_proto::diagnostics::search::Level;
    use ringfort_proto::diagnostics::stamp::Stamp;
    use ringfort_store::crashes::CrashReportDir;
    use ringfort_store::log_file::{SizeLimits, Writer};

    fn stopped_node_dir(data_dir: &Path, reserve_bytes: u64) -> StoppedNodeDir {
        let data_dir = data_dir.to_owned();
        StoppedNodeDir {
            data_dir,
            reserve_bytes,
        }
    }

    fn store_crash_report(data_dir: &Path, at_ms: u64, kind: Kind, fatal: bool) {
        let id = CrashId::new(at_ms, NodeId(1), 7);
        let at = ringfort_base::time::rfc3339(at_ms);
        let report = Report {
            fatal,
            ..Report::new(id, at, at_ms, kind, "a reason".to_owned())
        };
        CrashReportDir::in_data_dir(data_dir)
            .store(&report.finalize())
            .unwrap();
    }

    #[test]
    fn overview_of_a_stopped_node_bases_its_advice_on_the_last_fatal_crash() {
        let dir = tempfile::tempdir().unwrap();
        let stopped_node_dir = stopped_node_dir(dir.path(), 0);
        store_crash_report(dir.path(), 1, Kind::Exit, true);
        store_crash_report(dir.path(), 2, Kind::Panic, true);
        store_crash_report(dir.path(), 3, Kind::Panic, false);
        let overview = stopped_node_dir.overview_of_stopped_node();
        assert_eq!(
            (overview.state, overview.crashes.len(), overview.ends),
            (RescueState::Stopped, 3, 0)
        );
        let last = overview.last.unwrap();
        assert_eq!(
            (last.kind, last.id.unwrap()),
            (
                Kind::Panic,
                CrashId::new(2, NodeId(1), 7).as_str().to_owned()
            )
        );
        assert!(
            overview.steps[0]
                .command
                .contains("export 0000000000002-1-"),
            "{:?}",
            overview.steps
        );
        assert!(!dir.path().join("LOCK").exists(), "only looked at");
        assert!(!dir.path().join("blackbox").exists(), "only looked at");
    }

    #[test]
    fn full_disk_takes_precedence_over_other_causes() {
        let dir = tempfile::tempdir().unwrap();
        let stopped_node_dir = stopped_node_dir(dir.path(), u64::MAX);
        store_crash_report(dir.path(), 1, Kind::Panic, true);
        let overview = stopped_node_dir.overview(Some(&RescueHandover {
            early_exit_count: 5,
            ..RescueHandover::default()
        }));
        assert!(overview.means.contains("full"), "{overview:?}");
        assert!(
            overview.steps[0].words.contains("Make room"),
            "{overview:?}"
        );
        assert_eq!(
            (overview.state, overview.checks[0].verdict),
            (RescueState::Rescue, CheckVerdict::Fail)
        );
    }

    #[test]
    fn missing_log_returns_an_empty_page() {
        let dir = tempfile::tempdir().unwrap();
        let stopped_node_dir = stopped_node_dir(dir.path(), 0);
        let page = stopped_node_dir
            .log_page(&LogQuery::default(), "n1")
            .unwrap();
        assert!(page.lines.is_empty(), "{page:?}");
        assert!(page.next_cursor.is_none(), "{page:?}");
    }

    #[test]
    fn repeated_refusals_do_not_hide_the_lines_before_the_crash() {
        let dir = tempfile::tempdir().unwrap();
        let stopped_node_dir = stopped_node_dir(dir.path(), 0);
        let size_limits = SizeLimits {
            segment_bytes: 1 << 20,
            total_bytes: 1 << 22,
        };
        let mut writer = Writer::open(
            &stopped_node_dir.log_dir(),
            size_limits,
            logs::indexed_properties,
        )
        .unwrap();
        let refusals = std::iter::repeat_n(("a request was not served", Some("recovering")), 2000);
        let lines = [("the disk fails", None)]
            .into_iter()
            .chain(refusals)
            .chain([("the worker ended", None)]);
        for (sequence_number, (message, problem)) in (1..).zip(lines) {
            let record = LogRecord {
                stamp: Stamp::start_of_ms(sequence_number),
                node: NodeId(1),
                sequence_number,
                level: Level::Warn,
                target: "ringfort".to_owned(),
                message: message.to_owned(),
                fields: problem
                    .map(|code: &str| ("problem".to_owned(), code.to_owned()))
                    .into_iter()
                    .collect(),
                spans: Vec::new(),
            };
            logs::append(&mut writer, &record).unwrap();
        }
        writer.flush().unwrap();
        let log = stopped_node_dir.overview_of_stopped_node().log;
        assert!(log.len() == 3, "{log:#?}");
        assert!(log[0].contains("the disk fails"), "{log:#?}");
        assert!(log[2].contains("the worker ended"), "{log:#?}");
    }
}
