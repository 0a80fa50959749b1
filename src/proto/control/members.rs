//! Maintains the list of the cluster's nodes: invites, admissions, and the addresses and release
//! that each node announces. The sibling module `layout` decides which members own data. Text for
//! users calls a node a "machine".
//!
//! Invariants:
//! - A node id is never reused. A removed node stays as a tombstone without addresses.
//! - A join without a valid invite gets the same response whether the invite is unknown, used or
//!   expired.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::applied::Applied;
use crate::cluster::address::{NODE_ADDRESS_BYTES_MAX, is_host_and_port};
use crate::cluster::ring::layout::{Candidate, Layout};
use crate::control::access::{check_name, check_node_name};
use crate::control::part::{Drain, HandoffPause, NodeDeparture};
use crate::control::{ClusterIdentity, State};
use crate::kv::bucket::OutOfRange;
use crate::refusal::Refused;
use ringfort_base::id::{NodeId, PartitionId};
use ringfort_base::limits::{
    NODE_ADDRESSES_MAX, NODE_WEIGHT_DEFAULT, NODE_WEIGHT_MAX, NODES_MAX, RELEASE_NAME_BYTES_MAX,
};
use ringfort_base::time;

#[cfg(test)]
pub(crate) mod tests;

/// The maximum number of tombstones (removed nodes) in the member list. A node id is not reused
/// even after its tombstone is dropped.
const TOMBSTONES_MAX: usize = 256;
/// The maximum length of the URL at which devices (the cluster's clients) reach a node.
const NODE_URL_BYTES_MAX: usize = 512;
/// The maximum number of unexpired invites, whether used or not.
const INVITES_MAX: usize = 64;
/// The maximum lifetime of an invite, so that a forgotten invite cannot admit a node much later.
const INVITE_TTL_MAX: Duration = Duration::from_secs(7 * 24 * 3600);

pub const ZONE_DEFAULT: &str = "default";

/// The state of a machine's membership in the cluster.
// This type is stored, so variants are appended, never reordered.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
#[schemars(rename = "Membership")]
pub enum MemberState {
    /// The machine is admitted, but does not own its full share of the data yet.
    Joining,
    Member,
    /// The machine is transferring its data to the other members.
    Leaving,
    /// The machine is no longer a member. Its id is never reused.
    Removed,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// Unique among the members that are not removed.
    pub name: String,
    /// The failure domain, such as a rack.
    pub zone: String,
    /// The member's share of the data relative to other members. With weight 0 it owns nothing.
    pub weight: u32,
    /// `host:port` for other nodes, in order of preference.
    pub addresses: Vec<String>,
    /// The URL at which devices reach this node.
    pub url: Option<String>,
    pub state: MemberState,
    pub release: String,
    /// The time of admission, by the wall clock.
    pub admitted_ms: u64,
    /// SHA-256 of the nonce in the member's join request, used to recognize a retry of that
    /// request. `None` for a cluster's first node.
    pub join_nonce_hash: Option<[u8; 32]>,
    /// Why the member is in its current state.
    pub state_reason: String,
    /// The node that this member will replace. As soon as the layout allows, this member takes that
    /// node's position in each partition's list of owners.
    pub replaces: Option<NodeId>,
    /// Set while the node is drained: it retains its data, but redirects devices to other nodes.
    pub drain: Option<Drain>,
}

/// An invite admits one node that presents the invite's secret. Only the secret's hash is stored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Invite {
    /// SHA-256 of the secret.
    pub secret_hash: [u8; 32],
    pub created_ms: u64,
    /// The wall-clock time at which the invite expires.
    pub expires_ms: u64,
    /// The member that the invited node will replace.
    pub replaces: Option<NodeId>,
    pub used_by: Option<InviteUse>,
}

/// The node that has used an invite.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct InviteUse {
    pub node: NodeId,
    /// SHA-256 of the nonce in the node's join request.
    pub join_nonce_hash: [u8; 32],
}

/// A node's request to join.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AdmissionRequest {
    /// SHA-256 of the invite's secret.
    pub secret_hash: [u8; 32],
    /// SHA-256 of the joining node's nonce. A retry of the request has the same nonce.
    pub join_nonce_hash: [u8; 32],
    pub name: String,
    pub zone: String,
    pub weight: u32,
    pub addresses: Vec<String>,
    pub url: Option<String>,
    pub release: String,
    /// When a member received the request, by that member's wall clock.
    pub received_at_ms: u64,
}

