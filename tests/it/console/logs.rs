//! The log page: its histogram, its filters and its folded rows.

use std::path::Path;

use ringfort::base::id::NodeId;
use ringfort::base::time::{self, WallTime};
use ringfort::diagnostics::logs;
use ringfort::observe::logline::LogRecord;
use ringfort::proto::diagnostics::search::Level;
use ringfort::proto::diagnostics::stamp::Stamp;
use ringfort::store::log_file::{SizeLimits, Writer};

use crate::support::cluster::Cluster;
use crate::support::console::Browser;
use crate::support::{Node, call, eventually};

const HOUR_MS: u64 = 3_600_000;

/// A full hour in the recent past.
fn start_ms() -> u64 {
    (WallTime::now().as_millis() / HOUR_MS - 3) * HOUR_MS
}

fn line(at_ms: u64, level: Level, message: &str, (name, value): (&str, &str)) -> LogRecord {
    LogRecord {
        stamp: Stamp::start_of_ms(at_ms),
        node: NodeId(1),
        sequence_number: at_ms,
        level,
        target: "planted".to_owned(),
        message: message.to_owned(),
        fields: [(name.to_owned(), value.to_owned())].into(),
        spans: Vec::new(),
    }
}

async fn start_with_log(dir: &Path, lines: impl IntoIterator<Item = LogRecord>) -> (Node, Browser) {
    let data = dir.join("data");
    assert!(Node::start(&data).await.stop().success());

    let log = data.join("blackbox/log");
    std::fs::remove_dir_all(&log).unwrap();
    let bounds = SizeLimits {
        segment_bytes: 8 << 20,
        total_bytes: 64 << 20,
    };
    let mut writer = Writer::open(&log, bounds, logs::indexed_properties).unwrap();
    for line in lines.into_iter().map(|line| line.encode()) {
        writer
            .append(&logs::indexed_properties(&line).unwrap(), &line)
            .unwrap();
    }
    drop(writer);

    let node = Node::start(&data).await;
    let browser = Browser::signed_in(&node, "ann", &["support"]).await;
    (node, browser)
}

fn rows(html: &str) -> Vec<&str> {
    html.split("<td data-label=\"When\"").skip(1).collect()
}

/// The target of the link that contains `text`.
fn link(html: &str, text: &str) -> String {
    let (before, _) = html
        .split_once(text)
        .unwrap_or_else(|| panic!("no {text} in {html}"));
    before
        .rsplit("href=\"")
        .next()
        .unwrap()
        .split('"')
        .next()
        .unwrap()
        .replace("&#38;", "&")
}

#[tokio::test]
async fn repeats_are_folded_and_a_bar_links_to_its_lines() {
    let dir = tempfile::tempdir().unwrap();
    let at_ms = start_ms();
    let lines = [
        line(at_ms, Level::Error, "refused", ("request_id", "a")),
        line(
            at_ms + 1,
            Level::Info,
            "ends at 2031-01-02T03:04:05.000Z.",
            ("until", "2032-01-02T03:04:05.000Z"),
        ),
        line(at_ms + 2, Level::Error, "refused", ("request_id", "b")),
        line(at_ms + 3, Level::Error, "refused", ("bucket", "other")),
        line(
            at_ms + HOUR_MS,
            Level::Error,
            "refused",
            ("request_id", "c"),
        ),
    ];
    let (_node, ann) = start_with_log(dir.path(), lines).await;

    let html = ann.page("/logs?target=planted").await;
    let folded: Vec<bool> = rows(&html)
        .iter()
        .map(|row| row.contains("class=\"tag repeats\">2 "))
        .collect();
    assert_eq!(folded, [false, false, true, false], "{html}");
    assert!(html.contains("5 lines from"), "{html}");
    assert!(!html.contains("not counted"), "{html}");
    assert!(html.contains("ends at <time datetime=\"2031-"), "{html}");
    assert!(html.contains("until=<time datetime=\"2032-"), "{html}");

    let (visible, more) = html.split_once("<details id=\"filters\"").unwrap();
    for (part, name) in [
        (visible, "level"),
        (visible, "node"),
        (more, "since"),
        (more, "until"),
    ] {
        assert!(part.contains(&format!("name=\"{name}\"")), "{name}");
    }

    let bar = link(&html, "<title>3 error, 1 info</title>");
    assert!(bar.contains("target=planted"), "{bar}");
    assert_eq!(rows(&ann.page(&bar).await).len(), 3);
    assert_eq!(
        rows(&ann.page(&format!("{bar}&repeats=list")).await).len(),
        4
    );
    assert_eq!(ann.get("/logs?repeats=x").await.status, 400);
}

