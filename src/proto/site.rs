//! A second site is another cluster that shares chosen buckets with this one. This file defines the
//! link between the sites, as stored in the control state (the cluster's replicated metadata).
//! [`invite`] has the invite code with which a link is created, and [`exchange`] has the messages
//! between the sites.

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

/// The error text that explains why a linked map bucket cannot have a TTL.
pub const NO_TTL_REASON: &str =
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

/// The terms of a link: which buckets it replicates, and in which direction.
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
        let buckets: Vec<String> = self
            .buckets
            .iter()
            .map(|name| format!("`{name}`"))
            .collect();
        format!(
            "{}, direction {}",
            buckets.join(", "),
            self.direction.name()
        )
    }
}

/// An invite that no cluster has used yet.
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
    /// The other cluster's certificate authority in DER. If it is `None`, the system's authorities
    /// verify the certificate.
    pub authority: Option<Blob>,
    pub secret: Secret,
}

/// Whether this site is the calling site, which opens all connections, or the answering site. The
/// calling site needs no open port.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Role {
    Calls(DialConfig),
    /// This site accepts calls, and keeps the SHA-256 of the caller's secret.
    Answers([u8; 32]),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Link {
    pub remote_cluster: ClusterId,
    pub terms: LinkTerms,
    pub role: Role,
    pub since_ms: u64,
}

impl Link {
    pub fn dial_config(&self) -> Option<&DialConfig> {
        if let Role::Calls(dial) = &self.role {
            Some(dial)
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
    /// The linked map buckets in which TTLs are forbidden. A map that an earlier release has linked
    /// is not in this set, and may keep its TTL.
    #[serde(skip)]
    pub buckets_without_ttl: BTreeSet<String>,
    /// How far the answering site's time is ahead of this site's. The calling site uses the
    /// answering site's time for the timestamps in linked buckets, so that the later write wins a
    /// conflict.
    #[serde(skip)]
    pub clock_offset_ms: i64,
}

/// A change of the link or the invite. Stored in the Raft log: variants are appended, never
/// reordered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum SiteCommand {
    /// Stores an invite, replacing any unused invite.
    Invite(Invite),
    Link {
        link: Box<Link>,
        /// The other site's buckets. Buckets that this site lacks are created.
        remote_buckets: BTreeMap<String, Definition>,
        /// The hash of the invite that this command consumes. Set only on the site that issued the
        /// invite.
        invite: Option<[u8; 32]>,
        /// The other site has no link yet, so it needs a full copy of the data even if this site is
        /// still linked to it.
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