/// A member's current addresses, release and name, as the member itself reports them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Announcement {
    pub addresses: Vec<String>,
    pub url: Option<String>,
    pub release: String,
    pub name: Option<String>,
}

/// Whether an operator must commit the layout plan (the new assignment of data to machines) after a
/// join, leave or removal.
// This type is stored, so variants are appended, never reordered.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum LayoutCommit {
    /// A plan is committed as soon as the layout allows.
    #[default]
    Auto,
    /// A plan is staged, and an operator commits it.
    Manual,
}

/// A change of the membership or of the layout (the assignment of partitions to nodes). It is
/// stored in the Raft log, so variants are appended, never reordered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ClusterChange {
    Invite {
        /// SHA-256 of the invite's secret.
        hash: [u8; 32],
        created_ms: u64,
        expires_ms: u64,
        /// The member that the invited node will replace.
        replaces: Option<NodeId>,
    },
    RemoveInvite {
        id: u64,
    },
    /// Admits a node. A retry with the same nonce gets the same node id, because the first response
    /// may be lost.
    Admit(Box<AdmissionRequest>),
    /// Updates a node's addresses, release and name. The caller ensures that only the node itself
    /// or an admin sends this.
    Announce {
        node: NodeId,
        announcement: Announcement,
    },
    /// Changes a node's zone or weight.
    SetZoneOrWeight {
        node: NodeId,
        zone: Option<String>,
        weight: Option<u32>,
    },
    /// Starts a node's departure: a graceful leave, a removal or a replacement.
    Depart {
        departure: NodeDeparture,
        /// The value of `State::departure_count` when the proposing node validated this command.
        /// The command is refused if the count has changed since. `None` skips the comparison.
        seen_departure_count: Option<u64>,
    },
    /// Stages a layout plan that spreads the data over all members. This works with just two
    /// members, whereas automatic rebalancing waits for a third.
    StagePlan,
    /// Drops the staged plan. Nodes that the plan would have removed stay members.
    ClearPlan,
    CommitPlan {
        /// The version of the staged plan. It ensures that the committed plan is the previewed one.
        version: u64,
        /// The removed nodes whose data loss the operator accepts. Acknowledged writes that exist
        /// only on these nodes are lost.
        accept_loss: BTreeSet<NodeId>,
    },
    SetLayoutCommit(LayoutCommit),
    /// Reports a node's progress in adopting the layout. The caller ensures that only the node
    /// itself sends this.
    ReportProgress {
        node: NodeId,
        /// The layout version that the node has durably written to its journal.
        adopted_version: u64,
        /// The preference lists (a partition's ordered owners) for which the node has all data.
        /// Each list is identified by its partition and the layout version that introduced it.
        synced_lists: Vec<(PartitionId, u64)>,
    },
    /// Reports that a node has lost acknowledged writes, or may have.
    DataLost {
        node: NodeId,
    },
    /// Records that the Raft group was rebuilt from the state of a surviving voter.
    Recovered {
        generation: u64,
    },
    /// Starts or stops a drain, which redirects a node's devices to other nodes.
    Drain {
        node: NodeId,
        /// `None` ends the drain.
        drain: Option<Drain>,
    },
    /// Pauses or resumes handoff (the copying of partitions to new owners) on every node.
    PauseHandoff {
        /// `None` resumes.
        pause: Option<HandoffPause>,
    },
}

impl Member {
    fn of_first_node(identity: &ClusterIdentity) -> Self {
        Self {
            name: format!("node-{}", identity.first_node),
            zone: ZONE_DEFAULT.to_owned(),
            weight: NODE_WEIGHT_DEFAULT,
            addresses: Vec::new(),
            url: None,
            state: MemberState::Member,
            release: String::new(),
            admitted_ms: identity.created_ms,
            join_nonce_hash: None,
            state_reason: "the cluster began with it".to_owned(),
            replaces: None,
            drain: None,
        }
    }

    /// Returns this member's input to the algorithm that assigns partitions.
    pub fn candidate(&self) -> Candidate {
        Candidate {
            zone: self.zone.clone(),
            weight: self.weight,
        }
    }

    /// Whether the member is neither leaving nor removed.
    pub fn is_staying(&self) -> bool {
        matches!(self.state, MemberState::Joining | MemberState::Member)
    }

