//! Scopes define what a token may do. A scope allows only what it names, and everything else is
//! denied.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// One permission of a token or user. The value is stored by variant number, so variants are
/// appended, never reordered.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, JsonSchema,
)]
pub enum Scope {
    /// Read values (`/v1/kv`, `/v1/batch`, `/v1/nodes`).
    #[serde(rename = "device:read")]
    DeviceRead,
    /// Write values (`/v1/kv`, `/v1/batch`).
    #[serde(rename = "device:write")]
    DeviceWrite,
    /// Read and write values and buckets, and import and export data.
    #[serde(rename = "data")]
    Data,
    /// Monitor and operate the cluster.
    #[serde(rename = "operate")]
    Operate,
    /// Monitor the cluster and collect diagnostics.
    #[serde(rename = "support")]
    Support,
    /// Do everything, including managing tokens and users.
    #[serde(rename = "admin")]
    Admin,
    /// Like [`Scope::Data`], but read-only.
    #[serde(rename = "data:read")]
    DataRead,
    /// Read and replace the routing table, which maps request paths of devices to redirects or
    /// values. Allows nothing else.
    #[serde(rename = "routes")]
    Routes,
    /// Use the web pages of the app that is deployed on the cluster. Only users can have this
    /// scope, not tokens.
    #[serde(rename = "app")]
    App,
    /// Like [`Scope::App`], but with `GET` and `HEAD` only.
    #[serde(rename = "app:read")]
    AppRead,
}

impl Scope {
    /// All scopes, in display order.
    pub const ALL: [Self; 10] = [
        Self::DeviceRead,
        Self::DeviceWrite,
        Self::DataRead,
        Self::Data,
        Self::Routes,
        Self::AppRead,
        Self::App,
        Self::Operate,
        Self::Support,
        Self::Admin,
    ];

    /// The name that users type.
    pub fn name(self) -> &'static str {
        match self {
            Self::DeviceRead => "device:read",
            Self::DeviceWrite => "device:write",
            Self::Data => "data",
            Self::Operate => "operate",
            Self::Support => "support",
            Self::Admin => "admin",
            Self::DataRead => "data:read",
            Self::Routes => "routes",
            Self::App => "app",
            Self::AppRead => "app:read",
        }
    }

    /// Whether the scope grants only access to data. Only such a scope may be limited to certain
    /// buckets or key prefixes.
    pub fn is_data_scope(self) -> bool {
        match self {
            Self::DeviceRead | Self::DeviceWrite | Self::Data | Self::DataRead => true,
            Self::Routes
            | Self::App
            | Self::AppRead
            | Self::Operate
            | Self::Support
            | Self::Admin => false,
        }
    }

    /// Whether the scope grants only access to the app's web pages. Tokens cannot have such a
    /// scope, because the app needs to know which user is calling.
    pub fn is_for_pages(self) -> bool {
        matches!(self, Self::App | Self::AppRead)
    }

    pub fn parse(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|scope| scope.name() == name)
    }
}

/// The permission that a request needs. Each route declares one, and [`Need::is_met_by`] checks it
/// against the caller's scopes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Need {
    /// No credentials are needed, as for liveness probes.
    Nothing,
    ReadValues,
    WriteValues,
    /// Reading or writing values, as in a batch. Each operation of the request is checked
    /// separately.
    AnyValues,
    /// Viewing and exporting buckets.
    ReadData,
    /// Changing buckets and their data.
    Data,
    /// Reading the routing table, which maps request paths of devices to redirects or values.
    ReadRoutes,
    /// Replacing the routing table (see [`Need::ReadRoutes`]).
    Routes,
    /// Monitoring the cluster.
    Observe,
    /// Like [`Need::Observe`], but on a loopback address no credentials are needed.
    Metrics,
    /// Operating the cluster, such as changing its members or their partitions.
    Operate,
    Admin,
    /// Any caller with a token or a session, regardless of its scopes.
    SignedIn,
    /// The caller must be the operating system user who owns the node. Only requests on the local
    /// control socket qualify.
    NodeOwner,
    /// The caller must be the second site: another cluster that is linked to this one for
    /// replication. It authenticates with the link's shared secret, or with the invite's secret
    /// while the link is being created.
    SecondSite,
}

impl Need {
    /// Whether a route with this need serves stored data, which only an open primary does.
    pub fn concerns_data(self) -> bool {
        match self {
            Self::ReadValues
            | Self::WriteValues
            | Self::AnyValues
            | Self::ReadData
            | Self::Data
            | Self::ReadRoutes
            | Self::Routes => true,
            Self::Nothing
            | Self::Observe
            | Self::Metrics
            | Self::Operate
            | Self::Admin
            | Self::SignedIn
            | Self::NodeOwner
            | Self::SecondSite => false,
        }
    }

