//! Turns log lines into the rows of a table. An event that several machines log becomes one row.
//! Repeats of the same line also become one row.

use std::collections::{BTreeMap, BTreeSet};

use askama::filters::Safe;

use crate::show;
use ringfort_base::id::NodeId;
use ringfort_base::limits::CONSOLE_LOG_ROWS_MAX;
use ringfort_base::time;
use ringfort_diagnostics::log_search::LineView;
use ringfort_observe::crash::CrashId;
use ringfort_observe::logline::LogRecord;
use ringfort_proto::diagnostics::search::LineKey;

use super::{AUDIT_TARGET, LogRow, to_row};

/// The maximum time between two repeats in one row. A longer gap starts a new row, so that separate
/// incidents stay apart.
const REPEAT_GAP_MS_MAX: u64 = 5 * 60_000;

/// The log fields to ignore when detecting repeats, because their values differ in every line.
const VARYING_FIELDS: [&str; 2] = ["request_id", "said_at"];

/// A line and its repeats.
pub(super) struct RepeatGroup {
    pub(super) newest: LogRow,
    /// The id of the crash report, if the newest line is about a crash.
    pub(super) report: Option<CrashId>,
    /// The ids and names of the machines that the lines are about.
    pub(super) machines: BTreeMap<NodeId, String>,
    /// The number of lines in the group.
    pub(super) count: u64,
    pub(super) oldest: LineView,
}

/// How the repeats of a line are shown.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum RepeatMode {
    /// In one row, with a count.
    Fold,
    /// Each in its own row.
    List,
}

/// Keeps only the first line about each audit entry and each crash report. Duplicates occur because
/// every machine that stores the entry or report also logs it.
pub(super) fn remove_duplicates(lines: &mut Vec<LineView>) {
    let mut seen_audit_seqs = BTreeSet::new();
    let mut seen_crash_ids = BTreeSet::new();
    lines.retain(|LineView { record, .. }| {
        match (crash_report(record), record.fields.get("seq")) {
            (Some((id, _)), _) => seen_crash_ids.insert(id),
            (None, Some(seq)) if record.target == AUDIT_TARGET => {
                seen_audit_seqs.insert(seq.clone())
            }
            (None, _) => true,
        }
    });
}

/// Groups `lines` into the rows of one page, newest first. If some lines did not fit, also returns
/// the cursor for the next page: the key of the oldest line that fit.
pub(super) fn group_repeats(
    lines: Vec<LineView>,
    repeat_mode: RepeatMode,
    machine_names: &BTreeMap<NodeId, String>,
) -> (Vec<RepeatGroup>, Option<LineKey>) {
    let mut groups: Vec<RepeatGroup> = Vec::new();
    let mut cursor = None;

    for line in lines.into_iter().rev() {
        let key = line.record.key();
        let is_full = groups.len() == CONSOLE_LOG_ROWS_MAX;
        let matching_group = groups.iter_mut().rev().find(|group| {
            repeat_mode == RepeatMode::Fold && is_repeat(&line.record, &group.oldest.record)
        });

        match matching_group {
            Some(group) => {
                group.count += 1;
                group
                    .machines
                    .extend([subject_machine(&line, machine_names)]);
                group.oldest = line;
            }
            None if is_full => return (groups, cursor),
            None => groups.push(RepeatGroup::new(line, machine_names)),
        }
        cursor = Some(key);
    }
    (groups, None)
}

/// Converts text to HTML with [`show::with_code`], and wraps timestamps in `<time>` elements. The
/// browser shows those in the user's time zone.
pub(super) fn with_times(text: &str) -> Safe<String> {
    let is_separator = |c: char| !c.is_ascii_alphanumeric() && !matches!(c, '-' | ':' | '.');

    let mut html = String::new();
    for word in show::with_code(text).0.split_inclusive(is_separator) {
        let possible_timestamp = word.split_inclusive('Z').next();
        match possible_timestamp.filter(|timestamp| {
            timestamp.ends_with('Z') && time::parse_rfc3339(timestamp).is_some()
        }) {
            Some(timestamp) => {
                html += &word.replacen(
                    timestamp,
                    &format!(
                        "<time datetime=\"{timestamp}\">{}</time>",
                        show::utc(timestamp)
                    ),
                    1,
                )
            }
            None => html += word,
        }
    }
    Safe(html)
}

impl RepeatGroup {
    fn new(line: LineView, machine_names: &BTreeMap<NodeId, String>) -> Self {
        let report = crash_report(&line.record);

        let mut displayed_line = line.clone();
        if let Some((_, reason)) = report {
            reason.clone_into(&mut displayed_line.record.message);
            displayed_line.record.fields.clear();
        }

        Self {
            newest: to_row(displayed_line),
            report: report.map(|(id, _)| id),
            machines: BTreeMap::from([subject_machine(&line, machine_names)]),
            count: 1,
            oldest: line,
        }
    }
}

/// If the line is about a crash, returns the id of the crash report and the crash's reason.
fn crash_report(record: &LogRecord) -> Option<(CrashId, &str)> {
    Some((
        CrashId::parse(record.fields.get("id")?)?,
        record.fields.get("reason")?,
    ))
}

/// Returns the machine that a line is about. For a crash, that is the crashed machine, even if a
/// peer wrote the line.
fn subject_machine(line: &LineView, machine_names: &BTreeMap<NodeId, String>) -> (NodeId, String) {
    let crashed_machine =
        crash_report(&line.record).and_then(|(id, _)| machine_names.get_key_value(&id.node()));
    let (node, name) = crashed_machine.unwrap_or((&line.record.node, &line.name));
    (*node, name.clone())
}

/// Whether the two lines belong in one row: they are close in time, and have the same content.
fn is_repeat(older: &LogRecord, newer: &LogRecord) -> bool {
    if newer.stamp.ms().saturating_sub(older.stamp.ms()) > REPEAT_GAP_MS_MAX
        || older.message != newer.message
    {
        return false;
    }
    if let (Some((_, older_reason)), Some((_, newer_reason))) =
        (crash_report(older), crash_report(newer))
    {
        return older_reason == newer_reason;
    }

    let is_compared_field =
        |(name, _): &(&String, &String)| !VARYING_FIELDS.contains(&name.as_str());
    (older.level, &older.target, &older.spans) == (newer.level, &newer.target, &newer.spans)
        && older
            .fields
            .iter()
            .filter(is_compared_field)
            .eq(newer.fields.iter().filter(is_compared_field))
}
