//! A *standby* is a cluster that follows another one, the *primary*, and can take over from it
//! (ADR 59). The two form a *pair*. This file defines what the control state of each records about
//! the pair, and [`exchange`] defines the messages between them.
//!
//! The standby fetches *increments*: the stored objects that changed since a cursor, as of one
//! snapshot. It first *stages* an increment in an internal bucket, then *commits* it in its control
//! state, and only then merges the objects. So it can always reach a consistent state, by merging
//! the committed increment again.
//!
//! Each takeover raises the pair's *term*. A primary that learns of a higher term closes.

pub mod divergence;
pub mod exchange;

use std::ops::Range;

use serde::{Deserialize, Serialize};

use crate::kv::increment::{Cursor, Position};
use crate::kv::wire::WireKey;
use crate::level::FormatLevel;
use crate::mutant::Mutant;
use crate::site::DialConfig;
use ringfort_base::codec::Blob;
use ringfort_base::id::ClusterId;

/// The internal bucket for staged increments and unsent writes. Both sites have it, but its content
/// is never sent.
pub const STAGING_BUCKET: &str = "~standby";
pub const ABANDONED_TEXT: &str = "the standby was away for too long; run `ringfort standby rm` on the primary, and link a new cluster";
pub const OBSTACLES_MAX: usize = 16;
/// A standby reports at the start of each increment, normally every 5 s. After a longer silence than
/// this range, it counts as away.
const OVERDUE_SILENCE_MS: Range<u64> = 8_000..60_000;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Standby {
    pub invite: Option<Invite>,
    pub pair: Option<Pair>,
    /// The writes that this cluster took as a primary, and that the other site never received.
    pub unsent: Vec<SavedKeys>,
    /// The first primary, if that was another cluster. Events for sinks carry its id, so that a
    /// receiver recognizes an event that both sites have delivered.
    pub origin_cluster: Option<ClusterId>,
}

/// An invitation for an empty cluster to become the standby.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Invite {
    pub secret_hash: [u8; 32],
    pub expires_ms: u64,
    /// Becomes [`Pair::own_addresses`].
    pub own_addresses: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pair {
    pub remote_cluster: ClusterId,
    /// How to reach the other site. Both sites authenticate with the same secret.
    pub remote: DialConfig,
    /// The addresses at which the other site reaches this one. If empty, those of the machines.
    pub own_addresses: Vec<String>,
    /// The number of takeovers that this cluster knows of.
    pub term: u64,
    pub role: Role,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Role {
    Primary(Primary),
    /// A former primary. It has closed, and does not follow the new primary yet.
    Former(Former),
    Standby(Follower),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Primary {
    /// How far the standby has committed each node's changes. Later tombstones must not be purged.
    /// `None` once the standby was away for so long that they are purged anyway.
    pub cursor: Option<Cursor>,
    /// When the standby last reported its progress.
    pub reported_at_ms: u64,
    pub report: Report,
    /// The random id of the switch for which this site has closed.
    pub switch_id: Option<u64>,
    /// How this site became the primary. It is kept until the former primary follows.
    pub takeover: Option<Takeover>,
}

impl Primary {
    /// Whether the standby could take over, and its current increment is taking long.
    pub fn is_increment_overdue(&self, now_ms: u64) -> bool {
        let silence_ms = now_ms.saturating_sub(self.reported_at_ms);
        self.report.moment_ms.is_some() && OVERDUE_SILENCE_MS.contains(&silence_ms)
    }
}

/// What a standby tells its primary about itself.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// The moment of the primary's data with which the standby could take over.
    pub moment_ms: Option<u64>,
    pub obstacles: Vec<Obstacle>,
    /// The standby cannot read the data of a primary at a higher level.
    pub level: FormatLevel,
}

/// Something that works on the primary, and would not work on the standby after a takeover.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Obstacle {
    #[error(
        "devices would not trust the standby, which lacks the primary's certificate authority; all its machines must be up to get it"
    )]
    OtherAuthority,
    #[error(
        "devices may not trust the standby, because only the primary has a certificate of yours; give the standby one"
    )]
    NoCustomerCertificate,
    #[error(
        "the app may not run on the standby, which lacks a key of the primary's `update_keys`, or its `app_unsigned`"
    )]
    UntrustedApp,
    #[error(
        "{purpose} could not call its server, because the standby's `may_call` lacks {address}"
    )]
    BlockedServer { address: String, purpose: String },
    #[error("sources could not read their files, because the standby has no `import_dir`")]
    NoImportDir,
    #[error(
        "values and timers would expire at the wrong time, because the sites' clocks differ by over 30 s"
    )]
    ClockSkew,
}

