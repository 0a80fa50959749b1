//! Serves the manual as web pages with navigation and search. The pages are the Markdown files in
//! `docs`, which are embedded in the binary.
//!
//! The crate depends on neither the HTTP server nor the node. The web console and the rescue
//! console (which runs when the node cannot start) can therefore both serve the pages.
//!
//! Requests must be cheap, because anybody may send them without signing in. The first request
//! renders all pages, and later requests only add the header and navigation. Before the first
//! request, the manual uses no memory or CPU time.

use std::sync::LazyLock;

use crate::page::Page;

mod files;
pub mod legal;
mod markdown;
mod page;
mod search;
#[cfg(test)]
mod tests;
mod view;

/// The URL path of the index page. All other pages are below it.
pub const HOME: &str = "/manual/";

/// All pages, sorted by address (the path below `/manual/`), so the index page comes first.
static PAGES: LazyLock<Vec<Page>> = LazyLock::new(|| {
    let mut pages: Vec<Page> = files::pages()
        .map(|(file, text)| markdown::render(&file, &text))
        .collect();
    pages.sort_by(|left, right| left.address.cmp(&right.address));
    pages
});

/// A request for a manual page, with the values that the console supplies for the page's header.
#[derive(Debug, Clone, Copy)]
pub struct PageRequest<'v> {
    /// The requested path, such as `/manual/guides/start`.
    pub path: &'v str,
    /// The search query, or an empty string. It is used only if `path` is the index page.
    pub query: &'v str,
    /// The raw path and query of this request. The browser returns to this URL after the user
    /// changes the theme.
    pub current_url: &'v str,
    /// The colour theme: `auto`, `light` or `dark`.
    pub theme: &'v str,
    /// Returns the URL of one of the console's static files.
    pub asset_url: fn(&str) -> String,
}

/// The content of the response to a [`PageRequest`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Content {
    /// A whole HTML document.
    Page(String),
    /// The source of an example, as plain text.
    Example(&'static str),
    /// An HTML document which says that there is no such page.
    NotFound(String),
}

/// Returns the requested page, search results or example.
///
/// # Errors
/// Fails if a template cannot be rendered, which is a bug.
pub fn content_for(request: PageRequest<'_>) -> Result<Content, askama::Error> {
    let Some(address) = request.path.strip_prefix(HOME) else {
        return view::render_not_found(request).map(Content::NotFound);
    };
    if address.is_empty() && !request.query.trim().is_empty() {
        return view::render_results(request, &search::search_pages(&PAGES, request.query))
            .map(Content::Page);
    }
    if let Some(source) = files::example_source(address) {
        return Ok(Content::Example(source));
    }
    match page_at(address) {
        Some(page) => view::render_page(request, page).map(Content::Page),
        None => view::render_not_found(request).map(Content::NotFound),
    }
}

/// Returns the plain text of the linked section, including its heading. An example of a link is
/// `/manual/operation/alarms#disk`.
pub fn section_text(link: &str) -> Option<&'static str> {
    let (address, anchor) = link.strip_prefix(HOME)?.split_once('#')?;
    let section = page_at(address)?
        .sections
        .iter()
        .find(|section| section.anchor == anchor)?;
    Some(&section.text)
}

fn page_at(address: &str) -> Option<&'static Page> {
    PAGES.iter().find(|page| page.address == address)
}
