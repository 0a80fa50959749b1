//! Renders a page of the manual, or its search results, inside the common frame: the header and the
//! navigation. The navigation mirrors the index page: each `<h2>` section there (a chapter) becomes
//! a group of links.

use askama::Template;

use crate::files::LinkTarget;
use crate::page::{Link, Page, Section};
use crate::search::SearchResults;
use crate::{HOME, PageRequest};

/// The buttons of the theme switcher, as pairs of form value and label.
const THEMES: [(&str, &str); 3] = [("auto", "Auto"), ("light", "Light"), ("dark", "Dark")];

/// The values for `templates/manual/frame.html`, which surrounds every page.
struct ManualFrame<'f> {
    request: PageRequest<'f>,
    title: &'f str,
    /// The text in the search field.
    query: &'f str,
    navigation_groups: Vec<NavigationGroup>,
}

/// A group of the navigation, built from one chapter of the index page.
struct NavigationGroup {
    heading: &'static str,
    entries: Vec<NavigationEntry>,
}

struct NavigationEntry {
    label: &'static str,
    path: &'static str,
    is_current: bool,
}

#[derive(Template)]
#[template(path = "manual/page.html")]
struct PageView<'v> {
    frame: ManualFrame<'v>,
    html: &'v str,
    chapters: Vec<&'v Section>,
}

#[derive(Template)]
#[template(path = "manual/results.html")]
struct ResultsView<'v> {
    frame: ManualFrame<'v>,
    results: &'v SearchResults<'v>,
}

#[derive(Template)]
#[template(path = "manual/not_found.html")]
struct NotFoundView<'v> {
    frame: ManualFrame<'v>,
}

pub fn render_page(request: PageRequest<'_>, page: &Page) -> askama::Result<String> {
    PageView {
        frame: ManualFrame::new(request, page.title()),
        html: &page.html,
        chapters: page.chapters().collect(),
    }
    .render()
}

pub fn render_results(
    request: PageRequest<'_>,
    results: &SearchResults<'_>,
) -> askama::Result<String> {
    ResultsView {
        frame: ManualFrame {
            query: &results.query,
            ..ManualFrame::new(request, "Search")
        },
        results,
    }
    .render()
}

pub fn render_not_found(request: PageRequest<'_>) -> askama::Result<String> {
    NotFoundView {
        frame: ManualFrame::new(request, "No such page"),
    }
    .render()
}

impl<'f> ManualFrame<'f> {
    fn new(request: PageRequest<'f>, title: &'f str) -> Self {
        let chapters = crate::page_at("").into_iter().flat_map(Page::chapters);
        Self {
            request,
            title,
            query: "",
            navigation_groups: chapters
                .map(|chapter| NavigationGroup::new(chapter, request.path))
                .collect(),
        }
    }

    fn asset_url(&self, name: &str) -> String {
        (self.request.asset_url)(name)
    }
}

impl NavigationGroup {
    fn new(chapter: &'static Section, current_path: &str) -> Self {
        let entries = chapter
            .links
            .iter()
            .filter_map(|link| NavigationEntry::new(link, current_path));
        Self {
            heading: &chapter.heading,
            entries: entries.collect(),
        }
    }

    fn is_open(&self) -> bool {
        self.entries.iter().any(|entry| entry.is_current)
    }
}

impl NavigationEntry {
    /// Returns an entry for the link. Returns `None` if the link has an anchor, leads to the index
    /// page or leads outside the manual. The entry is current if `current_path` is the linked page
    /// or a page below it.
    fn new(link: &'static Link, current_path: &str) -> Option<Self> {
        let LinkTarget::Served(path) = &link.target else {
            return None;
        };
        let is_current = current_path
            .strip_prefix(path)
            .is_some_and(|rest| rest.is_empty() || rest.starts_with('/'));
        (!path.contains('#') && path != HOME).then_some(Self {
            label: &link.text,
            path,
            is_current,
        })
    }
}