#[tokio::test]
async fn a_search_finds_the_text_of_a_row_and_a_cut_download_says_so() {
    let dir = tempfile::tempdir().unwrap();
    let crash = line(
        start_ms(),
        Level::Error,
        "Lefèvre's worker ended by SIGSEGV",
        ("machine", "n3"),
    );
    let noise =
        (1..=1200).map(|number| line(start_ms() + number, Level::Info, "noise", ("n", "1")));
    let (_node, browser) = start_with_log(dir.path(), [crash].into_iter().chain(noise)).await;

    for text in [
        "sigsegv",
        "machine%3Dn3",
        "ended+",
        "LEFEVRE",
        "SIGSEGV+machine%3Dn3+planted",
    ] {
        let page = browser
            .page(&format!("/logs?target=planted&text={text}"))
            .await;
        assert_eq!(rows(&page).len(), 1, "{text}: {page}");
    }

    let name = async |query| {
        let download = browser
            .get(&format!("/logs/lines.ndjson?limit=1000&{query}"))
            .await;
        download.header("content-disposition").unwrap().to_owned()
    };
    assert!(name("text=noise").await.contains("only-newest-1000"));
    assert!(!name("text=sigsegv").await.contains("only-newest"));
}

#[tokio::test]
async fn a_long_log_is_counted_in_part_and_paged_without_a_gap() {
    let dir = tempfile::tempdir().unwrap();
    let at_ms = start_ms();
    let lines = (0..1200).map(|n| {
        line(
            at_ms + n * 1000,
            Level::Info,
            "step",
            ("pair", &(n / 2).to_string()),
        )
    });
    let (_node, ann) = start_with_log(dir.path(), lines).await;

    let html = ann.page("/logs?target=planted&since=24h").await;
    let counted_from = format!(
        "000 lines from <time datetime=\"{}\"",
        time::rfc3339(at_ms + 200_000)
    );
    assert!(html.contains(&counted_from), "{html}");
    assert!(
        ann.page(&link(&html, "Earlier lines are not counted"))
            .await
            .contains("200 lines from")
    );

    let earlier = ann.page(&link(&html, "Earlier lines</a>")).await;
    for (row, pair) in [
        (rows(&html)[99], "pair=500<"),
        (rows(&earlier)[0], "pair=499<"),
    ] {
        assert!(row.contains(pair), "{row}");
        assert!(row.contains("2 times"), "{row}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failure_that_three_machines_log_is_shown_once() {
    let cluster = Cluster::start(3).await;
    let client = cluster.client(0);
    let page = async |path| {
        call(&client, "GET", path, &[("accept", "text/html")], "")
            .await
            .text()
            .to_owned()
    };

    cluster.cut("panic-task@2");
    eventually("each machine has logged the report", async || {
        let found = call(
            &client,
            "GET",
            "/v1/logs?text=crash%20report%20is%20kept",
            &[],
            "",
        )
        .await
        .json();
        (found["lines"].as_array()?.len() == 3).then_some(())
    })
    .await;

    let html = page("/logs?text=crash%20report%20is%20kept").await;
    let [row] = rows(&html)[..] else {
        panic!("{html}")
    };
    assert!(row.contains("<bdi>panic: a drill"), "{row}");
    assert!(row.contains("/logs?node=2"), "{row}");
    assert!(!row.contains("tag repeats"), "{row}");

    let crashes = page("/crashes").await;
    let report = row
        .split('"')
        .find(|it| it.starts_with("/crashes/"))
        .unwrap();
    assert!(crashes.contains(report), "{crashes}");
    let (_, groups) = crashes.split_once("id=\"cause-").unwrap();
    assert_eq!(
        groups.matches("a drill made this task panic").count(),
        1,
        "{groups}"
    );
}