/// The point at which a standby became the primary.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Takeover {
    /// The moment of the former primary's data that the new primary has.
    pub moment_ms: u64,
    /// How far the new primary has the changes of the former primary's nodes.
    pub received_cursor: Cursor,
    /// The positions of the new primary's nodes before their first write.
    pub start_cursor: Cursor,
    /// Set if the former primary had closed for this switch, so that no write was lost.
    pub switch_id: Option<u64>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Former {
    pub takeover: Takeover,
    /// Whether this site was still closed for the switch when it learned of the takeover.
    pub was_switched: bool,
    /// Whether this site had abandoned its standby, and may have purged deletions that it never sent.
    pub needs_full_copy: bool,
    /// Whether this site is to discard its unsent writes and follow. After a switch it is at once.
    pub is_rejoining: bool,
    /// The keys that changed after `takeover.received_cursor`, once they are saved.
    pub changed_keys: Option<SavedKeys>,
}

/// Keys with their objects, stored as pages in [`STAGING_BUCKET`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedKeys {
    pub pages: Pages,
    /// The number of keys in buckets that users can see.
    pub visible_key_count: u64,
    /// The keys were written after this time.
    pub since_ms: u64,
}

/// A series of pages in [`STAGING_BUCKET`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pages {
    /// A random id, so that two nodes that stage at once do not overwrite each other's pages.
    pub id: u64,
    pub count: u32,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Follower {
    /// The number of commits. A command that is based on an earlier number is refused.
    pub revision: u64,
    pub position: FollowPosition,
    /// The pages of the last commit, until they are merged.
    pub unmerged: Option<Pages>,
    /// The moment of the primary's data that the commits add up to. `None` while they add up to no
    /// single moment, as during the first copy.
    pub moment_ms: Option<u64>,
    /// Set if that moment is the last one of a primary that had closed for this switch.
    pub switch_id: Option<u64>,
    /// The hashes of the primary's shared state, as last adopted.
    pub state_digest: StateDigest,
    pub obstacles: Vec<Obstacle>,
    /// The id of the transfer whose shared state is arriving, and the bytes so far.
    pub incoming_state: Option<(u64, Vec<Blob>)>,
}

/// The hashes of the two parts of the shared state. Each run of a task changes the first part, and
/// the second can have megabytes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StateDigest {
    pub tasks_and_sources: u64,
    pub rest: u64,
}

/// What the standby fetches next.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum FollowPosition {
    /// The first segment of a full copy. Each segment is a range of keys, from its own snapshot.
    #[default]
    Start,
    /// The segment after the key `after`. The segments so far have every change before `cursor`.
    Copying { after: WireKey, cursor: Cursor },
    /// The changes since this cursor.
    Changes(Cursor),
}

impl FollowPosition {
    /// The position after a transfer that ended at `cursor`. If the transfer is a segment of a full
    /// copy, `resume_after` is its last key, or `None` for the last segment.
    #[must_use]
    pub fn advanced(&self, cursor: Cursor, resume_after: Option<WireKey>) -> Self {
        let cursor = match self {
            Self::Copying {
                cursor: earlier, ..
            } if !Mutant::FollowFromTheLastSegment.is_on() => earliest_of(earlier, &cursor),
            Self::Start | Self::Copying { .. } | Self::Changes(_) => cursor,
        };
        match resume_after {
            Some(after) => Self::Copying { after, cursor },
            None => Self::Changes(cursor),
        }
    }
}

