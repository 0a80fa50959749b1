//! The types that describe cross-cluster replication in the API, the console and the CLI. A site is
//! one of two linked clusters that replicate chosen buckets. One site creates an invite, and the
//! other uses it to create the link.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use ringfort_base::api_enum;
use ringfort_base::schema;
use ringfort_proto::secret::Secret;
use ringfort_proto::site::Direction;

/// What every description of a link says, so that nobody takes it for a standby.
pub const NOT_SHARED: &str = "the link shares only its buckets: no objects, timers, jobs, files, documents, app, users, tokens or blocked devices";

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "SiteInviteRequest")]
pub struct InviteRequest {
    #[schemars(length(max = 64), transform = schema::bucket_name)]
    pub buckets: Vec<String>,
    /// The direction of replication, from the inviting site's point of view. Null means the
    /// direction of the existing link, or both directions if there is no link yet.
    #[serde(default)]
    pub direction: Option<Direction>,
    /// The addresses at which the other site reaches this one. If empty, the addresses of up to 16
    /// of this cluster's machines are used.
    #[serde(default)]
    #[schemars(length(max = 16))]
    pub addresses: Vec<String>,
    /// How long the invite is valid.
    #[serde(default)]
    #[schemars(transform = schema::duration)]
    pub ttl: Option<String>,
    /// The alarm threshold. An alarm is raised if a change has waited this long, or if the link has
    /// been failing for this long.
    #[serde(default)]
    #[schemars(transform = schema::duration)]
    #[serde(rename = "behind")]
    pub lag_alarm_after: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "SiteInvite")]
pub struct Invited {
    /// The `ringfort site link` command to run on the other cluster. It contains a secret, and is
    /// never shown again.
    pub line: String,
    #[schemars(transform = schema::time)]
    pub expires: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "SiteLinkRequest")]
pub struct LinkRequest {
    /// The invite code: the last argument of the command that `ringfort site invite` printed.
    pub invite: Secret,
    /// The buckets to link. Both this list and `direction` must match the invite.
    #[schemars(length(max = 64), transform = schema::bucket_name)]
    pub buckets: Vec<String>,
    pub direction: Direction,
    /// Addresses to use in place of those in the invite.
    #[serde(default)]
    #[schemars(length(max = 16))]
    pub addresses: Vec<String>,
    /// Link a bucket even if both sites have values in it.
    #[serde(default)]
    #[serde(rename = "merge")]
    pub allow_merge: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Site")]
pub struct SiteView {
    pub link: Option<LinkView>,
    pub invite: Option<OpenInvite>,
    /// Set if linking this cluster to another could lose data. The text explains how.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct OpenInvite {
    pub buckets: Vec<String>,
    pub direction: Direction,
    #[schemars(transform = schema::time)]
    pub expires: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "SiteLink")]
pub struct LinkView {
    /// The other cluster's id.
    pub cluster: String,
    pub buckets: Vec<String>,
    pub direction: Direction,
    /// When the link was created.
    #[schemars(transform = schema::time)]
    pub since: String,
    /// The addresses of the other site. Empty on the site that only accepts connections.
    pub addresses: Vec<String>,
    pub state: LinkState,
    /// The changes that are waiting to be sent to the other site. Null if this site only receives.
    pub outgoing: Option<Backlog>,
    /// The changes that the other site has yet to send, according to its last status report. Null
    /// if this site only sends, or if no report has arrived.
    pub incoming: Option<Backlog>,
    /// The number of outgoing changes that were rejected and set aside. It is always 0, because the
    /// other site never rejects individual changes.
    pub parked: u64,
    #[schemars(transform = schema::time)]
    pub last_contact: Option<String>,
    /// The last error. It is still shown after the link works again.
    pub last_error: Option<String>,
    #[schemars(transform = schema::time)]
    pub last_error_at: Option<String>,
    pub clock_skew_ms: u64,
}

api_enum! {
    pub enum LinkState {
        Connecting = "connecting",
        Failing = "failing",
        Copying = "copying",
        Sending = "sending",
        Idle = "idle",
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "SiteBacklog")]
pub struct Backlog {
    /// The number of changes that are waiting to be sent.
    pub waiting: u64,
    /// When the oldest waiting change was logged.
    #[schemars(transform = schema::time)]
    pub oldest: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "SiteComparison")]
pub struct Comparison {
    pub equal: bool,
    pub buckets: Vec<BucketComparison>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct BucketComparison {
    pub bucket: String,
    /// The number of keys on this site.
    pub keys_here: u64,
    /// The number of keys on the other site.
    pub keys_there: u64,
    /// The number of keys that differ between the sites.
    pub differing: u64,
    /// The first ten keys that differ.
    pub examples: Vec<Difference>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Difference {
    /// The key, percent-encoded if it is not UTF-8.
    pub key: String,
    /// How the key differs: `only here` (on this site), `only there` or `other version`.
    #[schemars(transform = schema::one_of(&["only here", "only there", "other version"]))]
    pub how: String,
}
