//! Summarises a stopped node from its data directory: why it ended, its log, obvious disk problems
//! and advice. It only reads. The rescue console and the command line both use it.

use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::crashes::view::{CrashQuery, CrashView, CrashesView, SilentNode};
use crate::doctor::Check;
use crate::logs::merged;
use crate::logs::merged::{LineView, LogPage, LogQuery};
use crate::{blackbox, logs};
use ringfort_base::id::NodeId;
use ringfort_base::limits::CRASH_SEARCH_BUDGET;
use ringfort_base::{release, schema, time};
use ringfort_observe::crash::filter::Filter;
use ringfort_observe::crash::{Kind, Short};
use ringfort_observe::logline::{Record, text};
use ringfort_observe::rescue::{Cause, LastEnd, RescueHandover};
use ringfort_proto::diagnostics::diagnosis::LinesRequest;
use ringfort_proto::diagnostics::search::Direction;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::program::COMMIT;
use ringfort_store::crashes::Crashes;
use ringfort_store::data_dir::DataDirError;
use ringfort_store::identity::{Identity, operators};
use ringfort_store::log_file::read::{Everything, PageQuery, ReadFrom};
use ringfort_store::space::Space;
use ringfort_store::{data_dir, identity, slots, space};

/// Log lines on the first page and at a terminal.
const RESCUE_LOG_LINES: usize = 20;
/// Lines that are read to find those. It exceeds what a worker logs about one refusal in a short
/// run under load.
const RESCUE_LOG_LINES_READ: usize = 4096;
/// Free bytes that a start needs, capped at a twentieth of the disk. A start writes a journal
/// segment and some tables.
const RESCUE_ROOM_BYTES: u64 = 64 * 1024 * 1024;
/// This much additional space is worth a new start, because somebody must have freed it.
const RESCUE_ROOM_GAIN_BYTES: u64 = 16 * 1024 * 1024;

/// Reports in one view: those of a crash loop, and a few earlier ones.
const CRASHES_SHOWN: usize = 10;

/// The name of the check whether another process holds the directory.
pub(super) const LOCK: &str = "lock";

#[derive(Debug, Clone)]
pub struct DataLocation {
    pub data: PathBuf,
    /// Bytes of the disk that are kept free.
    pub reserve: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
#[schemars(rename = "RescueState")]
pub enum State {
    Well,
    /// It failed at too many starts in a row, and its rescue console is running.
    Rescue,
    /// It is stopped, or between two starts.
    Stopped,
}

/// The last unclean end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct LastView {
    /// The id of its report, if one could be stored.
    pub id: Option<String>,
    pub kind: Kind,
    pub reason: String,
    #[schemars(transform = schema::time)]
    pub at: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct StepView {
    pub words: String,
    /// Empty if the step has no command.
    pub command: String,
}

/// The view of a running node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "RescueNotNeeded")]
pub struct Well {
    /// Always `well`.
    pub state: State,
    pub node: NodeId,
    pub name: String,
    pub release: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "RescueOverview")]
pub struct Overview {
    pub state: State,
    /// Null if the identity is unreadable.
    pub node: Option<NodeId>,
    /// Empty if the identity is unreadable.
    pub name: String,
    /// The release of the program that reports this.
    pub release: String,
    /// The release that this machine can go back to.
    pub way_back: Option<String>,
    /// The commit that was built.
    pub build: String,
    /// Consecutive ends, each soon after its start. 0 outside the rescue console.
    pub ends: u32,
    /// When the first of them was.
    #[schemars(transform = schema::time)]
    pub since: Option<String>,
    /// When a worker is tried again.
    #[schemars(transform = schema::time)]
    pub next_try: Option<String>,
    pub last: Option<LastView>,
    /// What the last end means, in a sentence.
    pub means: String,
    /// What to do, in this order.
    pub steps: Vec<StepView>,
    /// Quick checks of the disk.
    pub checks: Vec<Check>,
    /// Crash reports of this node, newest first.
    pub crashes: Vec<Short>,
    /// The last lines of its log.
    pub log: Vec<String>,
    /// How many operators can sign in. Null if that is unreadable.
    pub operators: Option<usize>,
}

