//! Request outcomes (successes and errors) are counted in time series. This module defines the
//! kinds of component, such as a bucket or a queue, that a series can belong to.

use std::fmt;

use serde::{Deserialize, Serialize};

use ringfort_proto::resource::ResourceKind;

/// The kind of component whose requests a series counts. A kind is serialized as its
/// [name](Self::name).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
#[serde(from = "String", into = "&'static str")]
pub enum SeriesKind {
    /// The series does not belong to one specific component.
    #[default]
    None,
    Bucket,
    Document,
    /// A function that the deployed app exports, such as its HTTP handler.
    Export,
    Queue,
    /// A bucket of named locks.
    Register,
    /// An external server that the deployed app calls.
    Server,
    /// A feed that delivers the changes of buckets to an external system.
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

    /// Converts to the `ResourceKind` that audit entries and alarms use for such a component.
    /// Queues and registers are stored as buckets, so both map to `Bucket`.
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

    /// Whether the series counts the deployed app's incoming or outgoing calls.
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
