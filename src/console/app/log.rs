//! `/application/log`: shows the app's log. Repeats of a warning or error are merged into one row.

use std::collections::{BTreeSet, HashMap};

use askama::Template;
use axum::extract::State;
use axum::http::Uri;

use crate::page::{self, HandlerResult, Page, RequestContext, Section};
use ringfort_apps::log::{Cursor, Line};
use ringfort_base::search::Phrase;
use ringfort_http::query::Query;
use ringfort_node::Node;
use ringfort_runtime::cluster::queries::Unanswered;

const ROWS_SHOWN_MAX: usize = 300;

#[derive(Template)]
#[template(path = "app/log.html")]
struct LogPage {
    page: Page,
    search_text: String,
    rows: Vec<LogRow>,
    is_truncated: bool,
    /// The machines that did not send their log lines.
    unanswered: Vec<Unanswered>,
}

struct LogRow {
    newest: Line,
    /// The time of the oldest line that was merged into this row.
    oldest_at: String,
    line_count: usize,
    machines: BTreeSet<String>,
}

impl LogRow {
    /// The CSS class and the icon for the row's log level.
    fn style(&self) -> (&'static str, &'static str) {
        match self.newest.level.as_str() {
            "error" => ("bad", "bad"),
            "warn" => ("warn", "warn"),
            _ => ("", "info"),
        }
    }
}

pub async fn show(State(node): State<Node>, context: RequestContext, uri: Uri) -> HandlerResult {
    let search_text = Query::parse(&uri, &["text"])?
        .text_or_empty("text")?
        .to_owned();
    let log = node.app.log(Cursor::new()).await;

    let phrase = Phrase::new(&search_text);
    let matching_lines = log
        .lines
        .into_iter()
        .rev()
        .filter(|line| phrase.is_in(&line.text));
    let mut rows = group_into_rows(matching_lines);
    let is_truncated = rows.len() > ROWS_SHOWN_MAX;
    rows.truncate(ROWS_SHOWN_MAX);

    let page = Page::new(&node, &context, Section::App, "Log of the app");
    page::render(&LogPage {
        page,
        search_text,
        rows,
        is_truncated,
        unanswered: log.unanswered,
    })
}

/// Merges identical warnings and errors of the same app version into one row. Lines of other levels
/// are never merged, because their order matters.
fn group_into_rows(lines_newest_first: impl Iterator<Item = Line>) -> Vec<LogRow> {
    let mut rows: Vec<LogRow> = Vec::new();
    let mut row_index_by_message = HashMap::new();

    for line in lines_newest_first {
        let row_index = if matches!(line.level.as_str(), "warn" | "error") {
            *row_index_by_message
                .entry((line.level.clone(), line.version.clone(), line.text.clone()))
                .or_insert(rows.len())
        } else {
            rows.len()
        };

        if let Some(row) = rows.get_mut(row_index) {
            row.line_count += 1;
            row.oldest_at = line.at;
            row.machines.insert(line.machine);
        } else {
            rows.push(LogRow {
                oldest_at: line.at.clone(),
                line_count: 1,
                machines: [line.machine.clone()].into(),
                newest: line,
            });
        }
    }
    rows
}

#[cfg(test)]
mod tests {
    use super::{Line, group_into_rows};

    #[test]
    fn equal_errors_of_one_version_share_a_row() {
        let lines = [
            ("5", "n1", "2", "error", "boom"),
            ("4", "n1", "2", "info", "tick"),
            ("3", "n2", "2", "error", "boom"),
            ("2", "n1", "2", "info", "tick"),
            ("1", "n1", "1", "error", "boom"),
        ];
        let rows = group_into_rows(
            lines
                .into_iter()
                .map(|(at, machine, version, level, text)| Line {
                    at: at.to_owned(),
                    machine: machine.to_owned(),
                    version: version.to_owned(),
                    level: level.to_owned(),
                    text: text.to_owned(),
                }),
        );

        let row_summaries = Vec::from_iter(rows.iter().map(|row| {
            (
                &*row.newest.at,
                &*row.oldest_at,
                row.line_count,
                row.machines.len(),
            )
        }));
        assert_eq!(
            row_summaries,
            [
                ("5", "3", 2, 2),
                ("4", "4", 1, 1),
                ("2", "2", 1, 1),
                ("1", "1", 1, 1)
            ]
        );
    }
}