    /// The scopes that satisfy this need; any one of them is enough. Empty if the caller must prove
    /// its identity instead (`NodeOwner`, `SecondSite`).
    pub fn scopes(self) -> &'static [Scope] {
        use Scope::{Admin, Data, DataRead, DeviceRead, DeviceWrite, Operate, Routes, Support};
        match self {
            Self::ReadRoutes => &[Routes, DataRead, Data, Admin],
            Self::Routes => &[Routes, Admin],
            Self::ReadValues => &[DeviceRead, DataRead, Data, Admin],
            Self::WriteValues => &[DeviceWrite, Data, Admin],
            Self::AnyValues => &[DeviceRead, DeviceWrite, DataRead, Data, Admin],
            Self::ReadData => &[DataRead, Data, Admin],
            Self::Data => &[Data, Admin],
            Self::Observe | Self::Metrics => &[DataRead, Data, Operate, Support, Admin],
            Self::Operate => &[Operate, Admin],
            Self::Admin => &[Admin],
            Self::Nothing | Self::SignedIn => &Scope::ALL,
            Self::NodeOwner | Self::SecondSite => &[],
        }
    }

    pub fn is_met_by(self, scopes: &[Scope]) -> bool {
        self == Self::Nothing || self.scopes().iter().any(|scope| scopes.contains(scope))
    }
}

/// The scopes that give a user access to the app's web pages; any one of them is enough.
pub fn scopes_for_app_pages(is_read_request: bool) -> &'static [Scope] {
    if is_read_request {
        &[Scope::AppRead, Scope::App, Scope::Admin]
    } else {
        &[Scope::App, Scope::Admin]
    }
}

pub fn describe(scopes: &[Scope]) -> String {
    scopes
        .iter()
        .map(|scope| scope.name())
        .collect::<Vec<_>>()
        .join(", ")
}

/// Joins the names as alternatives: `a, b or c`.
pub fn describe_alternatives(scopes: &[Scope]) -> String {
    match scopes.split_last() {
        Some((last, [])) => last.name().to_owned(),
        Some((last, others)) => format!("{} or {}", describe(others), last.name()),
        None => String::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::{Need, Scope};

    #[test]
    fn device_scopes_allow_only_reading_and_writing_values() {
        let device_scopes = [Scope::DeviceRead, Scope::DeviceWrite];
        assert!(Need::ReadValues.is_met_by(&device_scopes));
        assert!(Need::WriteValues.is_met_by(&device_scopes));
        for need in [
            Need::ReadData,
            Need::Data,
            Need::Observe,
            Need::Metrics,
            Need::Operate,
            Need::Admin,
            Need::NodeOwner,
        ] {
            assert!(!need.is_met_by(&device_scopes), "{need:?}");
        }
        for scope in [Scope::Data, Scope::Support] {
            assert!(
                !Need::Operate.is_met_by(&[scope]),
                "{scope:?} sees how the cluster runs and changes nothing of it"
            );
        }
        assert!(!Need::WriteValues.is_met_by(&[Scope::DeviceRead]));
        assert!(!Need::ReadValues.is_met_by(&[Scope::Operate, Scope::Support]));
        assert!(
            Scope::ALL
                .iter()
                .all(|scope| Scope::parse(scope.name()) == Some(*scope))
        );
    }

    #[test]
    fn the_data_read_scope_allows_the_reads_of_the_data_scope_but_no_writes() {
        let allows = |need: Need, scope| need.is_met_by(&[scope]);
        for need in [
            Need::ReadValues,
            Need::AnyValues,
            Need::ReadData,
            Need::Observe,
            Need::Metrics,
        ] {
            assert!(allows(need, Scope::DataRead), "{need:?}");
            assert!(allows(need, Scope::Data), "{need:?}");
        }
        for need in [
            Need::WriteValues,
            Need::Data,
            Need::Operate,
            Need::Admin,
            Need::NodeOwner,
        ] {
            assert!(!allows(need, Scope::DataRead), "{need:?}");
        }
        assert!(!allows(Need::ReadData, Scope::Support));
        assert!(!allows(Need::ReadData, Scope::Operate));
    }

    #[test]
    fn a_caller_without_scopes_may_only_use_public_routes() {
        assert!(Need::Nothing.is_met_by(&[]));
        for need in [
            Need::ReadValues,
            Need::WriteValues,
            Need::AnyValues,
            Need::Data,
            Need::Observe,
            Need::Operate,
        ] {
            assert!(!need.is_met_by(&[]), "{need:?}");
        }
    }
}
