//! Tests the list of machines with very large clusters.

use std::io::Write;
use std::path::Path;
use std::time::Duration;

use askama::Template;
use flate2::Compression;
use flate2::write::GzEncoder;

use super::{MemberFilter, MemberRow, MembersPage, row, view_of_rows};
use crate::page::{Page, Section};
use ringfort_base::id::NodeId;
use ringfort_base::limits::{DRAIN_REASON_BYTES_MAX, MEMBERS_ROWS_MAX, NAME_BYTES_MAX};
use ringfort_base::time;
use ringfort_cluster::members::{DrainView, FiguresView, MemberView};
use ringfort_cluster::members::{Liveness, PeerLink, ServingState};
use ringfort_http::query::Query;
use ringfort_proto::control::members::MemberState;

/// The most bytes that a page and its assets may take to transfer.
const PAGE_BYTES_MAX: usize = 150 * 1024;
/// The assets that every page loads. A browser receives them compressed.
const LOADED: [&str; 6] = [
    "console.css",
    "console.js",
    "forms.css",
    "icon.svg",
    "icons.svg",
    "vendor/htmx.min.js",
];

/// Builds a machine whose texts all have their maximum length. Every hundredth one is draining.
fn member(id: u64) -> MemberView {
    let drains = id.is_multiple_of(100);
    MemberView {
        id: NodeId(id),
        name: format!(
            "machine-{id:0>width$}",
            width = NAME_BYTES_MAX - "machine-".len()
        ),
        zone: "z".repeat(NAME_BYTES_MAX),
        weight: 100,
        state: Liveness::Up,
        part: MemberState::Member,
        serving: if drains {
            ServingState::Draining
        } else {
            ServingState::Yes
        },
        link: PeerLink::Good,
        release: "1.1.0".to_owned(),
        since: "2026-01-02T03:04:05.678Z".to_owned(),
        reason: "answers".to_owned(),
        addresses: vec!["192.0.2.1:7400".to_owned()],
        url: None,
        loopback_only: false,
        voter: id < 4,
        drain: drains.then(|| DrainView {
            reason: "r".repeat(DRAIN_REASON_BYTES_MAX),
            until: Some("2026-01-02T04:04:05.678Z".to_owned()),
        }),
        figures: Some(FiguresView {
            load: 17,
            requests_per_s: 123_456,
            disk_free: 123_456_789_012,
            disk_total: 234_567_890_123,
            stored: 12_345_678_901,
        }),
        waits: false,
        is_arriving: false,
    }
}

fn weight(html: &str) -> usize {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../static");
    let packed = |file: &&str| {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
        encoder
            .write_all(&std::fs::read(dir.join(file)).unwrap())
            .unwrap();
        encoder.finish().unwrap().len()
    };
    html.len() + LOADED.iter().map(packed).sum::<usize>()
}

fn rows(count: u64) -> Vec<MemberRow> {
    (1..=count).map(|id| row(NodeId(1), member(id))).collect()
}

fn filter_of(address: &str) -> MemberFilter {
    let query = Query::parse(&address.parse().unwrap(), &["show", "find", "after"]);
    MemberFilter::of(&query.unwrap()).unwrap()
}

fn page(rows: Vec<MemberRow>, filter: MemberFilter) -> String {
    let page = Page::for_test(Section::Machines);
    let view = view_of_rows(rows, &filter);
    MembersPage {
        page,
        view,
        filter,
        may_invite: true,
        invite: None,
        count: 1,
        done: "",
    }
    .render()
    .unwrap()
}

#[test]
fn a_machine_that_was_just_admitted_is_not_called_down() {
    let sentence = |is_arriving| {
        let unheard = MemberView {
            name: "n2".to_owned(),
            state: Liveness::Down,
            serving: ServingState::No,
            link: PeerLink::Broken,
            is_arriving,
            ..member(2)
        };
        let rows = [member(1), unheard].map(|member| row(NodeId(1), member));
        view_of_rows(rows.into(), &filter_of("/")).sentence
    };

    assert_eq!(sentence(false), "n2 is down.");
    assert_eq!(sentence(true), "n2 is joining.");
}

/// Returns the URL of the page's `prev` or `next` link.
fn link<'h>(html: &'h str, which: &str) -> Option<&'h str> {
    html.split_once(&format!("rel=\"{which}\" href=\""))?
        .1
        .split('"')
        .next()
}

fn address(link: &str) -> String {
    link.replace("&amp;", "&").replace("&#38;", "&")
}

/// The ids that a page shows, in its order.
fn shown(html: &str) -> Vec<u64> {
    html.split("id=\"machine-")
        .skip(1)
        .map(|rest| rest.split('"').next().unwrap().parse().unwrap())
        .collect()
}

