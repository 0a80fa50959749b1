//! Edits the HTML that a template has rendered. Unedited parts are copied byte for byte. A
//! tokenizer suffices in place of a full HTML parser, because the templates escape all text and
//! close every element.

use std::borrow::Cow;
use std::ops::Range;

use askama::filters::Html;
use axum::http::StatusCode;
use quick_xml::Reader;
use quick_xml::events::{BytesStart, Event};

use ringfort_base::sort;
use ringfort_http::problem::Problem;

/// The tags that are parsed into [`Element`]s: those needed to edit links and forms. All other tags
/// are copied to the output unchanged.
const TRACKED_TAGS: [&str; 11] = [
    "a", "button", "details", "div", "fieldset", "form", "input", "main", "option", "select",
    "textarea",
];

/// An element's index in its [`Document`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ElementId(usize);

pub struct Document<'h> {
    html: &'h str,
    /// The tracked elements, in the order of their start tags.
    elements: Vec<Element>,
    /// The pending edits: byte ranges of `html`, each with its replacement. Attribute changes are
    /// not listed here, but are stored in the [`Element`].
    edits: Vec<(Range<usize>, String)>,
}

pub struct Element {
    pub tag_name: &'static str,
    /// The attributes, as (name, HTML-escaped value) pairs.
    attributes: Vec<(String, String)>,
    start_tag_range: Range<usize>,
    /// The byte offset of the end tag. For an `<input>`, the offset just after the start tag.
    content_end: usize,
    parent: Option<ElementId>,
    has_changed_attributes: bool,
}

impl<'h> Document<'h> {
    pub fn parse(html: &'h str) -> Result<Self, Problem> {
        let elements = parse_elements(html).map_err(|error| {
            Problem::new(
                StatusCode::INTERNAL_SERVER_ERROR,
                "internal",
                format!("this page is malformed: {error}"),
            )
        })?;
        Ok(Self {
            html,
            elements,
            edits: Vec::new(),
        })
    }

    pub fn elements_by_tag(&self, tag_name: &str) -> Vec<ElementId> {
        self.ids()
            .filter(|id| self[*id].tag_name == tag_name)
            .collect()
    }

    pub fn descendants(&self, element_id: ElementId) -> Vec<ElementId> {
        let end = self[element_id].content_end;
        self.ids()
            .skip(element_id.0 + 1)
            .take_while(|id| self[*id].start_tag_range.start < end)
            .collect()
    }

    /// Returns the enclosing elements, the nearest one first.
    pub fn ancestors(&self, element_id: ElementId) -> Vec<ElementId> {
        std::iter::successors(self[element_id].parent, |id| self[*id].parent).collect()
    }

    /// Returns the unescaped content of an element that holds only text.
    pub fn text(&self, element_id: ElementId) -> Cow<'h, str> {
        unescape(
            self.html
                .get(self[element_id].content_range())
                .unwrap_or_default(),
        )
    }

    pub fn set_text(&mut self, element_id: ElementId, text: &str) {
        self.edits
            .push((self[element_id].content_range(), escape(text)));
    }

    pub fn prepend(&mut self, parent_id: ElementId, html: String) {
        let offset = self[parent_id].start_tag_range.end;
        self.edits.push((offset..offset, html));
    }

    pub fn append(&mut self, parent_id: ElementId, html: String) {
        let offset = self[parent_id].content_end;
        self.edits.push((offset..offset, html));
    }

    pub fn render(mut self) -> String {
        let changed_elements = self
            .elements
            .iter()
            .filter(|element| element.has_changed_attributes);
        self.edits.extend(
            changed_elements
                .map(|element| (element.start_tag_range.clone(), element.render_start_tag())),
        );
        sort::by_key(&mut self.edits, |(range, _)| (range.start, range.end));

        let mut output = String::with_capacity(self.html.len());
        let mut copied_up_to = 0;
        for (range, replacement) in &self.edits {
            output.push_str(self.html.get(copied_up_to..range.start).unwrap_or_default());
            output.push_str(replacement);
            copied_up_to = range.end;
        }
        output + self.html.get(copied_up_to..).unwrap_or_default()
    }

    fn ids(&self) -> impl Iterator<Item = ElementId> + use<> {
        (0..self.elements.len()).map(ElementId)
    }
}

impl std::ops::Index<ElementId> for Document<'_> {
    type Output = Element;

    #[expect(clippy::indexing_slicing, reason = "only the document creates ids")]
    fn index(&self, id: ElementId) -> &Element {
        &self.elements[id.0]
    }
}

impl std::ops::IndexMut<ElementId> for Document<'_> {
    #[expect(clippy::indexing_slicing, reason = "only the document creates ids")]
    fn index_mut(&mut self, id: ElementId) -> &mut Element {
        &mut self.elements[id.0]
    }
}

