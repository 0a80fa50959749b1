//! Renders one Markdown file as HTML that obeys the console's content security policy.
//!
//! The output loads no resources and has no inline styles. Raw HTML is escaped. An image is
//! replaced by its alt text. If the manual does not serve a link's target, only the link's text
//! remains.

use pulldown_cmark::{Alignment, Event, HeadingLevel, Options, Parser, Tag, TagEnd, html};

use crate::files::{self, LinkTarget};
use crate::page::{Link, Page, Section};

/// Renders the Markdown of a file.
pub fn render(file_path: &str, markdown: &str) -> Page {
    let events: Vec<Event<'_>> = Parser::new_ext(markdown, Options::ENABLE_TABLES).collect();
    let mut page = Page {
        address: files::address_of(file_path),
        html: String::new(),
        sections: Vec::new(),
    };

    for section_events in
        events.chunk_by(|_, next| !matches!(next, Event::Start(Tag::Heading { .. })))
    {
        let section = parse_section(file_path, section_events, &page.sections);
        html::push_html(
            &mut page.html,
            rewrite_events(file_path, &section.anchor, section_events).into_iter(),
        );
        page.sections.push(section);
    }

    page.html.shrink_to_fit();
    page
}

fn parse_section(file_path: &str, events: &[Event<'_>], earlier_sections: &[Section]) -> Section {
    let level = if let Some(Event::Start(Tag::Heading { level, .. })) = events.first() {
        *level
    } else {
        HeadingLevel::H1
    };
    let heading = plain_text(
        events
            .iter()
            .take_while(|event| !matches!(event, Event::End(TagEnd::Heading(_)))),
    );
    let anchor = unique_anchor(&heading, earlier_sections);

    let text = plain_text(events.iter());
    let lowercase_text = text.to_ascii_lowercase();
    Section {
        level,
        heading,
        anchor,
        text,
        lowercase_text,
        links: collect_links(file_path, events),
    }
}

/// Returns the anchor that GitHub generates for a heading, so that the same link works on GitHub
/// and in the served manual.
fn unique_anchor(heading: &str, earlier_sections: &[Section]) -> String {
    let allowed_chars = heading
        .chars()
        .filter(|c| c.is_alphanumeric() || matches!(c, ' ' | '-' | '_'));
    let base_anchor = allowed_chars
        .collect::<String>()
        .to_lowercase()
        .replace(' ', "-");

    let mut anchor = base_anchor.clone();
    let mut duplicate_number = 0;
    while earlier_sections
        .iter()
        .any(|section| section.anchor == anchor)
    {
        duplicate_number += 1;
        anchor = format!("{base_anchor}-{duplicate_number}");
    }
    anchor
}

fn collect_links(file_path: &str, events: &[Event<'_>]) -> Vec<Link> {
    let mut links = Vec::new();
    let mut remaining_events = events.iter();
    while let Some(event) = remaining_events.next() {
        if let Event::Start(Tag::Link { dest_url, .. }) = event {
            let text = plain_text(
                remaining_events
                    .by_ref()
                    .take_while(|event| !matches!(event, Event::End(TagEnd::Link))),
            );
            links.push(Link {
                text,
                target: files::resolve_link(file_path, dest_url),
            });
        }
    }
    links
}

/// Returns the text of the events, with one space between words and a `·` after each table cell.
fn plain_text<'e>(events: impl Iterator<Item = &'e Event<'e>>) -> String {
    let mut text = String::new();
    for event in events {
        if let Event::Text(content)
        | Event::Code(content)
        | Event::Html(content)
        | Event::InlineHtml(content) = event
        {
            text.push_str(content);
        } else if matches!(event, Event::End(TagEnd::TableCell)) {
            text.push_str(" · ");
        } else if !is_inline_markup(event) {
            text.push(' ');
        }
    }
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

fn is_inline_markup(event: &Event<'_>) -> bool {
    matches!(
        event,
        Event::Start(Tag::Emphasis | Tag::Strong | Tag::Link { .. })
            | Event::End(TagEnd::Emphasis | TagEnd::Strong | TagEnd::Link)
    )
}

/// Rewrites the Markdown events of one section wherever pulldown-cmark's default HTML is
/// unsuitable.
#[expect(
    clippy::wildcard_enum_match_arm,
    reason = "the library renders all other events"
)]
fn rewrite_events<'e>(file_path: &str, anchor: &str, events: &[Event<'e>]) -> Vec<Event<'e>> {
    let raw_html = |html: String| Event::InlineHtml(html.into());
    let mut rewritten = Vec::with_capacity(events.len());
    let mut link_closing_tag = "";
    for event in events {
        match event {
            Event::Text(text) | Event::Html(text) | Event::InlineHtml(text) => {
                rewritten.push(raw_html(escape(text)))
            }
            Event::Code(code) => rewritten.push(raw_html(format!("<code>{}</code>", escape(code)))),
            Event::Start(Tag::Heading { level, .. }) => {
                rewritten.push(raw_html(format!("<{level} id=\"{anchor}\">")))
            }
            Event::Start(Tag::Link { dest_url, .. }) => {
                match files::resolve_link(file_path, dest_url) {
                    LinkTarget::Served(url) | LinkTarget::External(url) => {
                        rewritten.push(raw_html(format!("<a href=\"{}\">", escape(&url))));
                        link_closing_tag = "</a>";
                    }
                    LinkTarget::NotEmbedded(_) => link_closing_tag = "",
                }
            }
            Event::End(TagEnd::Link) => rewritten.push(raw_html(link_closing_tag.to_owned())),
            Event::Start(Tag::Image { .. }) | Event::End(TagEnd::Image) => {}
            // An element that scrolls sideways must be focusable, or a keyboard cannot scroll it.
            Event::Start(Tag::CodeBlock(_)) => {
                rewritten.push(raw_html("<pre tabindex=\"0\"><code>".to_owned()))
            }
            Event::Start(Tag::Table(columns)) => {
                rewritten.push(raw_html("<div class=\"scroll\" tabindex=\"0\">".to_owned()));
                // The alignment is dropped, because the library would render it as inline styles.
                rewritten.push(Event::Start(Tag::Table(vec![
                    Alignment::None;
                    columns.len()
                ])));
            }
            Event::End(TagEnd::Table) => {
                rewritten.extend([event.clone(), raw_html("</div>".to_owned())])
            }
            other => rewritten.push(other.clone()),
        }
    }
    rewritten
}

/// Escapes text for HTML, including the quotes that pulldown-cmark would leave. Behind a reverse
/// proxy, the console inserts a path prefix at each `="/` in a page. An unescaped quote would let
/// that insertion corrupt a code example.
fn escape(text: &str) -> String {
    text.replace('&', "&amp;")
        .replace('<', "&lt;")
        .replace('>', "&gt;")
        .replace('"', "&quot;")
}
