//! The manual as web pages: the Markdown of `docs`, compiled into the binary, with navigation and a
//! search.
//!
//! The crate depends on neither HTTP nor the node, so both the web console and the rescue console
//! (which runs when the node cannot start) can serve the same pages. Anybody may request them
//! without signing in, so requests must be cheap: the first request renders all pages, and later
//! requests only add the header and navigation. Before the first request the manual uses no memory
//! or time.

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
    /// The search text, which is empty for no search. Only the index page searches.
    pub query: &'v str,
    /// The raw path and query, to which the browser returns after the user changes the theme.
    pub current_url: &'v str,
    /// The colour theme: `auto`, `light` or `dark`.
    pub theme: &'v str,
    /// Returns the URL of one of the console's static files.
    pub asset_url: fn(&str) -> String,
}

/// What the manual has at a path.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Content {
    /// A whole HTML document.
    Page(String),
    /// The source of an example, as plain text.
    Example(&'static str),
    /// An HTML document which says that there is no such page.
    NotFound(String),
}

/// Returns the page, the search results or the example that a visitor requests.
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

/// The plain text of the section that a link such as `/manual/operation/alarms#disk` leads to, with
/// its heading.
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