    pub(super) fn set_state(&mut self, state: MemberState, reason: &str) {
        self.state = state;
        reason.clone_into(&mut self.state_reason);
        if state == MemberState::Removed {
            self.addresses.clear();
            self.url = None;
        }
    }
}

pub(super) fn non_removed_members(
    members: &BTreeMap<NodeId, Member>,
) -> impl Iterator<Item = (NodeId, &Member)> {
    members
        .iter()
        .filter(|(_, member)| member.state != MemberState::Removed)
        .map(|(node, member)| (*node, member))
}

/// Like [`State::machine_label`], but the caller supplies the name.
pub fn machine_label(node: NodeId, name: Option<&str>) -> String {
    match name {
        Some(name) => format!("machine `{name}`"),
        None => format!("machine {node}"),
    }
}

impl State {
    /// Names a node for a message: "machine `n2`", or "machine 2" if the node is unknown.
    pub fn machine_label(&self, node: NodeId) -> String {
        machine_label(
            node,
            self.members.get(&node).map(|member| member.name.as_str()),
        )
    }

    /// Adds the cluster's first node, which owns all partitions.
    pub(super) fn add_first_member(&mut self) {
        let Some(identity) = &self.cluster_identity else {
            return;
        };

        let member = Member::of_first_node(identity);
        let mut layout = Layout::single_node(identity.first_node, member.candidate());
        if self.layout.version > 0 {
            layout.skip_versions(self.layout.version);
        }
        self.layout = layout.into();
        self.next_node_id = self
            .next_node_id
            .max(identity.first_node.0.saturating_add(1));
        self.members = BTreeMap::from([(identity.first_node, member)]).into();

        self.next_invite_id = self.next_invite_id.max(1);
        self.next_plan_id = self.next_plan_id.max(1);
    }

    /// Returns a member, or `None` if the node is unknown or removed.
    pub fn member(&self, node: NodeId) -> Option<&Member> {
        self.members
            .get(&node)
            .filter(|member| member.state != MemberState::Removed)
    }

    /// The members that are not removed, in the order of their ids.
    pub fn current_members(&self) -> impl Iterator<Item = (NodeId, &Member)> {
        non_removed_members(&self.members)
    }

    /// Whether the node was removed. An id that this state has not issued yet does not count as
    /// removed, because the state may be stale and the node may have just joined.
    pub fn was_removed(&self, node: NodeId) -> bool {
        match self.members.get(&node) {
            Some(member) => member.state == MemberState::Removed,
            None => node.0 < self.next_node_id,
        }
    }

    pub(super) fn member_mut(&mut self, node: NodeId) -> Result<&mut Member, Refused> {
        match self.members.get_mut(&node) {
            Some(member) if member.state != MemberState::Removed => Ok(member),
            Some(_) | None => Err(machine_not_found(node)),
        }
    }

    pub(super) fn add_invite(
        &mut self,
        secret_hash: [u8; 32],
        created_ms: u64,
        expires_ms: u64,
        replaces: Option<NodeId>,
    ) -> Result<Applied, Refused> {
        if let Some(replaced_node) = replaces {
            self.member_mut(replaced_node)?;
        }
        let ttl_ms = expires_ms.saturating_sub(created_ms);
        if ttl_ms == 0 || ttl_ms > time::millis(INVITE_TTL_MAX) {
            let range = format!("at most {} h", INVITE_TTL_MAX.as_secs() / 3600);
            return Err(OutOfRange {
                field: "the time that an invite holds, in milliseconds,".into(),
                given: ttl_ms,
                range,
            }
            .into());
        }

        self.invites
            .retain(|_, invite| invite.expires_ms > created_ms);
        if self
            .invites
            .values()
            .any(|invite| invite.secret_hash == secret_hash)
        {
            return Err(Refused::NameTaken {
                what: "invite".into(),
                name: "with this secret".to_owned(),
            });
        }
        if self.invites.len() >= INVITES_MAX {
            return Err(Refused::LimitReached {
                what: "invites".into(),
                max: INVITES_MAX,
            });
        }

        let id = self.next_invite_id;
        self.next_invite_id = self.next_invite_id.saturating_add(1);
        self.invites.insert(
            id,
            Invite {
                secret_hash,
                created_ms,
                expires_ms,
                replaces,
                used_by: None,
            },
        );
        Ok(Applied::InviteAdded(id))
    }

