//! A rendered page of the manual: its HTML, and the list of sections that the navigation and the
//! search use.

use pulldown_cmark::HeadingLevel;

use crate::files::LinkTarget;

#[derive(Debug)]
pub struct Page {
    /// The path below `/manual/`, which is empty for the index.
    pub address: String,
    /// The page's own HTML, without the header and navigation around it.
    pub html: String,
    pub sections: Vec<Section>,
}

/// A heading, and what follows it up to the next heading.
#[derive(Debug)]
pub struct Section {
    pub level: HeadingLevel,
    pub heading: String,
    pub anchor: String,
    /// The heading and the content, without markup.
    pub text: String,
    /// A copy of `text` with ASCII letters in lower case. Byte offsets are the same in both
    /// strings.
    pub lowercase_text: String,
    pub links: Vec<Link>,
}

#[derive(Debug)]
pub struct Link {
    pub text: String,
    pub target: LinkTarget,
}

impl Page {
    /// Returns the page's first heading.
    pub fn title(&self) -> &str {
        self.sections.first().map_or("", |section| &section.heading)
    }

    /// Returns the sections with an `<h2>` heading. They form the page's table of contents.
    pub fn chapters(&self) -> impl Iterator<Item = &Section> {
        self.sections
            .iter()
            .filter(|section| section.level == HeadingLevel::H2)
    }
}
