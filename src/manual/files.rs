//! Embeds the manual's files in the binary, maps them to addresses below `/manual/`, and resolves
//! the links between them.
//!
//! A file is identified by its path in the repository, such as `docs/guides/start.md`. Its
//! *address* is its URL path below `/manual/`, such as `guides/start`.

use std::borrow::Cow;

use rust_embed::Embed;

use crate::HOME;

#[derive(Embed)]
#[folder = "../../docs/guides/"]
#[prefix = "docs/guides/"]
struct Guides;

#[derive(Embed)]
#[folder = "../../docs/operation/"]
#[prefix = "docs/operation/"]
struct OperationDocs;

#[derive(Embed)]
#[folder = "../../docs/reference/"]
#[prefix = "docs/reference/"]
struct Reference;

#[derive(Embed)]
#[folder = "../../docs/internals/"]
#[prefix = "docs/internals/"]
struct Internals;

/// The pages outside the folders above, as pairs of repository path and Markdown text.
static OTHER_PAGES: [(&str, &str); 7] = [
    ("docs/README.md", include_str!("../../docs/README.md")),
    (
        "docs/examples/metering/README.md",
        include_str!("../../docs/examples/metering/README.md"),
    ),
    (
        "docs/examples/lockers/README.md",
        include_str!("../../docs/examples/lockers/README.md"),
    ),
    (
        "docs/examples/chat/README.md",
        include_str!("../../docs/examples/chat/README.md"),
    ),
    (
        "clients/python/README.md",
        include_str!("../../clients/python/README.md"),
    ),
    (
        "clients/js/README.md",
        include_str!("../../clients/js/README.md"),
    ),
    ("CHANGELOG.md", include_str!("../../CHANGELOG.md")),
];

/// The example files that pages link to, as pairs of address and source code. Their folders are not
/// embedded whole, because running an example creates extra files there.
static EXAMPLES: [(&str, &str); 17] = [
    (
        "examples/gateway.py",
        include_str!("../../docs/examples/gateway.py"),
    ),
    (
        "examples/sink_receiver.py",
        include_str!("../../docs/examples/sink_receiver.py"),
    ),
    (
        "examples/metering/app/app.js",
        include_str!("../../docs/examples/metering/app/app.js"),
    ),
    (
        "examples/metering/app/app.toml",
        include_str!("../../docs/examples/metering/app/app.toml"),
    ),
    (
        "examples/metering/meters.py",
        include_str!("../../docs/examples/metering/meters.py"),
    ),
    (
        "examples/metering/office.py",
        include_str!("../../docs/examples/metering/office.py"),
    ),
    (
        "examples/metering/setup",
        include_str!("../../docs/examples/metering/setup"),
    ),
    (
        "examples/lockers/app/app.js",
        include_str!("../../docs/examples/lockers/app/app.js"),
    ),
    (
        "examples/lockers/app/app.toml",
        include_str!("../../docs/examples/lockers/app/app.toml"),
    ),
    (
        "examples/lockers/locker.py",
        include_str!("../../docs/examples/lockers/locker.py"),
    ),
    (
        "examples/lockers/office.py",
        include_str!("../../docs/examples/lockers/office.py"),
    ),
    (
        "examples/lockers/setup",
        include_str!("../../docs/examples/lockers/setup"),
    ),
    (
        "examples/chat/app.js",
        include_str!("../../docs/examples/chat/app.js"),
    ),
    (
        "examples/chat/app.toml",
        include_str!("../../docs/examples/chat/app.toml"),
    ),
    (
        "examples/chat/pages/widget/connection.js",
        include_str!("../../docs/examples/chat/pages/widget/connection.js"),
    ),
    (
        "examples/hub/app.js",
        include_str!("../../docs/examples/hub/app.js"),
    ),
    (
        "examples/hub/app.toml",
        include_str!("../../docs/examples/hub/app.toml"),
    ),
];

/// Where a link in a page leads.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LinkTarget {
    /// A page or an example that the manual serves. Holds the URL path with any anchor, such as
    /// `/manual/operation/alarms#disk`.
    Served(String),
    /// An external web site.
    External(String),
    /// A file of the repository that is not embedded in the binary.
    NotEmbedded(String),
}

/// Returns the repository path and the Markdown text of each page.
pub fn pages() -> impl Iterator<Item = (Cow<'static, str>, String)> {
    let other_paths = OTHER_PAGES
        .iter()
        .map(|(file_path, _)| Cow::Borrowed(*file_path));
    let file_paths = Guides::iter()
        .chain(OperationDocs::iter())
        .chain(Reference::iter())
        .chain(Internals::iter())
        .chain(other_paths);
    file_paths.filter_map(|file_path| {
        let text = String::from_utf8_lossy(&read_markdown(&file_path)?).into_owned();
        Some((file_path, text))
    })
}

fn read_markdown(file_path: &str) -> Option<Cow<'static, [u8]>> {
    if let Some((_, text)) = OTHER_PAGES
        .iter()
        .find(|(page_path, _)| *page_path == file_path)
    {
        return Some(Cow::Borrowed(text.as_bytes()));
    }
    // Skip files that are not Markdown, such as a text editor's backups.
    file_path.strip_suffix(".md")?;
    [
        Guides::get,
        OperationDocs::get,
        Reference::get,
        Internals::get,
    ]
    .iter()
    .find_map(|get_file| Some(get_file(file_path)?.data))
}

/// Returns the source code of the example at `address`.
pub fn example_source(address: &str) -> Option<&'static str> {
    EXAMPLES
        .iter()
        .find(|(example_address, _)| *example_address == address)
        .map(|(_, source)| *source)
}

/// Returns the address of a file. A `README.md` has the address of its folder.
pub fn address_of(file_path: &str) -> String {
    let name = file_path.strip_prefix("docs/").unwrap_or(file_path);
    let name = name
        .strip_suffix("README.md")
        .or_else(|| name.strip_suffix(".md"))
        .unwrap_or(name);
    name.trim_end_matches('/').to_ascii_lowercase()
}

/// Resolves `link`, which appears in the file `linking_file`.
pub fn resolve_link(linking_file: &str, link: &str) -> LinkTarget {
    if link.starts_with("https://") || link.starts_with("http://") {
        return LinkTarget::External(link.to_owned());
    }

    let (path, anchor) = link.split_at(link.find('#').unwrap_or(link.len()));
    let file_path = if path.is_empty() {
        linking_file.to_owned()
    } else {
        resolve_relative_path(linking_file, path)
    };

    let address = address_of(&file_path);
    if read_markdown(&file_path).is_some() || example_source(&address).is_some() {
        LinkTarget::Served(format!("{HOME}{address}{anchor}"))
    } else {
        LinkTarget::NotEmbedded(file_path)
    }
}

/// Resolves `path` relative to the file `linking_file`.
fn resolve_relative_path(linking_file: &str, path: &str) -> String {
    let mut parts: Vec<&str> = linking_file.split('/').collect();
    parts.pop();
    for part in path.split('/') {
        match part {
            "" | "." => {}
            ".." if !parts.is_empty() => drop(parts.pop()),
            name => parts.push(name),
        }
    }
    parts.join("/")
}