    pub(super) fn remove_invite(&mut self, id: u64) -> Result<Applied, Refused> {
        match self.invites.remove(&id) {
            Some(_) => Ok(Applied::Removed),
            None => Err(Refused::not_found("invite", id.to_string())),
        }
    }

    pub(super) fn admit(&mut self, admission: AdmissionRequest) -> Result<Applied, Refused> {
        let AdmissionRequest {
            secret_hash,
            join_nonce_hash,
            name,
            zone,
            weight,
            addresses,
            url,
            release,
            received_at_ms,
        } = admission;

        let matching_invite = self
            .invites
            .iter()
            .find(|(_, invite)| invite.secret_hash == secret_hash);
        let (invite_id, invite) = matching_invite
            .map(|(id, invite)| (*id, invite))
            .ok_or(Refused::InvalidInvite)?;

        // A used invite is valid only for a retry by the node that it admitted.
        if let Some(invite_use) = invite.used_by {
            let is_retry = invite_use.join_nonce_hash == join_nonce_hash
                && self.member(invite_use.node).is_some();
            return if is_retry {
                self.handle_join_retry(invite_use.node, addresses)
            } else {
                Err(Refused::InvalidInvite)
            };
        }
        if received_at_ms >= invite.expires_ms {
            return Err(Refused::InvalidInvite);
        }

        // A member may already have been admitted with this nonce, using a different invite. If
        // that member is still joining, this request is its retry. Otherwise the request can only
        // come from a clone of that machine.
        let member_with_nonce = self
            .current_members()
            .find(|(_, member)| member.join_nonce_hash == Some(join_nonce_hash));
        if let Some((node, existing_member)) = member_with_nonce {
            let is_joining = existing_member.state == MemberState::Joining;
            return if is_joining {
                Ok(Applied::AlreadyAdmitted(node))
            } else {
                Err(Refused::InvalidInvite)
            };
        }

        if self.current_members().count() >= NODES_MAX || self.next_node_id == u64::MAX {
            return Err(Refused::LimitReached {
                what: "nodes".into(),
                max: NODES_MAX,
            });
        }
        check_node_name(&name)?;
        self.check_name_is_free(&name, None)?;
        check_name(&zone)?;
        check_weight(weight)?;
        check_announced_fields(&addresses, url.as_deref(), &release)?;
        self.check_release(&release)?;

        let node = NodeId(self.next_node_id);
        self.next_node_id += 1;
        let mut replaces = None;
        if let Some(invite) = self.invites.get_mut(&invite_id) {
            invite.used_by = Some(InviteUse {
                node,
                join_nonce_hash,
            });
            replaces = invite.replaces;
        }

        let state = MemberState::Joining;
        let state_reason = format!("admitted with invite {invite_id}");
        let admitted_ms = received_at_ms;
        let join_nonce_hash = Some(join_nonce_hash);
        let member = Member {
            name,
            zone,
            weight,
            addresses,
            url,
            state,
            release,
            admitted_ms,
            join_nonce_hash,
            state_reason,
            replaces,
            drain: None,
        };
        self.members.insert(node, member);
        self.drop_old_tombstones();
        Ok(Applied::Admitted(node))
    }

    /// Handles a repeated join request from an admitted node. A node retries if the first response
    /// was lost, or if it was unreachable at the addresses in its first request.
    fn handle_join_retry(
        &mut self,
        node: NodeId,
        addresses: Vec<String>,
    ) -> Result<Applied, Refused> {
        check_announced_fields(&addresses, None, "")?;

        let member = self.member_mut(node)?;
        if member.state == MemberState::Joining && member.addresses != addresses {
            member.addresses = addresses;
            Ok(Applied::Admitted(node))
        } else {
            Ok(Applied::AlreadyAdmitted(node))
        }
    }

    /// Drops the oldest tombstones beyond `TOMBSTONES_MAX`. That is safe because an unknown node is
    /// refused just like a removed node.
    fn drop_old_tombstones(&mut self) {
        let tombstones = self
            .members
            .iter()
            .filter(|(_, member)| member.state == MemberState::Removed);
        let tombstones: Vec<NodeId> = tombstones.map(|(node, _)| *node).collect();
        for node in tombstones
            .iter()
            .take(tombstones.len().saturating_sub(TOMBSTONES_MAX))
        {
            self.members.remove(node);
        }
    }

