//! Reusable page fragments: the parts of the layout, and the most frequently used macros of
//! `parts.html`. Each fragment is a separate askama template.
//!
//! askama inlines a layout into every page, and a macro into every call site. A separate template,
//! by contrast, is compiled only once, which keeps the binary small. Each fragment escapes its own
//! values, so its output is [`HtmlSafe`].

use askama::Template;
use askama::filters::{HtmlSafe, Safe};

use crate::curves;
use crate::page::Page;
use crate::show::Prose;
use ringfort_diagnostics::history::series::Range;
use ringfort_diagnostics::history::trends::view::{Impact, LastingChange};
use ringfort_proto::resource::Resource;

/// The shared contents of the HTML `<head>` element.
#[derive(Template)]
#[template(path = "parts/head.html")]
pub struct Head<'a> {
    page: &'a Page,
}

impl HtmlSafe for Head<'_> {}

pub fn head(page: &Page) -> Head<'_> {
    Head { page }
}

/// The bar at the top of every page, with the main menu.
#[derive(Template)]
#[template(path = "parts/header.html")]
pub struct Header<'a> {
    page: &'a Page,
}

impl HtmlSafe for Header<'_> {}

pub fn header(page: &Page) -> Header<'_> {
    Header { page }
}

#[derive(Template)]
#[template(path = "parts/tabs.html")]
pub struct Tabs<'a> {
    page: &'a Page,
}

impl HtmlSafe for Tabs<'_> {}

pub fn tabs(page: &Page) -> Tabs<'_> {
    Tabs { page }
}

/// The buttons that select the time range of a page's charts.
#[derive(Template)]
#[template(path = "parts/ranges.html")]
pub struct RangeButtons<'a> {
    /// The page's URL, ending in `?` or `&`. Each button appends the parameter `range`.
    url_prefix: &'a str,
    range: Range,
}

impl HtmlSafe for RangeButtons<'_> {}

pub fn ranges(url_prefix: &str, range: Range) -> RangeButtons<'_> {
    RangeButtons { url_prefix, range }
}

/// A list item that explains the cluster's health status. It describes one sustained rise or drop
/// in the request metrics, with advice on what to do.
#[derive(Template)]
#[template(path = "parts/cause.html")]
pub struct Cause<'a> {
    change: &'a LastingChange,
    shows_details: bool,
}

impl HtmlSafe for Cause<'_> {}

impl Cause<'_> {
    /// Returns the URL of a page with details on the change. Any user who may see the change may
    /// also open that page.
    fn details_url(&self) -> Option<String> {
        let series = &self.change.series;
        if self.change.resources.contains(&Resource::APP) {
            return Some("/application".to_owned());
        }
        (!series.object.is_empty()).then(|| curves::url(series.kind, &series.object))
    }

    fn css_class(&self) -> &'static str {
        match self.change.impact {
            Impact::Changed | Impact::ClientRefused => "info",
            Impact::WorkSlow | Impact::WorkFails | Impact::RequestsSlow => "warn",
            Impact::RequestsFail => "bad",
        }
    }
}

pub fn cause(change: &LastingChange) -> Cause<'_> {
    Cause {
        change,
        shows_details: false,
    }
}

pub fn cause_with_details(change: &LastingChange) -> Cause<'_> {
    Cause {
        change,
        shows_details: true,
    }
}

#[derive(Template)]
#[template(path = "parts/icon.html")]
pub struct Icon<'a> {
    name: &'a str,
}

impl HtmlSafe for Icon<'_> {}

pub fn icon(name: &str) -> Icon<'_> {
    Icon { name }
}

#[derive(Template)]
#[template(path = "parts/time.html")]
pub struct AbsoluteTime<'a> {
    timestamp: &'a str,
}

impl HtmlSafe for AbsoluteTime<'_> {}

pub fn time(timestamp: &str) -> AbsoluteTime<'_> {
    AbsoluteTime { timestamp }
}

/// A time shown relative to now, as in `2 min ago`.
#[derive(Template)]
#[template(path = "parts/ago.html")]
pub struct RelativeTime<'a> {
    timestamp: &'a str,
}

impl HtmlSafe for RelativeTime<'_> {}

pub fn ago(timestamp: &str) -> RelativeTime<'_> {
    RelativeTime { timestamp }
}

/// A message box. `kind`, such as `ok` or `bad`, selects both the CSS class and the icon.
#[derive(Template)]
#[template(path = "parts/notice.html")]
pub struct Notice<'a> {
    kind: &'a str,
    text: Safe<String>,
}

impl HtmlSafe for Notice<'_> {}

pub fn notice(kind: &str, text: Safe<String>) -> Notice<'_> {
    Notice { kind, text }
}

/// A form input with its label and hint.
#[derive(Template)]
#[template(path = "parts/field.html")]
pub struct Field<'a> {
    name: &'a str,
    label: &'a str,
    value: &'a str,
    hint: &'a str,
    is_required: bool,
}

impl HtmlSafe for Field<'_> {}

pub fn field<'a>(
    name: &'a str,
    label: &'a str,
    value: &'a str,
    hint: &'a str,
    is_required: bool,
) -> Field<'a> {
    Field {
        name,
        label,
        value,
        hint,
        is_required,
    }
}
