//! The types that describe a pair of primary and standby in the API and the CLI.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use ringfort_base::{api_enum, schema, units};
use ringfort_proto::secret::Secret;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "StandbyInviteRequest")]
pub struct InviteRequest {
    /// The addresses at which the standby reaches this cluster. If empty, those of up to 16 of its
    /// machines are used.
    #[serde(default)]
    #[schemars(length(max = 16))]
    pub addresses: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "StandbyLinkRequest")]
pub struct LinkRequest {
    /// The line that `ringfort standby invite` printed, or its last word.
    pub invite: Secret,
    /// The addresses at which the primary reaches this cluster. If empty, those of up to 16 of its
    /// machines are used.
    #[serde(default)]
    #[schemars(length(max = 16))]
    pub addresses: Vec<String>,
}

api_enum! {
    /// A cluster's role in its pair.
    pub enum SiteRole {
        /// The cluster has no standby, and is none.
        Unpaired = "unpaired",
        Primary = "primary",
        /// A primary that has restarted, and has not reached its standby since.
        Waiting = "waiting",
        /// A primary that has closed for a switch.
        Switching = "switching",
        /// A former primary that waits for `ringfort standby rejoin`.
        Former = "former",
        Rejoining = "rejoining",
        Standby = "standby",
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct StandbyView {
    pub role: SiteRole,
    /// When the invite ends, if no cluster has used it yet.
    #[schemars(transform = schema::time)]
    pub invite_expires: Option<String>,
    /// The id of the other cluster.
    pub other_cluster: Option<String>,
    pub other_addresses: Vec<String>,
    /// The number of takeovers.
    pub term: u64,
    /// The moment of the primary's data with which the standby would take over. Null while it
    /// cannot take over.
    #[schemars(transform = schema::time)]
    pub followed_until: Option<String>,
    /// The age of that moment: the writes of this many milliseconds would be lost with the primary.
    pub behind_ms: Option<u64>,
    /// What works on the primary, and would not work on the standby after a takeover.
    pub obstacles: Vec<String>,
    /// The moment of the data with which the new primary took over, until the former one follows.
    #[schemars(transform = schema::time)]
    pub taken_over_at: Option<String>,
    /// The number of keys that this cluster wrote as the primary, and the other never received.
    pub unsent_keys: u64,
    /// Why the last attempt to follow, to rejoin or to reach the other site failed.
    pub error: Option<String>,
}

impl StandbyView {
    /// This site's role and the standby's progress, in one sentence.
    pub fn summary(&self) -> String {
        let progress = match self.behind_ms {
            Some(behind_ms) => format!(
                "is {} behind, and can take over",
                units::two_unit_duration(behind_ms)
            ),
            None => "cannot take over yet".to_owned(),
        };
        match (&self.role, &self.taken_over_at) {
            (SiteRole::Unpaired, _) if self.invite_expires.is_some() => {
                "this cluster has invited a standby, which has not linked yet".to_owned()
            }
            (SiteRole::Unpaired, _) => "this cluster has no standby".to_owned(),
            (SiteRole::Primary, Some(_)) => {
                "this site is the primary; the former primary does not follow it yet".to_owned()
            }
            (SiteRole::Primary, None) => {
                format!("this site is the primary; its standby {progress}")
            }
            (SiteRole::Waiting, _) => {
                "this site has restarted, and is closed until it reaches its standby".to_owned()
            }
            (SiteRole::Switching, _) => "this site has closed for a switch".to_owned(),
            (SiteRole::Former, _) => {
                "this site is closed, because its standby has taken over".to_owned()
            }
            (SiteRole::Rejoining, _) => {
                "this site is saving its unsent writes, and will then follow the primary".to_owned()
            }
            (SiteRole::Standby, _) => format!("this site is the standby; it {progress}"),
            (SiteRole::Newer(role), _) => format!("this site has the role `{role}`"),
        }
    }
}