impl Element {
    pub fn attr(&self, name: &str) -> Option<Cow<'_, str>> {
        self.attributes
            .iter()
            .find(|(key, _)| key == name)
            .map(|(_, value)| unescape(value))
    }

    pub fn has_attr(&self, name: &str) -> bool {
        self.attributes.iter().any(|(key, _)| key == name)
    }

    pub fn has_class(&self, class: &str) -> bool {
        self.attr("class")
            .is_some_and(|classes| classes.split(' ').any(|name| name == class))
    }

    pub fn set_attr(&mut self, name: &str, value: &str) {
        self.has_changed_attributes = true;
        match self.attributes.iter_mut().find(|(key, _)| key == name) {
            Some((_, old_value)) => *old_value = escape_attribute(value),
            None => self
                .attributes
                .push((name.to_owned(), escape_attribute(value))),
        }
    }

    pub fn remove_attr(&mut self, name: &str) {
        self.has_changed_attributes |= self.has_attr(name);
        self.attributes.retain(|(key, _)| key != name);
    }

    /// Sets or removes a boolean attribute.
    pub fn toggle_attr(&mut self, name: &str, is_set: bool) {
        if is_set {
            self.set_attr(name, "")
        } else {
            self.remove_attr(name)
        }
    }

    fn content_range(&self) -> Range<usize> {
        self.start_tag_range.end..self.content_end
    }

    fn render_start_tag(&self) -> String {
        let mut tag = format!("<{}", self.tag_name);
        for (name, value) in &self.attributes {
            let is_boolean = value.is_empty() && name != "value";
            tag += &if is_boolean {
                format!(" {name}")
            } else {
                format!(" {name}=\"{value}\"")
            };
        }
        tag + ">"
    }
}

pub fn escape(text: &str) -> String {
    let Ok(escaped) = askama::filters::escape(text, Html);
    escaped.to_string()
}

/// Escapes an attribute value. Control characters and Unicode bidirectional overrides become
/// character references, so that the page's source is safe to print in a terminal.
fn escape_attribute(text: &str) -> String {
    let is_unsafe = |c: char| c.is_control() || matches!(c, '\u{202a}'..='\u{202e}');
    escape(text)
        .chars()
        .map(|c| {
            if is_unsafe(c) {
                format!("&#{};", u32::from(c))
            } else {
                c.to_string()
            }
        })
        .collect()
}

/// Resolves character references such as `&amp;`.
///
/// Returns `html` unchanged if it has a reference that XML lacks, such as `&nbsp;`. Those occur
/// only in a template's literal text, which is never compared with submitted form values.
fn unescape(html: &str) -> Cow<'_, str> {
    quick_xml::escape::unescape(html).unwrap_or(Cow::Borrowed(html))
}

fn parse_elements(html: &str) -> Result<Vec<Element>, quick_xml::Error> {
    let mut reader = Reader::from_str(html);
    let config = reader.config_mut();
    config.check_end_names = false;
    config.allow_unmatched_ends = true;
    config.allow_dangling_amp = true;

    let byte_offset =
        |reader: &Reader<_>| usize::try_from(reader.buffer_position()).unwrap_or(html.len());

    let mut elements: Vec<Element> = Vec::new();
    let mut open_elements = Vec::new();
    loop {
        let start = byte_offset(&reader);
        let event = reader.read_event()?;

        if let Event::Start(tag) = &event
            && let Some(name) = TRACKED_TAGS.into_iter().find(|name| *name == tag.name().0)
        {
            let end = byte_offset(&reader);
            let parent = open_elements.last().copied();
            if name != "input" {
                open_elements.push(ElementId(elements.len()));
            }

            let attributes = parse_attributes(tag)?;
            elements.push(Element {
                tag_name: name,
                attributes,
                start_tag_range: start..end,
                content_end: end,
                parent,
                has_changed_attributes: false,
            });
        } else if let Event::End(tag) = &event
            && TRACKED_TAGS.contains(&tag.name().0)
            && let Some(element) = open_elements.pop().and_then(|id| elements.get_mut(id.0))
        {
            element.content_end = start;
        } else if event == Event::Eof {
            return Ok(elements);
        }
    }
}

fn parse_attributes(tag: &BytesStart<'_>) -> Result<Vec<(String, String)>, quick_xml::Error> {
    let mut attributes = Vec::new();
    for attribute in tag.html_attributes().with_checks(false) {
        let attribute = attribute?;
        attributes.push((attribute.key.0.to_owned(), attribute.value.into_owned()));
    }
    Ok(attributes)
}

#[cfg(test)]
mod tests {
    use super::Document;

    #[test]
    fn rendering_changes_only_the_edited_parts() {
        let html = "<!doctype html><p>a &nbsp;& b<br><form  id=\"f\"><div><input name=\"a\" required value=\"&#34;\"></div>\
                    <textarea>\n&#60;x</textarea></form><a href=\"/\">z</a>";
        assert_eq!(Document::parse(html).unwrap().render(), html);

        let mut document = Document::parse(html).unwrap();
        let form = document.elements_by_tag("form")[0];
        let [_, input, text_area] = document.descendants(form)[..] else {
            panic!()
        };
        assert_eq!(
            (
                document[input].attr("value").as_deref(),
                &*document.text(text_area)
            ),
            (Some("\""), "\n<x")
        );
        assert_eq!(document.ancestors(input).last(), Some(&form));

        document[input].set_attr("value", "\"><");
        document.set_text(text_area, "</textarea>");
        document.prepend(form, "<hr>".to_owned());
        assert_eq!(
            document.render(),
            "<!doctype html><p>a &nbsp;& b<br><form  id=\"f\"><hr><div><input name=\"a\" required \
             value=\"&#34;&#62;&#60;\"></div><textarea>&#60;/textarea&#62;</textarea></form><a href=\"/\">z</a>"
        );
    }
}