impl DataLocation {
    /// The overview of a stopped node, from its files.
    pub fn stopped(&self) -> Overview {
        self.overview(None)
    }

    /// Makes the previous release the one that starts next, and returns it. Fails if there is no
    /// way back.
    pub fn go_back(&self) -> Result<String, NodeError> {
        let chosen = slots::fall_back(&self.data, "an operator took this machine back");
        let closed = "this machine has no previous release to go back to; nothing was changed";
        let chosen = chosen.map_err(|source| NodeError::Io {
            doing: "choosing the previous release",
            source,
        })?;
        chosen.ok_or_else(|| NodeError::Unsuitable(closed.to_owned()))
    }

    pub(super) fn overview(&self, handover: Option<&RescueHandover>) -> Overview {
        let dir = self.data.join("identity");
        let who = identity::read(&dir).ok().flatten();
        let node = who.as_ref().map(|who| who.node);
        let crashes = self.crashes_of(node);
        let last = match handover {
            Some(handover) => handover.last.clone(),
            None => crashes.iter().find(|short| short.fatal).map(end_of),
        };
        let cause = Cause::judge(last.as_ref(), self.lacks_room());
        let id = last
            .as_ref()
            .and_then(|last| last.id.as_deref())
            .unwrap_or("ID");
        let name = who.map(|who| who.name).unwrap_or_default();
        // Replace only whole words. No name of ours has these in capitals.
        let filled = |command: &str| {
            let word = |word| match word {
                "ID" => id,
                "NAME" if !name.is_empty() => &name,
                other => other,
            };
            command.split(' ').map(word).collect::<Vec<_>>().join(" ")
        };
        let steps = cause.steps().iter();
        Overview {
            state: if handover.is_some() {
                State::Rescue
            } else {
                State::Stopped
            },
            node,
            release: release::own().to_owned(),
            way_back: slots::rollback_release(&self.data),
            build: COMMIT.to_owned(),
            ends: handover.map_or(0, |handover| handover.ends),
            since: handover.map(|handover| time::rfc3339(handover.since_ms)),
            next_try: handover.map(|handover| time::rfc3339(handover.next_ms)),
            means: cause.means().to_owned(),
            steps: steps
                .map(|step| StepView {
                    words: step.words.to_owned(),
                    command: filled(step.command),
                })
                .collect(),
            last: last.map(|last| LastView {
                id: last.id,
                kind: last.kind,
                reason: last.reason,
                at: time::rfc3339(last.at_ms),
            }),
            checks: self.checks(),
            crashes: crashes.into_iter().take(CRASHES_SHOWN).collect(),
            log: self.tail(&name),
            operators: operators::read(&dir).ok().flatten().map(|all| all.len()),
            name,
        }
    }

    fn crashes_of(&self, node: Option<NodeId>) -> Vec<Short> {
        let mut reports = Crashes::of(&self.data).list().unwrap_or_default().reports;
        reports.retain(|short| node.is_none_or(|node| short.node == node));
        reports.reverse();
        reports
    }

    /// The matching reports stored here, including those of other nodes.
    pub(super) fn crashes(&self, query: &CrashQuery) -> Result<CrashesView, NodeError> {
        let failed = |source| NodeError::Io {
            doing: "looking through crash reports",
            source,
        };
        let filter = Filter::new(&query.search).map_err(|error| failed(io::Error::other(error)))?;
        let deadline = Some(time::mono() + CRASH_SEARCH_BUDGET);
        let found = Crashes::of(&self.data)
            .find(&|report| filter.fits(report), deadline)
            .map_err(failed)?;
        let me = identity::read(&self.data.join("identity"))
            .ok()
            .flatten()
            .map(|who| who.node);
        let view = |crash| CrashView {
            crash,
            kept_on: me.into_iter().collect(),
        };
        let reason = "there are too many reports to look through in time: older ones are missing";
        let unheard = me.filter(|_| found.cut).map(|node| SilentNode {
            node,
            reason: reason.to_owned(),
        });
        let meant = found
            .reports
            .into_iter()
            .rev()
            .filter(|crash| query.takes(crash));
        Ok(CrashesView {
            crashes: meant.map(view).collect(),
            unheard: unheard.into_iter().collect(),
            damaged: found.damaged,
        })
    }