/// A cursor that lists every change that either cursor lists. `earlier` must come from an earlier
/// snapshot than `later`.
fn earliest_of(earlier: &Cursor, later: &Cursor) -> Cursor {
    let earliest_position = |(node, position): (_, &Position)| {
        let seqno = position.seqno.min(later.get(node)?.seqno);
        Some((*node, Position { seqno, ..*position }))
    };
    earlier.iter().filter_map(earliest_position).collect()
}

/// Whether `cursor` lists changes that are before `confirmed`, and so may have been purged.
pub fn is_behind(cursor: &Cursor, confirmed: &Cursor) -> bool {
    cursor.iter().any(|(node, position)| {
        confirmed
            .get(node)
            .is_some_and(|it| it.run == position.run && position.seqno < it.seqno)
    })
}

/// A staged transfer, as the standby commits it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Commit {
    /// The [`Follower::revision`] that the transfer is based on.
    pub revision: u64,
    pub pages: Pages,
    /// Set if [`Follower::incoming_state`] is to be adopted: the hashes of the state after it.
    pub state_digest: Option<StateDigest>,
    pub position: FollowPosition,
    pub moment_ms: Option<u64>,
    pub switch_id: Option<u64>,
    pub obstacles: Vec<Obstacle>,
}

/// A change of the pair. The Raft log stores this enum by variant index, so add variants only at
/// the end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum StandbyCommand {
    /// Stores an invite, replacing any unused one.
    Invite(Invite),
    /// Makes this cluster the primary of the cluster that has presented the invite.
    Accept {
        invite_hash: [u8; 32],
        remote_cluster: ClusterId,
        remote: DialConfig,
        at_ms: u64,
    },
    /// Makes this empty cluster a standby.
    Link {
        remote_cluster: ClusterId,
        remote: DialConfig,
        own_addresses: Vec<String>,
        term: u64,
        identity: Box<exchange::SharedIdentity>,
    },
    /// Removes the pair and any invite.
    Remove,
    /// Records that the other site has new addresses or a new certificate authority.
    UpdateContact(exchange::Contact),

    /// Records the standby's progress on the primary.
    Confirm {
        cursor: Cursor,
        report: Report,
        at_ms: u64,
    },
    /// Stops retaining tombstones for a standby that has not reported since `reported_at_ms`.
    Abandon {
        reported_at_ms: u64,
    },
    /// Closes the primary for a switch.
    Close {
        switch_id: u64,
    },
    /// Opens the primary after a switch has failed.
    Reopen {
        switch_id: u64,
    },
    /// Closes a primary that has learned of a takeover.
    StepDown {
        term: u64,
        takeover: Takeover,
    },

    /// Lets a former primary begin to rejoin.
    BeginRejoin,
    RecordChangedKeys(SavedKeys),
    /// Makes the copies of keys that are in flight between this cluster's nodes stale.
    RaiseEpochs,
    /// Makes a former primary the standby. It is refused if the layout version has changed since the
    /// keys were removed, because another node may then be removing them again.
    FinishRejoin {
        layout_version: u64,
    },
    /// Forgets the unsent writes in these pages.
    DropUnsent(Pages),

    /// Appends part `number` of the primary's shared state, which may be too large for one command.
    AddStatePart {
        transfer_id: u64,
        number: u32,
        bytes: Blob,
    },
    Commit(Box<Commit>),
    /// Records that the pages of the commit that led to `revision` are merged.
    Merged {
        revision: u64,
    },
    /// Makes the standby the primary.
    Promote {
        revision: u64,
        /// Set for a switch. The last commit must then have the same id.
        switch_id: Option<u64>,
        start_cursor: Cursor,
        at_ms: u64,
    },
    /// Opens a former primary whose successor is lost too, and removes the pair.
    Resume {
        at_ms: u64,
    },
}