    pub(super) fn announce(
        &mut self,
        node: NodeId,
        announcement: Announcement,
    ) -> Result<Applied, Refused> {
        let Announcement {
            addresses,
            url,
            release,
            name,
        } = announcement;
        check_announced_fields(&addresses, url.as_deref(), &release)?;
        self.check_release(&release)?;
        if let Some(name) = &name {
            check_node_name(name)?;
            self.check_name_is_free(name, Some(node))?;
        }

        let member = self.member_mut(node)?;
        let name = name.unwrap_or_else(|| member.name.clone());
        let changed_member = Member {
            name,
            addresses,
            url,
            release,
            ..member.clone()
        };
        Ok(Applied::assign(member, changed_member))
    }

    pub(super) fn set_zone_or_weight(
        &mut self,
        node: NodeId,
        zone: Option<String>,
        weight: Option<u32>,
    ) -> Result<Applied, Refused> {
        if let Some(zone) = &zone {
            check_name(zone)?;
        }
        if let Some(weight) = weight {
            check_weight(weight)?;
        }

        let member = self.member_mut(node)?;
        let changed_member = Member {
            zone: zone.unwrap_or_else(|| member.zone.clone()),
            weight: weight.unwrap_or(member.weight),
            ..member.clone()
        };
        if *member == changed_member {
            return Ok(Applied::Unchanged);
        }

        *member = changed_member;
        self.check_an_owner_remains(node)?;
        self.stage_plan_if_manual();
        Ok(Applied::Changed)
    }

    /// Fails if a member other than `renamed_node` has this name.
    fn check_name_is_free(&self, name: &str, renamed_node: Option<NodeId>) -> Result<(), Refused> {
        let mut members = self.current_members();
        if members.any(|(node, member)| Some(node) != renamed_node && member.name == name) {
            return Err(Refused::NameTaken {
                what: "machine".into(),
                name: name.to_owned(),
            });
        }
        Ok(())
    }

    /// Fails if no member would own data. `changed_node` is used only in the error.
    pub(super) fn check_an_owner_remains(&self, changed_node: NodeId) -> Result<(), Refused> {
        let has_owner = self
            .members
            .values()
            .any(|member| member.is_staying() && member.weight > 0);
        if has_owner {
            Ok(())
        } else {
            Err(Refused::LastDataNode(changed_node))
        }
    }
}

pub(super) fn machine_not_found(node: NodeId) -> Refused {
    Refused::not_found("machine", node.to_string())
}

fn check_weight(weight: u32) -> Result<(), Refused> {
    if weight > NODE_WEIGHT_MAX {
        let range = format!("0 to {NODE_WEIGHT_MAX}");
        return Err(OutOfRange {
            field: "weight".into(),
            given: weight.into(),
            range,
        }
        .into());
    }
    Ok(())
}

/// Validates the fields that a node announces. They appear in configurations, logs and web
/// pages, so they must not contain control characters or markup.
fn check_announced_fields(
    addresses: &[String],
    url: Option<&str>,
    release: &str,
) -> Result<(), Refused> {
    let refuse = |message: String| Err(Refused::BadName(message));
    if addresses.len() > NODE_ADDRESSES_MAX {
        return refuse(format!("a node has at most {NODE_ADDRESSES_MAX} addresses"));
    }
    if !addresses.iter().all(|address| is_host_and_port(address)) {
        return refuse(format!(
            "an address of a node is host:port with at most {NODE_ADDRESS_BYTES_MAX} characters"
        ));
    }

    let is_url_char =
        |c: char| c.is_ascii_graphic() && !matches!(c, '<' | '>' | '"' | '\'' | '`' | '\\');
    let is_url = |text: &str| {
        ringfort_base::address::is_http(text)
            && text.len() <= NODE_URL_BYTES_MAX
            && text.chars().all(is_url_char)
    };
    if !url.is_none_or(is_url) {
        return refuse(format!(
            "the URL of a node begins with https:// and has at most {NODE_URL_BYTES_MAX} characters"
        ));
    }

    let is_release_char = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-' | '+');
    if release.len() > RELEASE_NAME_BYTES_MAX || !release.chars().all(is_release_char) {
        return refuse(format!(
            "a release has at most {RELEASE_NAME_BYTES_MAX} characters of A-Z a-z 0-9 . _ - +"
        ));
    }
    Ok(())
}