#[test]
#[ignore = "measures speed; `tests/run --performance` runs it"]
fn timed_a_page_of_ten_thousand_machines_is_made_within_two_seconds() {
    let begun = time::mono();
    let html = page(rows(10_000), filter_of("/members"));
    let took = time::mono() - begun;
    assert!(took < Duration::from_secs(2), "one page took {took:?}");
    assert_eq!(shown(&html).len(), MEMBERS_ROWS_MAX);
}

#[test]
fn ten_thousand_machines_are_shown_page_by_page_and_each_page_is_light() {
    let html = page(rows(10_000), filter_of("/members"));
    assert!(weight(&html) <= PAGE_BYTES_MAX, "{} bytes", weight(&html));
    assert_eq!(shown(&html), (1..=50).collect::<Vec<_>>());
    assert!(
        html.contains("100 of 10000 machines need attention."),
        "{html}"
    );
    assert!(html.contains("1 to 50 of 10000"), "{html}");
    assert_eq!(link(&html, "prev"), None);
    // Check a page in the middle, and the last page.
    let html = page(rows(10_000), filter_of("/members?after=5000"));
    assert_eq!(shown(&html), (5001..=5050).collect::<Vec<_>>());
    let html = page(
        rows(10_000),
        filter_of(&address(link(&html, "prev").unwrap())),
    );
    assert_eq!(shown(&html), (4951..=5000).collect::<Vec<_>>());
    let html = page(rows(10_000), filter_of("/members?after=9950"));
    assert_eq!(
        (shown(&html).len(), link(&html, "next")),
        (MEMBERS_ROWS_MAX, None)
    );
    assert!(weight(&html) <= PAGE_BYTES_MAX, "{} bytes", weight(&html));
    assert!(
        html.contains("9951 to 10000 of 10000"),
        "{} bytes",
        weight(&html)
    );
}

#[test]
fn whoever_follows_the_links_sees_each_machine_once_and_comes_back_the_same_way() {
    // All listed machines need attention, so this is also the largest possible page.
    let troubled = || {
        rows(15_000)
            .into_iter()
            .filter(|row| row.needs_attention)
            .collect::<Vec<_>>()
    };
    let mut at = "/members?show=trouble&find=MACHINE".to_owned();
    let mut seen = Vec::new();
    let mut pages = Vec::new();
    loop {
        let html = page(troubled(), filter_of(&at));
        assert!(weight(&html) <= PAGE_BYTES_MAX, "{} bytes", weight(&html));
        seen.extend(shown(&html));
        pages.push(shown(&html));
        let Some(next) = link(&html, "next") else {
            break;
        };
        at = address(next);
        assert!(at.contains("show=trouble&find=machine&after="), "{at}");
    }
    assert_eq!(
        (pages.len(), seen),
        (3, (1..=150).map(|id| id * 100).collect())
    );
    for expected in pages.iter().rev().skip(1) {
        let html = page(troubled(), filter_of(&at));
        at = address(link(&html, "prev").unwrap());
        assert_eq!(&shown(&page(troubled(), filter_of(&at))), expected);
    }
    assert_eq!(link(&page(troubled(), filter_of(&at)), "prev"), None);
    // A page past the end has no rows, and only a link back.
    let html = page(rows(60), filter_of("/members?after=60"));
    assert!(shown(&html).is_empty());
    assert!(link(&html, "next").is_none());
    assert_eq!(
        address(link(&html, "prev").unwrap()),
        "/members?show=all&find=&after=10"
    );
    assert_eq!(link(&page(rows(50), filter_of("/members")), "next"), None);
}

#[test]
fn the_age_of_another_machines_state_is_not_shown_as_its_uptime() {
    let html = page(rows(3), filter_of("/members"));
    assert_eq!(
        (
            html.matches(">for <time").count(),
            html.matches("for at least <time").count()
        ),
        (1, 0),
        "{html}"
    );
}

#[test]
fn the_uptime_is_not_shown_as_the_age_of_a_drain() {
    let mut rows = rows(3);
    for row in &mut rows {
        row.state = super::serving(&member(100));
    }

    let html = page(rows, filter_of("/members"));

    assert_eq!(html.matches(">for <time").count(), 0, "{html}");
}

#[test]
fn a_machine_that_announced_its_stop_is_called_stopped() {
    let stopped = MemberView {
        state: Liveness::Stopping,
        ..member(2)
    };
    assert_eq!(
        (
            super::state(&stopped).word,
            super::past_state(&stopped.state)
        ),
        ("stopped", "stopped")
    );
    assert_eq!(
        super::state(&MemberView {
            part: MemberState::Leaving,
            ..member(2)
        })
        .word,
        "leaving"
    );
}
