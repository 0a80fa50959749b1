//! Tests the manual's content, the renderer and the search. All links must resolve, the index must
//! be complete, and no page may load external resources.

use std::collections::BTreeSet;
use std::path::Path;

use crate::files::LinkTarget;
use crate::page::Page;
use crate::{
    Content, HOME, PAGES, PageRequest, content_for, files, markdown, page_at, search, section_text,
};

fn get_content(path: &str, query: &str) -> Content {
    content_for(PageRequest {
        path,
        query,
        current_url: path,
        theme: "dark",
        asset_url: |name| format!("/static/0/{name}"),
    })
    .unwrap()
}

fn page_html(path: &str, query: &str) -> String {
    let Content::Page(html) = get_content(path, query) else {
        panic!("{path} is no page")
    };
    html
}

fn link_targets(page: &Page) -> impl Iterator<Item = &LinkTarget> {
    page.sections
        .iter()
        .flat_map(|section| &section.links)
        .map(|link| &link.target)
}

fn repository_root() -> &'static Path {
    Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../.."))
}

fn is_dead_link(target: &LinkTarget) -> bool {
    match target {
        LinkTarget::Served(link) => link.contains('#') && section_text(link).is_none(),
        LinkTarget::NotEmbedded(file) => !repository_root().join(file).exists(),
        LinkTarget::External(_) => false,
    }
}

/// The values of all attributes called `name` in an HTML document.
fn attribute_values<'h>(html: &'h str, name: &str) -> Vec<&'h str> {
    html.split(&format!(" {name}=\""))
        .skip(1)
        .map(|rest| rest.split('"').next().unwrap())
        .collect()
}

#[test]
fn every_link_and_anchor_resolves() {
    let render_file = |file| {
        markdown::render(
            file,
            &std::fs::read_to_string(repository_root().join(file)).unwrap(),
        )
    };
    let unserved_pages = ["README.md", "ARCHITECTURE.md", "installer/README.md"].map(render_file);
    let links = PAGES
        .iter()
        .chain(&unserved_pages)
        .flat_map(|page| link_targets(page).map(|target| (page.title(), target)));
    let dead_links: Vec<_> = links.filter(|(_, target)| is_dead_link(target)).collect();
    assert!(dead_links.is_empty(), "{dead_links:#?}");
}

#[test]
fn links_to_missing_files_and_anchors_count_as_dead() {
    let page = markdown::render(
        "docs/guides/new.md",
        "# New\n[a](none.md) [b](start.md#none) [c](../../start.md)",
    );
    assert_eq!(
        link_targets(&page).map(is_dead_link).collect::<Vec<_>>(),
        [true; 3]
    );
}

#[test]
fn every_linked_file_in_docs_is_served() {
    for page in PAGES.iter() {
        for target in link_targets(page) {
            let is_unserved_doc =
                matches!(target, LinkTarget::NotEmbedded(file) if file.starts_with("docs/"));
            assert!(
                !is_unserved_doc,
                "{}: add {target:?} to files.rs",
                page.address
            );
        }
    }
}

#[test]
fn every_page_is_in_the_index() {
    let index_pages = ["", "internals/adr"].map(|address| page_at(address).unwrap());
    for page in PAGES.iter().filter(|page| !page.address.is_empty()) {
        let page_link = LinkTarget::Served(format!("{HOME}{}", page.address));
        assert!(
            index_pages
                .iter()
                .any(|index| link_targets(index).any(|target| *target == page_link)),
            "{page_link:?}"
        );
    }
}

#[test]
fn docs_contains_only_the_expected_folders_and_files() {
    let entries = std::fs::read_dir(repository_root().join("docs")).unwrap();
    let names: BTreeSet<_> = entries
        .map(|entry| entry.unwrap().file_name().into_string().unwrap())
        .collect();
    let names: Vec<_> = names.iter().filter(|name| !name.starts_with('.')).collect();
    assert_eq!(
        names,
        [
            "README.md",
            "console.png",
            "examples",
            "guides",
            "internals",
            "operation",
            "reference"
        ]
    );
}

#[test]
fn every_page_has_one_title_and_unique_ids_and_loads_nothing_from_outside() {
    for page in PAGES.iter() {
        let html = page_html(&format!("{HOME}{}", page.address), "");
        assert!(page.html.starts_with("<h1 "), "{}", page.address);
        assert!(html.matches("<h1").count() == 1, "{}", page.address);
        let ids = attribute_values(&html, "id");
        assert_eq!(
            ids.iter().collect::<BTreeSet<_>>().len(),
            ids.len(),
            "{}: {ids:?}",
            page.address
        );
        for tag in html
            .split('<')
            .skip(1)
            .map(|rest| rest.split('>').next().unwrap())
        {
            assert!(!tag.starts_with("script"), "<{tag}>");
            assert!(!tag.contains(" src="), "<{tag}>");
            assert!(!tag.contains(" style="), "<{tag}>");
            let loads_only_static_files = attribute_values(tag, "href")
                .iter()
                .all(|url| url.starts_with("/static/"));
            assert!(tag.starts_with("a ") || loads_only_static_files, "<{tag}>");
        }
    }
}