    pub(crate) fn lacks_room(&self) -> bool {
        space::measure(&self.data).is_ok_and(|space| space.is_short(self.room_needed(space)))
    }

    /// Free bytes that a start needs.
    fn room_needed(&self, space: Space) -> u64 {
        self.reserve.max(RESCUE_ROOM_BYTES.min(space.total / 20))
    }

    /// The free bytes at which a start is worth trying. `None` if the disk is not short of room.
    pub(super) fn room_waited_for(&self) -> Option<u64> {
        let space = space::measure(&self.data).ok()?;
        let needed = self.room_needed(space);
        space
            .is_short(needed)
            .then(|| needed.min(space.free.saturating_add(RESCUE_ROOM_GAIN_BYTES)))
    }

    pub(super) fn has_room(&self, bytes: u64) -> bool {
        space::measure(&self.data).is_ok_and(|space| !space.is_short(bytes))
    }

    fn checks(&self) -> Vec<Check> {
        let mut checks = vec![self.check_room()];
        match data_dir::troubles(&self.data) {
            troubles if troubles.is_empty() => {
                checks.push(Check::ok("rights", "all of it can be read and written"))
            }
            troubles => checks.extend(
                troubles
                    .into_iter()
                    .map(|trouble| Check::fail("rights", trouble)),
            ),
        }
        let dir = self.data.join("identity");
        checks.push(match identity::read(&dir) {
            Ok(Some(Identity { node, cluster, .. })) => {
                Check::ok("identity", format!("node {node} of cluster {cluster}"))
            }
            Ok(None) => Check::fail(
                "identity",
                format!("no node was born in {}", self.data.display()),
            ),
            Err(error) => Check::fail("identity", error.to_string()),
        });
        checks.push(match operators::read(&dir) {
            Ok(Some(all)) if !all.is_empty() => {
                Check::ok("operators", format!("{} can sign in here", all.len()))
            }
            Ok(_) => Check::warn(
                "operators",
                "nobody can sign in here; on this machine `ringfort rescue` shows all of it",
            ),
            Err(error) => Check::warn("operators", format!("nobody can sign in here: {error}")),
        });
        if self.data.join("LOCK").exists()
            && let Err(error @ DataDirError::InUse { .. }) = data_dir::lock(&self.data)
        {
            checks.push(Check::warn(LOCK, error.to_string()));
        }
        checks
    }

    fn check_room(&self) -> Check {
        let mib = |bytes: u64| bytes / (1024 * 1024);
        match space::measure(&self.data) {
            Ok(space) if space.free < self.room_needed(space) => {
                let free = mib(space.free);
                let needed = mib(self.room_needed(space));
                Check::fail(
                    "room",
                    format!("only {free} MiB are free, and a start needs {needed} MiB: make room"),
                )
            }
            Ok(space) => match space.short_of_files() {
                Some(left) => Check::fail(
                    "room",
                    format!("no room for more files (inodes), {left} are left: remove some"),
                ),
                None => Check::ok(
                    "room",
                    format!("{} of {} MiB free", mib(space.free), mib(space.total)),
                ),
            },
            Err(error) => Check::fail("room", format!("{}: {error}", self.data.display())),
        }
    }

