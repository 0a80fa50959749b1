//! The second site as the API, the console and the commands see it.

use serde::{Deserialize, Serialize};

use ringfort_proto::control::secret::Secret;
use ringfort_proto::site::Direction;

#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct InviteRequest {
    pub buckets: Vec<String>,
    /// As the inviting site sees it. None: both, or that of the present link.
    #[serde(default)]
    pub direction: Option<Direction>,
    /// Where the other site reaches this one. Empty: the addresses of all machines.
    #[serde(default)]
    pub addresses: Vec<String>,
    #[serde(default)]
    pub ttl: Option<String>,
    #[serde(default)]
    pub behind: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Invited {
    /// The command for the other cluster. It holds a secret, and is never shown again.
    pub line: String,
    pub expires: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LinkRequest {
    /// The last word of the line.
    pub invite: Secret,
    /// These two must match the invite.
    pub buckets: Vec<String>,
    pub direction: Direction,
    /// Replace those in the invite.
    #[serde(default)]
    pub addresses: Vec<String>,
    /// Link a bucket although both sites have values in it.
    #[serde(default)]
    pub merge: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SiteView {
    pub link: Option<LinkView>,
    pub invite: Option<OpenInvite>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenInvite {
    pub buckets: Vec<String>,
    pub direction: Direction,
    pub expires: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinkView {
    /// The other cluster's id.
    pub cluster: String,
    pub buckets: Vec<String>,
    pub direction: Direction,
    pub since: String,
    /// Empty on the site that is called.
    pub addresses: Vec<String>,
    /// `connecting`, `failing`, `copying`, `sending` or `idle`.
    pub state: String,
    /// None if this site only receives.
    pub outgoing: Option<Backlog>,
    /// As the other site last reported it. None if this site only sends, or has had no report.
    pub incoming: Option<Backlog>,
    /// Parked changes of the link's sink. It stays 0, because the other site rejects no single change.
    pub parked: u64,
    pub last_contact: Option<String>,
    /// It stays when the link works again.
    pub last_error: Option<String>,
    pub last_error_at: Option<String>,
    pub clock_skew_ms: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backlog {
    pub waiting: u64,
    /// When the oldest waiting change was logged.
    pub oldest: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Comparison {
    pub equal: bool,
    pub buckets: Vec<BucketComparison>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BucketComparison {
    pub bucket: String,
    pub keys_here: u64,
    pub keys_there: u64,
    pub differing: u64,
    /// The first ten.
    pub examples: Vec<Difference>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Difference {
    /// Percent-encoded if it is not UTF-8.
    pub key: String,
    /// `only here`, `only there` or `other version`.
    pub how: String,
}
