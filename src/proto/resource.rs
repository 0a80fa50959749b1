//! Identifies the resource (bucket, user, task and so on) that an audit entry, an alarm or a metric
//! trend is about. Diagnostics correlate records that share a resource.

use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::change_log::sink::SITE_SINK_NAME;

/// The type of a resource. This enum is persisted by variant index, so add variants only at the
/// end.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "snake_case")]
pub enum ResourceKind {
    /// A bucket of any kind, including queues and registers.
    Bucket,
    Index,
    Token,
    User,
    /// A group of devices that share access rules.
    Fleet,
    /// An external receiver of the changes made to buckets.
    Sink,
    /// A file that is imported on a schedule.
    Source,
    Task,
    Document,
    App,
    /// A class of stateful objects in the deployed app.
    Class,
    /// The second site: another cluster that shares buckets with this cluster.
    Site,
    /// An external server that the app calls.
    Server,
    /// A function that the app exports: its request handler, an object's method or a job.
    Export,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
pub struct Resource {
    pub kind: ResourceKind,
    /// The resource's name. Empty if it has none, such as the app or the second site.
    #[serde(rename = "object")]
    pub name: String,
}

impl ResourceKind {
    /// Returns the resource of this kind with the given name. For `App`, the name is ignored. For
    /// the internal sink that sends changes to the second site, returns [`Resource::SITE`].
    pub fn named(self, name: &str) -> Resource {
        if self == Self::App {
            Resource::APP
        } else if self == Self::Sink && name == SITE_SINK_NAME {
            Resource::SITE
        } else {
            Resource {
                kind: self,
                name: name.to_owned(),
            }
        }
    }

    pub fn name(self) -> &'static str {
        match self {
            Self::Bucket => "bucket",
            Self::Index => "index",
            Self::Token => "token",
            Self::User => "user",
            Self::Fleet => "fleet",
            Self::Sink => "sink",
            Self::Source => "source",
            Self::Task => "task",
            Self::Document => "document",
            Self::App => "app",
            Self::Class => "class",
            Self::Site => "site",
            Self::Server => "server",
            Self::Export => "export",
        }
    }

    pub fn parse(name: &str) -> Option<Self> {
        Some(match name {
            "bucket" | "queue" | "register" => Self::Bucket,
            "index" => Self::Index,
            "token" => Self::Token,
            "user" => Self::User,
            "fleet" => Self::Fleet,
            "sink" => Self::Sink,
            "source" => Self::Source,
            "task" => Self::Task,
            "document" => Self::Document,
            "app" => Self::App,
            "class" => Self::Class,
            "site" => Self::Site,
            "server" => Self::Server,
            "export" => Self::Export,
            _ => return None,
        })
    }
}

impl Resource {
    pub const APP: Self = Self {
        kind: ResourceKind::App,
        name: String::new(),
    };
    pub const SITE: Self = Self {
        kind: ResourceKind::Site,
        name: String::new(),
    };
    /// All of the app's stateful objects, whatever their class.
    pub const ALL_OBJECTS: Self = Self {
        kind: ResourceKind::Class,
        name: String::new(),
    };
    /// The settings that apply to all of the app's outgoing calls to other servers.
    pub const OUTGOING_CALL_SETTINGS: Self = Self {
        kind: ResourceKind::Server,
        name: String::new(),
    };
}

impl fmt::Display for Resource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if *self == Self::OUTGOING_CALL_SETTINGS {
            f.write_str("the settings for outgoing calls")
        } else if self.name.is_empty() {
            write!(f, "the {}", self.kind.name())
        } else {
            write!(f, "{} `{}`", self.kind.name(), self.name)
        }
    }
}

/// The [`CallerLabel`] shared by all users who are signed in to the app's pages.
pub const USERS_LABEL: &str = "web:users";
/// The [`CallerLabel`] shared by all anonymous visitors of the app's public paths.
pub const VISITORS_LABEL: &str = "web:visitors";

/// The label under which request metrics count a caller: `fleet:NAME`, `app:NAME`, [`USERS_LABEL`],
/// [`VISITORS_LABEL`], or the name of an access token.
#[derive(Debug, Clone, Copy)]
pub struct CallerLabel<'n>(pub &'n str);

impl CallerLabel<'_> {
    fn kind_and_name(&self) -> (&str, &str) {
        self.0.split_once(':').unwrap_or(("token", self.0))
    }

    pub fn resource(self) -> Resource {
        if [USERS_LABEL, VISITORS_LABEL].contains(&self.0) {
            return ResourceKind::User.named("");
        }

        let (kind, name) = self.kind_and_name();
        ResourceKind::parse(kind)
            .unwrap_or(ResourceKind::Token)
            .named(name)
    }
}

impl fmt::Display for CallerLabel<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (kind, name) = self.kind_and_name();
        match self.0 {
            USERS_LABEL => f.write_str("signed-in users"),
            VISITORS_LABEL => f.write_str("visitors"),
            _ => write!(f, "{kind} `{name}`"),
        }
    }
}

/// Whether `resources` contains every resource in `subset`.
pub fn contains_all(resources: &[Resource], subset: &[Resource]) -> bool {
    subset.iter().all(|resource| resources.contains(resource))
}