    /// The last lines, oldest first. Under load one refusal would fill them, so only the last of
    /// each kind is shown.
    fn tail(&self, name: &str) -> Vec<String> {
        let want = PageQuery {
            lines_max: RESCUE_LOG_LINES_READ,
            bytes_max: RESCUE_LOG_LINES_READ * 1024,
            ..PageQuery::default()
        };
        let page = logs::reader(self.log_dir())
            .page(ReadFrom::Before(u64::MAX), &want, &Everything)
            .unwrap_or_default();
        let mut seen = BTreeSet::new();
        let is_shown = |record: &Record| {
            // A refusal has the field `problem`, and the note about its dropped lines has `place`.
            let kind = record
                .fields
                .get("problem")
                .or_else(|| record.fields.get("place"));
            kind.is_none_or(|kind| seen.insert((record.message.clone(), kind.clone())))
        };
        let records = page
            .lines
            .iter()
            .filter_map(|line| Record::parse(&line.bytes))
            .filter(is_shown);
        let mut lines: Vec<String> = records
            .take(RESCUE_LOG_LINES)
            .map(|record| text::line(&record, name))
            .collect();
        lines.reverse();
        lines
    }

    pub(super) fn log_dir(&self) -> PathBuf {
        self.data.join(blackbox::DIR).join(logs::LOG_DIR)
    }

    pub(super) fn log(&self, query: &LogQuery, name: &str) -> Result<LogPage, NodeError> {
        let direction = if query.after.is_some() {
            Direction::Forward
        } else {
            Direction::Backward
        };
        let request = LinesRequest {
            of: None,
            search: query.search.clone(),
            after: query.after,
            before: query.before,
            direction,
            lines_max: u32::try_from(query.lines_max).unwrap_or(u32::MAX),
        };
        let found = merged::find(&logs::reader(self.log_dir()), &request);
        let found = found.map_err(|source| {
            if source.kind() == std::io::ErrorKind::InvalidInput {
                NodeError::Unsuitable(source.to_string())
            } else {
                NodeError::Io {
                    doing: "looking through the log",
                    source,
                }
            }
        })?;
        let mut records: Vec<Record> = found
            .lines
            .iter()
            .filter_map(|line| Record::parse(&line.0))
            .collect();
        let damaged = found.damaged + found.lines.len().saturating_sub(records.len()) as u64;
        // More lines exist if the search stopped early or the page is full.
        let more = found.reached.is_some() || records.len() >= query.lines_max;
        let last = records.last().map(|record| record.key().to_string());
        let next = last.filter(|_| more);
        if direction == Direction::Backward {
            records.reverse();
        }
        let newest = records.last().map(|record| record.key().to_string());
        let view = |record: Record| LineView {
            at: time::rfc3339(record.stamp.ms()),
            name: name.to_owned(),
            record: text::plain_record(record),
        };
        Ok(LogPage {
            lines: records.into_iter().map(view).collect(),
            next,
            newest,
            silent: Vec::new(),
            damaged,
        })
    }
}

