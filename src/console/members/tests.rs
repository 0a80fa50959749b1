//! Tests the list of machines: its status texts, and its paging in very large clusters.

use std::io::Write;
use std::path::Path;
use std::time::Duration;

use askama::Template;
use flate2::Compression;
use flate2::write::GzEncoder;

use super::{MemberFilter, MemberRow, MembersPage, member_row, view_from_rows};
use crate::page::{Page, Section};
use ringfort_base::id::NodeId;
use ringfort_base::limits::{DRAIN_REASON_BYTES_MAX, MEMBERS_ROWS_MAX, NAME_BYTES_MAX};
use ringfort_base::time;
use ringfort_cluster::members::{DrainView, FiguresView, MemberView};
use ringfort_cluster::members::{Liveness, PeerLink, ServingState};
use ringfort_http::query::Query;
use ringfort_proto::control::members::MemberState;

/// The maximum number of bytes that a browser may download for a page and its assets.
const PAGE_BYTES_MAX: usize = 150 * 1024;
/// The assets that every page loads. A browser receives them compressed.
const COMMON_ASSETS: [&str; 6] = [
    "console.css",
    "console.js",
    "forms.css",
    "icon.svg",
    "icons.svg",
    "vendor/htmx.min.js",
];

/// Builds a machine with a maximum-length name and zone. Every hundredth machine is draining, with
/// a maximum-length drain reason.
fn member(id: u64) -> MemberView {
    let is_draining = id.is_multiple_of(100);
    MemberView {
        id: NodeId(id),
        name: format!(
            "machine-{id:0>width$}",
            width = NAME_BYTES_MAX - "machine-".len()
        ),
        zone: "z".repeat(NAME_BYTES_MAX),
        weight: 100,
        state: Liveness::Up,
        membership_state: MemberState::Member,
        serving: if is_draining {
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
        is_voter: id < 4,
        drain: is_draining.then(|| DrainView {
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
        awaits_third_node: false,
        is_arriving: false,
    }
}

fn download_size(html: &str) -> usize {
    let static_dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../static");
    let compressed_size = |file: &&str| {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
        encoder
            .write_all(&std::fs::read(static_dir.join(file)).unwrap())
            .unwrap();
        encoder.finish().unwrap().len()
    };
    html.len() + COMMON_ASSETS.iter().map(compressed_size).sum::<usize>()
}

fn rows(machine_count: u64) -> Vec<MemberRow> {
    (1..=machine_count)
        .map(|id| member_row(NodeId(1), member(id)))
        .collect()
}

fn filter_from_url(url: &str) -> MemberFilter {
    let query = Query::parse(&url.parse().unwrap(), &["show", "find", "after"]);
    MemberFilter::of(&query.unwrap()).unwrap()
}

fn render_page(rows: Vec<MemberRow>, filter: MemberFilter) -> String {
    let page = Page::for_test(Section::Machines);
    let view = view_from_rows(rows, &filter);
    MembersPage {
        page,
        view,
        filter,
        may_invite: true,
        join_commands: None,
        default_invite_count: 1,
        success_message: "",
    }
    .render()
    .unwrap()
}

#[test]
fn a_newly_admitted_machine_is_shown_as_joining_instead_of_down() {
    let status_summary = |is_joining| {
        let unreachable_member = MemberView {
            name: "n2".to_owned(),
            state: Liveness::Down,
            serving: ServingState::No,
            link: PeerLink::Broken,
            is_arriving: is_joining,
            ..member(2)
        };
        let rows = [member(1), unreachable_member].map(|member| member_row(NodeId(1), member));
        view_from_rows(rows.into(), &filter_from_url("/")).summary
    };

    assert_eq!(status_summary(false), "n2 is down.");
    assert_eq!(status_summary(true), "n2 is joining.");
}

/// Returns the URL of the page's `prev` or `next` link.
fn link_url<'h>(html: &'h str, rel: &str) -> Option<&'h str> {
    html.split_once(&format!("rel=\"{rel}\" href=\""))?
        .1
        .split('"')
        .next()
}

fn unescape_url(url: &str) -> String {
    url.replace("&amp;", "&").replace("&#38;", "&")
}

/// Returns the ids of the machines on a page, in the order shown.
fn shown_ids(html: &str) -> Vec<u64> {
    html.split("id=\"machine-")
        .skip(1)
        .map(|rest| rest.split('"').next().unwrap().parse().unwrap())
        .collect()
}

#[test]
#[ignore = "measures speed; `tests/run --performance` runs it"]
fn timed_a_page_of_ten_thousand_machines_renders_within_two_seconds() {
    let start = time::mono();
    let html = render_page(rows(10_000), filter_from_url("/members"));
    let elapsed = time::mono() - start;
    assert!(
        elapsed < Duration::from_secs(2),
        "one page took {elapsed:?}"
    );
    assert_eq!(shown_ids(&html).len(), MEMBERS_ROWS_MAX);
}

#[test]
fn ten_thousand_machines_are_paged_within_the_size_limit() {
    let html = render_page(rows(10_000), filter_from_url("/members"));
    assert!(
        download_size(&html) <= PAGE_BYTES_MAX,
        "{} bytes",
        download_size(&html)
    );
    assert_eq!(shown_ids(&html), (1..=50).collect::<Vec<_>>());
    assert!(
        html.contains("100 of 10000 machines need attention."),
        "{html}"
    );
    assert!(html.contains("1 to 50 of 10000"), "{html}");
    assert_eq!(link_url(&html, "prev"), None);
    // Check a page in the middle, and the last page.
    let html = render_page(rows(10_000), filter_from_url("/members?after=5000"));
    assert_eq!(shown_ids(&html), (5001..=5050).collect::<Vec<_>>());
    let html = render_page(
        rows(10_000),
        filter_from_url(&unescape_url(link_url(&html, "prev").unwrap())),
    );
    assert_eq!(shown_ids(&html), (4951..=5000).collect::<Vec<_>>());
    let html = render_page(rows(10_000), filter_from_url("/members?after=9950"));
    assert_eq!(
        (shown_ids(&html).len(), link_url(&html, "next")),
        (MEMBERS_ROWS_MAX, None)
    );
    assert!(
        download_size(&html) <= PAGE_BYTES_MAX,
        "{} bytes",
        download_size(&html)
    );
    assert!(
        html.contains("9951 to 10000 of 10000"),
        "{} bytes",
        download_size(&html)
    );
}

#[test]
fn next_links_list_each_machine_once_and_previous_links_retrace_the_pages() {
    // Rows that need attention have the most HTML, so this test also checks the size of the largest
    // possible pages.
    let rows_needing_attention = || {
        rows(15_000)
            .into_iter()
            .filter(|row| row.needs_attention)
            .collect::<Vec<_>>()
    };
    let mut url = "/members?show=trouble&find=MACHINE".to_owned();
    let mut seen_ids = Vec::new();
    let mut ids_by_page = Vec::new();
    loop {
        let html = render_page(rows_needing_attention(), filter_from_url(&url));
        assert!(
            download_size(&html) <= PAGE_BYTES_MAX,
            "{} bytes",
            download_size(&html)
        );
        seen_ids.extend(shown_ids(&html));
        ids_by_page.push(shown_ids(&html));
        let Some(next_url) = link_url(&html, "next") else {
            break;
        };
        url = unescape_url(next_url);
        assert!(url.contains("show=trouble&find=machine&after="), "{url}");
    }
    assert_eq!(
        (ids_by_page.len(), seen_ids),
        (3, (1..=150).map(|id| id * 100).collect())
    );
    for expected_ids in ids_by_page.iter().rev().skip(1) {
        let html = render_page(rows_needing_attention(), filter_from_url(&url));
        url = unescape_url(link_url(&html, "prev").unwrap());
        assert_eq!(
            &shown_ids(&render_page(
                rows_needing_attention(),
                filter_from_url(&url)
            )),
            expected_ids
        );
    }
    assert_eq!(
        link_url(
            &render_page(rows_needing_attention(), filter_from_url(&url)),
            "prev"
        ),
        None
    );
    // A page past the end has no rows. It links to the previous page, but not to a next page.
    let html = render_page(rows(60), filter_from_url("/members?after=60"));
    assert!(shown_ids(&html).is_empty());
    assert!(link_url(&html, "next").is_none());
    assert_eq!(
        unescape_url(link_url(&html, "prev").unwrap()),
        "/members?show=all&find=&after=10"
    );
    assert_eq!(
        link_url(&render_page(rows(50), filter_from_url("/members")), "next"),
        None
    );
}

#[test]
fn only_the_local_machine_is_shown_with_its_uptime() {
    let html = render_page(rows(3), filter_from_url("/members"));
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
fn a_draining_status_is_shown_without_a_duration() {
    let mut rows = rows(3);
    for row in &mut rows {
        row.state = super::serving_indicator(&member(100));
    }

    let html = render_page(rows, filter_from_url("/members"));

    assert_eq!(html.matches(">for <time").count(), 0, "{html}");
}

#[test]
fn a_machine_that_announced_its_shutdown_is_shown_as_stopped() {
    let stopped_member = MemberView {
        state: Liveness::Stopping,
        ..member(2)
    };
    assert_eq!(
        (
            super::state_indicator(&stopped_member).word,
            super::past_state(&stopped_member.state)
        ),
        ("stopped", "stopped")
    );
    assert_eq!(
        super::state_indicator(&MemberView {
            membership_state: MemberState::Leaving,
            ..member(2)
        })
        .word,
        "leaving"
    );
}