impl StandbyCommand {
    pub fn describe(&self) -> String {
        match self {
            Self::Invite(_) => "invites a standby".to_owned(),
            Self::Accept { remote_cluster, .. } => {
                format!("accepts cluster {remote_cluster} as the standby")
            }
            Self::Link { remote_cluster, .. } => {
                format!("makes this cluster the standby of cluster {remote_cluster}")
            }
            Self::Remove => "removes the standby and any invite".to_owned(),
            Self::UpdateContact(contact) => format!(
                "records that the other site is at {}",
                contact.addresses.join(", ")
            ),
            Self::Close { .. } => "closes this site for a switch".to_owned(),
            Self::Reopen { .. } => "opens this site after a failed switch".to_owned(),
            Self::StepDown { term, .. } => {
                format!("closes this site, because the standby took over in term {term}")
            }
            Self::BeginRejoin => "lets this site rejoin as the standby".to_owned(),
            Self::DropUnsent(_) => "drops the unsent writes".to_owned(),
            Self::Promote { .. } => "makes this site the primary".to_owned(),
            Self::Resume { .. } => "opens this former primary, and ends the pair".to_owned(),
            Self::Confirm { .. }
            | Self::Abandon { .. }
            | Self::RecordChangedKeys(_)
            | Self::RaiseEpochs
            | Self::FinishRejoin { .. }
            | Self::AddStatePart { .. }
            | Self::Commit(_)
            | Self::Merged { .. } => "records the progress of the standby".to_owned(),
        }
    }
}

/// Why a site serves no data.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Closure {
    /// The other site is the primary. `primary_urls` are its addresses.
    #[error("this site is not the primary; use {}", .primary_urls.join(" or "))]
    Passive { primary_urls: Vec<String> },
    #[error("this site is handing over to its standby")]
    Switching,
    #[error(
        "this site has restarted, and stays closed until it has asked its standby whether that took over; if it has not, run `ringfort standby continue`"
    )]
    TermUnconfirmed,
}

impl Standby {
    pub fn role(&self) -> Option<&Role> {
        self.pair.as_ref().map(|pair| &pair.role)
    }

    pub fn primary(&self) -> Option<&Primary> {
        match self.role()? {
            Role::Primary(primary) => Some(primary),
            Role::Former(_) | Role::Standby(_) => None,
        }
    }

    pub fn follower(&self) -> Option<&Follower> {
        match self.role()? {
            Role::Standby(follower) => Some(follower),
            Role::Primary(_) | Role::Former(_) => None,
        }
    }

    pub fn former(&self) -> Option<&Former> {
        match self.role()? {
            Role::Former(former) => Some(former),
            Role::Primary(_) | Role::Standby(_) => None,
        }
    }

    /// The unsent writes, with those of a rejoin that has saved them and has not finished.
    pub fn unsent_writes(&self) -> impl Iterator<Item = SavedKeys> {
        let former = self.former().filter(|it| !it.was_switched);
        let latest = former.and_then(|it| it.changed_keys);
        self.unsent.iter().copied().chain(latest)
    }

    /// Whether this site was linked as a standby, but has received nothing. The link can then be
    /// repeated or removed.
    pub fn is_unused_link(&self) -> bool {
        let has_no_takeover = self.pair.as_ref().is_some_and(|pair| pair.term == 0);
        has_no_takeover && self.follower().is_some_and(|it| it.revision == 0)
    }

    /// Whether the other site is the primary.
    pub fn is_passive(&self) -> bool {
        self.pair.is_some() && self.primary().is_none()
    }

    /// The closure of a site for which [`Self::is_closed`] holds.
    pub fn closure(&self) -> Closure {
        match &self.pair {
            Some(pair) if self.is_passive() => Closure::Passive {
                primary_urls: pair.remote.addresses.clone(),
            },
            Some(_) | None => Closure::Switching,
        }
    }

    /// Whether this site takes no writes.
    pub fn is_closed(&self) -> bool {
        self.is_passive() || self.primary().is_some_and(|it| it.switch_id.is_some())
    }
}
