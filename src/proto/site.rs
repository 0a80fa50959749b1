//! A second site is another cluster that shares chosen buckets with this one. This file defines the
//! link between the sites, as stored in the control state (the cluster's replicated metadata).
//! [`mod@invite`] defines the invite code that creates a link, and [`exchange`] defines the
//! messages between the sites.
//!
//! The *calling site* opens all connections, and so needs no open port. The other one is the
//! *answering site*.

pub mod exchange;
pub mod first_link;
pub mod invite;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::kv::bucket::Definition;
use crate::secret::Secret;
use ringfort_base::codec::Blob;
use ringfort_base::id::ClusterId;

/// The error text for a TTL on a linked bucket of kind `map`, which is not allowed.
pub const TTL_FORBIDDEN_REASON: &str =
    "a linked map takes no ttl, because one site could end a record that the other still writes";

/// The direction in which changes flow, from the point of view of one site.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
#[schemars(rename = "SiteDirection")]
pub enum Direction {
    #[default]
    Both,
    Send,
    Receive,
}

impl Direction {
    pub fn name(self) -> &'static str {
        match self {
            Self::Both => "both",
            Self::Send => "send",
            Self::Receive => "receive",
        }
    }

    pub fn from_name(name: &str) -> Option<Self> {
        [Self::Both, Self::Send, Self::Receive]
            .into_iter()
            .find(|direction| direction.name() == name)
    }

    pub fn sends(self) -> bool {
        self != Self::Receive
    }

    pub fn receives(self) -> bool {
        self != Self::Send
    }

    /// The same direction from the point of view of the other site.
    #[must_use]
    pub fn reversed(self) -> Self {
        match self {
            Self::Both => Self::Both,
            Self::Send => Self::Receive,
            Self::Receive => Self::Send,
        }
    }
}

/// The settings of a link, such as which buckets it replicates and in which direction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinkTerms {
    pub buckets: BTreeSet<String>,
    pub direction: Direction,
    /// How long a change may stay undelivered, or the link may be down, before an alarm is raised.
    pub lag_alarm_ms: u64,
}

impl LinkTerms {
    pub fn reversed(&self) -> Self {
        Self {
            direction: self.direction.reversed(),
            ..self.clone()
        }
    }

    fn describe(&self) -> String {
        let quoted_buckets: Vec<String> = self
            .buckets
            .iter()
            .map(|name| format!("`{name}`"))
            .collect();
        format!(
            "{}, direction {}",
            quoted_buckets.join(", "),
            self.direction.name()
        )
    }
}

/// An unused invitation for another cluster to link to this one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Invite {
    /// The SHA-256 of the invite's secret.
    pub secret_hash: [u8; 32],
    pub expires_ms: u64,
    pub terms: LinkTerms,
}

/// The addresses and credentials with which the calling site connects to the other site.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DialConfig {
    /// URLs without a path.
    pub addresses: Vec<String>,
    /// The other cluster's CA certificate in DER. With `None`, the operating system's trust store
    /// is used.
    pub ca_certificate: Option<Blob>,
    pub secret: Secret,
}

/// Whether this site is the calling site or the answering site.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Role {
    Calling(DialConfig),
    /// This site accepts connections. Holds the SHA-256 of the calling site's secret.
    Answering([u8; 32]),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Link {
    pub remote_cluster: ClusterId,
    pub terms: LinkTerms,
    pub role: Role,
    pub linked_at_ms: u64,
}

impl Link {
    pub fn dial_config(&self) -> Option<&DialConfig> {
        if let Role::Calling(dial_config) = &self.role {
            Some(dial_config)
        } else {
            None
        }
    }
}

/// What the control state stores about the second site.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Site {
    pub invite: Option<Invite>,
    pub link: Option<Link>,
    /// The linked `map` buckets in which TTLs are forbidden. A bucket that was linked under an
    /// earlier Ringfort release is not in this set, and may keep its TTL.
    #[serde(skip)]
    pub buckets_without_ttl: BTreeSet<String>,
    /// How far the answering site's clock is ahead of this site's. The calling site adds this
    /// offset to its timestamps in linked buckets. Both sites thus use one clock, and the later
    /// write wins a conflict.
    #[serde(skip)]
    pub clock_offset_ms: i64,
}

/// A change of the link or the invite. The Raft log stores this enum by variant index, so add
/// variants only at the end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum SiteCommand {
    /// Stores an invite, replacing any unused invite.
    Invite(Invite),
    Link {
        link: Box<Link>,
        /// The other site's bucket definitions. A linked bucket that this site lacks is created
        /// from this map.
        remote_buckets: BTreeMap<String, Definition>,
        /// The hash of the invite that this command consumes. Set only on the site that issued the
        /// invite.
        invite_hash: Option<[u8; 32]>,
        /// Whether the other site had no link before this command. If so, it needs a full copy of
        /// the data, even if this site still has a record of an earlier link to it.
        is_remote_unlinked: bool,
    },
    /// Removes the link and any unused invite.
    Remove,
    /// Sets [`Site::clock_offset_ms`].
    SetClockOffset { offset_ms: i64 },
}

impl SiteCommand {
    pub fn describe(&self) -> String {
        match self {
            Self::Invite(invite) => {
                format!("invites a second site for {}", invite.terms.describe())
            }
            Self::Link { link, .. } => {
                format!(
                    "links site {} for {}",
                    link.remote_cluster,
                    link.terms.describe()
                )
            }
            Self::Remove => "removes the link and the invite for a second site".to_owned(),
            Self::SetClockOffset { offset_ms } => {
                format!("follows the second site's clock, at {offset_ms:+} ms")
            }
        }
    }
}
