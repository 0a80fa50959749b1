//! Reusable page fragments: the parts of the layout, and the most used macros of `parts.html`. Each
//! is a template of its own.
//!
//! This keeps the compiled code small: askama expands a layout into each page and a macro into each
//! call, whereas a template here is compiled only once. Each template escapes its own values, so
//! its output is [`HtmlSafe`].

use askama::Template;
use askama::filters::{HtmlSafe, Safe};

use crate::curves;
use crate::page::Page;
use crate::show::Prose;
use ringfort_diagnostics::history::series::Range;
use ringfort_diagnostics::history::trends::view::{Impact, LastingChange};
use ringfort_proto::resource::Resource;

#[derive(Template)]
#[template(path = "parts/head.html")]
pub struct Head<'a> {
    page: &'a Page,
}

impl HtmlSafe for Head<'_> {}

pub fn head(page: &Page) -> Head<'_> {
    Head { page }
}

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
pub struct Ranges<'a> {
    /// The page's URL, to which the parameter `range` is appended.
    prefix: &'a str,
    range: Range,
}

impl HtmlSafe for Ranges<'_> {}

pub fn ranges(prefix: &str, range: Range) -> Ranges<'_> {
    Ranges { prefix, range }
}

/// A cause of the cluster's health status: a sustained change in the request metrics. It is shown
/// as a list item with advice on what to do.
#[derive(Template)]
#[template(path = "parts/cause.html")]
pub struct Cause<'a> {
    change: &'a LastingChange,
    has_details: bool,
}

impl HtmlSafe for Cause<'_> {}

impl Cause<'_> {
    /// Returns the URL of a page with details on the change. Everyone who can see the change may
    /// open that page.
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
        has_details: false,
    }
}

pub fn cause_with_details(change: &LastingChange) -> Cause<'_> {
    Cause {
        change,
        has_details: true,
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
pub struct Time<'a> {
    at: &'a str,
}

impl HtmlSafe for Time<'_> {}

pub fn time(at: &str) -> Time<'_> {
    Time { at }
}

/// A time shown relative to now, as in `2 min ago`.
#[derive(Template)]
#[template(path = "parts/ago.html")]
pub struct Ago<'a> {
    at: &'a str,
}

impl HtmlSafe for Ago<'_> {}

pub fn ago(at: &str) -> Ago<'_> {
    Ago { at }
}

/// A message box. `kind` is its CSS class and its icon, such as `ok` or `bad`.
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
    required: bool,
}

impl HtmlSafe for Field<'_> {}

pub fn field<'a>(
    name: &'a str,
    label: &'a str,
    value: &'a str,
    hint: &'a str,
    required: bool,
) -> Field<'a> {
    Field {
        name,
        label,
        value,
        hint,
        required,
    }
}
