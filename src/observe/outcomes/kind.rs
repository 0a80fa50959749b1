//! The kinds of component that a series of outcomes can be about.

use std::fmt;

use serde::{Deserialize, Serialize};

use ringfort_proto::resource::ResourceKind;

/// The kind of component that a series is about. It is stored and sent as its [name](Self::name).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
#[serde(from = "String", into = "&'static str")]
pub enum SeriesKind {
    /// The series is about no single component.
    #[default]
    None,
    Bucket,
    Document,
    /// A function that the deployed app exports, such as its HTTP handler.
    Export,
    Queue,
    Register,
    /// An external server that the deployed app calls.
    Server,
    Sink,
    Source,
    Task,
    /// A kind that only a newer release knows.
    Unknown,
}

impl SeriesKind {
    const KNOWN: [Self; 10] = [
        Self::None,
        Self::Bucket,
        Self::Document,
        Self::Export,
        Self::Queue,
        Self::Register,
        Self::Server,
        Self::Sink,
        Self::Source,
        Self::Task,
    ];

    pub fn name(self) -> &'static str {
        match self {
            Self::None => "",
            Self::Bucket => "bucket",
            Self::Document => "document",
            Self::Export => "export",
            Self::Queue => "queue",
            Self::Register => "register",
            Self::Server => "server",
            Self::Sink => "sink",
            Self::Source => "source",
            Self::Task => "task",
            Self::Unknown => "component",
        }
    }

    pub fn from_name(name: &str) -> Self {
        let known_kind = Self::KNOWN.into_iter().find(|kind| kind.name() == name);
        known_kind.unwrap_or(Self::Unknown)
    }

    /// Returns the kind under which audit entries and alarms name the same component.
    pub fn resource_kind(self) -> Option<ResourceKind> {
        match self {
            Self::None | Self::Unknown => None,
            Self::Bucket | Self::Queue | Self::Register => Some(ResourceKind::Bucket),
            Self::Document => Some(ResourceKind::Document),
            Self::Export => Some(ResourceKind::Export),
            Self::Server => Some(ResourceKind::Server),
            Self::Sink => Some(ResourceKind::Sink),
            Self::Source => Some(ResourceKind::Source),
            Self::Task => Some(ResourceKind::Task),
        }
    }

    /// Whether the series counts calls of the deployed app's code, or calls that this code makes.
    pub fn belongs_to_app(self) -> bool {
        matches!(self, Self::Export | Self::Server)
    }
}

impl From<String> for SeriesKind {
    fn from(name: String) -> Self {
        Self::from_name(&name)
    }
}

impl From<SeriesKind> for &'static str {
    fn from(kind: SeriesKind) -> Self {
        kind.name()
    }
}

impl fmt::Display for SeriesKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

#[cfg(test)]
mod tests {
    use super::SeriesKind;

    #[test]
    fn a_kind_is_stored_as_its_name() {
        for kind in SeriesKind::KNOWN {
            let bytes = postcard::to_vec(&kind.name()).unwrap();

            assert_eq!(postcard::to_vec(&kind).unwrap(), bytes);
            assert_eq!(postcard::from_bytes::<SeriesKind>(&bytes).unwrap(), kind);
        }
    }
}