fn end_of(short: &Short) -> LastEnd {
    LastEnd {
        id: Some(short.id.as_str().to_owned()),
        kind: short.kind,
        reason: short.reason.clone(),
        exit_status: short.exit_status,
        at_ms: time::parse_rfc3339(&short.at).unwrap_or_default(),
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::{DataLocation, State};
    use crate::doctor::Verdict;
    use crate::logs;
    use crate::logs::merged::LogQuery;
    use ringfort_base::id::NodeId;
    use ringfort_observe::crash::{CrashId, Kind, Report};
    use ringfort_observe::logline::Record;
    use ringfort_observe::rescue::RescueHandover;
    use ringfort_proto::diagnostics::search::Level;
    use ringfort_proto::diagnostics::stamp::Stamp;
    use ringfort_store::crashes::Crashes;
    use ringfort_store::log_file::{Bounds, Writer};

    fn keep(data: &Path, at_ms: u64, kind: Kind, fatal: bool) {
        let id = CrashId::new(at_ms, NodeId(1), 7);
        let at = ringfort_base::time::rfc3339(at_ms);
        let report = Report {
            fatal,
            ..Report::new(id, at, at_ms, kind, "a reason".to_owned())
        };
        Crashes::of(data).keep(&report.finish()).unwrap();
    }

    #[test]
    fn a_stopped_node_is_told_of_from_its_files_and_the_last_end_decides_what_to_do() {
        let dir = tempfile::tempdir().unwrap();
        let place = DataLocation {
            data: dir.path().to_owned(),
            reserve: 0,
        };
        keep(dir.path(), 1, Kind::Exit, true);
        keep(dir.path(), 2, Kind::Panic, true);
        keep(dir.path(), 3, Kind::Panic, false);
        let seen = place.stopped();
        assert_eq!(
            (seen.state, seen.crashes.len(), seen.ends),
            (State::Stopped, 3, 0)
        );
        let last = seen.last.unwrap();
        assert_eq!(
            (last.kind, last.id.unwrap()),
            (
                Kind::Panic,
                CrashId::new(2, NodeId(1), 7).as_str().to_owned()
            )
        );
        assert!(
            seen.steps[0].command.contains("export 0000000000002-1-"),
            "{:?}",
            seen.steps
        );
        assert!(
            !dir.path().join("LOCK").exists() && !dir.path().join("blackbox").exists(),
            "only looked at"
        );
    }

    #[test]
    fn a_full_disk_comes_before_every_other_reason() {
        let dir = tempfile::tempdir().unwrap();
        let place = DataLocation {
            data: dir.path().to_owned(),
            reserve: u64::MAX,
        };
        keep(dir.path(), 1, Kind::Panic, true);
        let seen = place.overview(Some(&RescueHandover {
            ends: 5,
            ..RescueHandover::default()
        }));
        assert!(
            seen.means.contains("full") && seen.steps[0].words.contains("Make room"),
            "{seen:?}"
        );
        assert_eq!(
            (seen.state, seen.checks[0].verdict),
            (State::Rescue, Verdict::Fail)
        );
    }

    #[test]
    fn a_log_that_nobody_began_is_an_empty_page() {
        let dir = tempfile::tempdir().unwrap();
        let place = DataLocation {
            data: dir.path().to_owned(),
            reserve: 0,
        };
        let page = place.log(&LogQuery::default(), "n1").unwrap();
        assert!(page.lines.is_empty() && page.next.is_none(), "{page:?}");
    }

    #[test]
    fn one_refusal_does_not_hide_the_lines_before_the_crash() {
        let dir = tempfile::tempdir().unwrap();
        let place = DataLocation {
            data: dir.path().to_owned(),
            reserve: 0,
        };
        let bounds = Bounds {
            segment_bytes: 1 << 20,
            total_bytes: 1 << 22,
        };
        let mut writer = Writer::open(&place.log_dir(), bounds, logs::read_mark).unwrap();
        let refusals = std::iter::repeat_n(("a request was not served", Some("recovering")), 2000);
        let said = [("the disk fails", None)]
            .into_iter()
            .chain(refusals)
            .chain([("the worker ended", None)]);
        for (n, (message, problem)) in (1..).zip(said) {
            let record = Record {
                stamp: Stamp::of_ms(n),
                node: NodeId(1),
                n,
                level: Level::Warn,
                target: "ringfort".to_owned(),
                message: message.to_owned(),
                fields: problem
                    .map(|code: &str| ("problem".to_owned(), code.to_owned()))
                    .into_iter()
                    .collect(),
                spans: Vec::new(),
            };
            let line = record.encode();
            writer
                .append(&logs::read_mark(&line).unwrap(), &line)
                .unwrap();
        }
        writer.flush().unwrap();
        let log = place.stopped().log;
        assert!(
            log.len() == 3
                && log[0].contains("the disk fails")
                && log[2].contains("the worker ended"),
            "{log:#?}"
        );
    }
}
