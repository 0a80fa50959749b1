//! `/application/log`: the app's log, with one row for each distinct warning or error.

use std::collections::{BTreeSet, HashMap};

use askama::Template;
use axum::extract::State;
use axum::http::Uri;

use crate::page::{self, Answer, Page, Section, Visit};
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
    search: String,
    rows: Vec<LogRow>,
    is_cut: bool,
    unanswered: Vec<Unanswered>,
}

struct LogRow {
    newest: Line,
    oldest_at: String,
    count: usize,
    machines: BTreeSet<String>,
}

impl LogRow {
    /// The style and the icon of the level.
    fn style(&self) -> (&'static str, &'static str) {
        match self.newest.level.as_str() {
            "error" => ("bad", "bad"),
            "warn" => ("warn", "warn"),
            _ => ("", "info"),
        }
    }
}

pub async fn show(State(node): State<Node>, visit: Visit, uri: Uri) -> Answer {
    let search = Query::parse(&uri, &["text"])?
        .text_or_empty("text")?
        .to_owned();
    let log = node.app.log(Cursor::new()).await;

    let phrase = Phrase::new(&search);
    let found = log
        .lines
        .into_iter()
        .rev()
        .filter(|line| phrase.is_in(&line.text));
    let mut rows = group(found);
    let is_cut = rows.len() > ROWS_SHOWN_MAX;
    rows.truncate(ROWS_SHOWN_MAX);

    let page = Page::new(&node, &visit, Section::App, "Log of the app");
    page::render(&LogPage {
        page,
        search,
        rows,
        is_cut,
        unanswered: log.unanswered,
    })
}

/// Merges equal warnings and errors of one version. Other lines stay apart, because their order is
/// what they show.
fn group(newest_first: impl Iterator<Item = Line>) -> Vec<LogRow> {
    let mut rows: Vec<LogRow> = Vec::new();
    let mut positions = HashMap::new();

    for line in newest_first {
        let position = if matches!(line.level.as_str(), "warn" | "error") {
            *positions
                .entry((line.level.clone(), line.version.clone(), line.text.clone()))
                .or_insert(rows.len())
        } else {
            rows.len()
        };

        if let Some(row) = rows.get_mut(position) {
            row.count += 1;
            row.oldest_at = line.at;
            row.machines.insert(line.machine);
        } else {
            rows.push(LogRow {
                oldest_at: line.at.clone(),
                count: 1,
                machines: [line.machine.clone()].into(),
                newest: line,
            });
        }
    }
    rows
}

#[cfg(test)]
mod tests {
    use super::{Line, group};

    #[test]
    fn equal_errors_of_one_version_share_a_row() {
        let lines = [
            ("5", "n1", "2", "error", "boom"),
            ("4", "n1", "2", "info", "tick"),
            ("3", "n2", "2", "error", "boom"),
            ("2", "n1", "2", "info", "tick"),
            ("1", "n1", "1", "error", "boom"),
        ];
        let rows = group(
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

        let shown = Vec::from_iter(
            rows.iter()
                .map(|it| (&*it.newest.at, &*it.oldest_at, it.count, it.machines.len())),
        );
        assert_eq!(
            shown,
            [
                ("5", "3", 2, 2),
                ("4", "4", 1, 1),
                ("2", "2", 1, 1),
                ("1", "1", 1, 1)
            ]
        );
    }
}