#[test]
fn scripts_images_and_unserved_links_are_rendered_as_text() {
    let source = "# T\n\n<script>x()</script>\n\n![a picture](https://example.com/a.png) <img src=x> \
                  [run](javascript:x()) [source](../../src/lib.rs) `a=\"/b\"`\n\n| a |\n|--:|\n| 1 |\n";
    let html = markdown::render("docs/guides/new.md", source).html;
    for forbidden_markup in ["<script", "<img", "<a ", "</a>", "style=", "=\"/"] {
        assert!(
            !html.contains(forbidden_markup),
            "{forbidden_markup}: {html}"
        );
    }
    assert!(
        html.contains("a picture &lt;img src=x&gt; run source <code>a=&quot;/b&quot;</code>"),
        "{html}"
    );
}

#[test]
fn headings_get_the_anchors_that_github_gives_them() {
    let page = markdown::render(
        "docs/guides/new.md",
        "# A, b\n## The report (`--json`)\n## `log_full`\n## A b\n",
    );
    let anchors: Vec<_> = page
        .sections
        .iter()
        .map(|section| &section.anchor)
        .collect();
    assert_eq!(anchors, ["a-b", "the-report---json", "log_full", "a-b-1"]);
}

#[test]
fn a_path_resolves_to_a_page_an_example_or_not_found() {
    let start_page = page_html("/manual/guides/start", "");
    assert!(
        start_page.contains("<a href=\"/manual/guides/start\" aria-current=\"page\">"),
        "{start_page}"
    );
    assert!(start_page.contains("data-theme=\"dark\""));
    assert!(start_page.contains("value=\"dark\" aria-pressed=\"true\""));
    assert_eq!(
        get_content("/manual/examples/gateway.py", ""),
        Content::Example(files::example_source("examples/gateway.py").unwrap())
    );
    for path in [
        "/manual/guides",
        "/manual/guides/start.md",
        "/manual/../Cargo.toml",
        "/manual//",
        "/other",
    ] {
        std::assert_matches!(get_content(path, ""), Content::NotFound(_), "{path}");
    }
}

#[test]
fn the_search_ranks_the_most_relevant_section_first() {
    for (query, expected_link) in [
        (
            "Two of three machines",
            "operation/cluster#two-of-three-machines-are-gone",
        ),
        (
            "How do I restore a backup?",
            "operation/backup#restore-a-backup",
        ),
        (
            "I forgot my password",
            "operation/access#a-forgotten-password",
        ),
        ("DRAIN", "operation/cluster#draining-a-machine"),
        ("`link_flaps`.", "operation/alarms#network"),
    ] {
        let results = search::search_pages(&PAGES, query);
        let best_hit = &results.hits[0];
        assert_eq!(
            format!("{}#{}", best_hit.page.address, best_hit.section.anchor),
            expected_link,
            "{query}"
        );
    }
    assert!(page_html(HOME, "link_flaps").contains("<mark>link_flaps</mark>"));
}

#[test]
fn every_query_word_must_match_the_start_of_a_word() {
    let pages = [markdown::render(
        "docs/guides/new.md",
        "# One\nA **re**store.\n## Two\nA store, größer als ä.",
    )];
    let match_count = |query| search::search_pages(&pages, query).count;
    assert_eq!(
        ["a", "store", "rest", "restore größer", "größ ä", "?!", ""].map(match_count),
        [2, 1, 1, 0, 1, 0, 0]
    );
}

#[test]
fn the_search_escapes_the_query_and_the_excerpts() {
    let injection_html = page_html(HOME, "\"><script>alert(1)</script>");
    assert!(!injection_html.contains("<script"), "{injection_html}");
    assert!(
        injection_html.contains("No section has all"),
        "{injection_html}"
    );
    let matching_html = page_html(HOME, "ringfort ca ca.pem");
    assert!(
        matching_html.contains("<mark>ca</mark> &#62; <mark>ca.pem</mark>"),
        "{matching_html}"
    );
}

#[test]
fn long_queries_are_truncated_and_result_pages_stay_small() {
    assert_eq!(
        search::search_pages(&PAGES, &"ä".repeat(50_000))
            .query
            .chars()
            .count(),
        search::QUERY_CHARS_MAX
    );
    assert_eq!(
        search::search_pages(&PAGES, &"a ".repeat(50_000)).query,
        "a a a a a a a a"
    );
    // Some queries have multi-byte characters, which an excerpt must not split.
    for query in ["a", "the a t e", "µ", "µs ÷", "1"] {
        assert!(page_html(HOME, query).len() < 40_000, "{query}");
    }
}
