//! Announces this node's addresses, name, zone and weight to the cluster.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use crate::members::Membership;
use ringfort_base::limits::{NODE_ADDRESSES_MAX, REPORT_AGAIN};
use ringfort_base::release;
use ringfort_base::tick;
use ringfort_control::consensus::Consensus as _;
use ringfort_net::interfaces;
use ringfort_proto::control::Command;
use ringfort_proto::control::members::{Announcement, ClusterChange, LayoutCommit, Member};
use ringfort_proto::message::Notice;
use ringfort_runtime::error::NodeError;

/// Where other nodes reach this one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reached {
    /// The node is reached at the addresses that the operator configured, or at its only listening
    /// address. The list is empty if the node does not listen.
    At(Vec<String>),
    /// The node is reached at every address of this machine, on this port.
    Anywhere { port: u16 },
}

impl Reached {
    /// Returns the addresses as `host:port`. The list is empty if this machine currently has none
    /// that other nodes could use.
    pub fn addresses(&self, shared: &[IpAddr]) -> Vec<String> {
        match self {
            Self::At(addresses) => addresses.clone(),
            Self::Anywhere { port } => {
                let ips = interfaces::announced(shared)
                    .into_iter()
                    .filter(|ip| !ip.is_loopback());

                // A machine with many bridges has more addresses than the cluster stores. Only the
                // operator knows which of them are reachable.
                ips.map(|ip| SocketAddr::new(ip, *port).to_string())
                    .take(NODE_ADDRESSES_MAX)
                    .collect()
            }
        }
    }
}

/// The settings that a node announces.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Declaration {
    pub reached: Reached,
    /// The addresses that `reached` returned most recently.
    pub addresses: Vec<String>,
    /// The node's zone. `None` keeps the zone in the control state.
    pub zone: Option<String>,
    /// The node's weight. `None` keeps the weight in the control state.
    pub weight: Option<u32>,
    /// A cluster-wide setting. It is proposed once per start, so if nodes disagree, the last one to
    /// start wins.
    pub layout_commit: Option<LayoutCommit>,
}

impl Membership {
    /// Proposes the declaration whenever the control state differs from it, until the node stops.
    pub async fn announce(self: Arc<Self>, mut declaration: Declaration) {
        let mut index_changes = self.control.watch_index();
        self.record_announced_addresses(&declaration);

        loop {
            if declaration.refresh_addresses(&self.addresses.shared()) {
                tracing::info!(addresses = ?declaration.addresses, "this machine has other addresses now; it announces them to the other nodes");
                self.record_announced_addresses(&declaration);
            }

            self.notify_one_way_peers(&declaration);
            let proposed = self.propose_changes(&mut declaration).await;
            if let Err(error) = &proposed {
                tracing::debug!(%error, "this node could not announce itself yet");
                self.broadcast_addresses(&declaration);
            }

            let wait_for_next_attempt = async {
                if proposed.is_err() {
                    tokio::time::sleep(REPORT_AGAIN).await;
                    return true;
                }

                let deadline = tick::next(REPORT_AGAIN).deadline();
                match tokio::time::timeout_at(deadline, index_changes.changed()).await {
                    Ok(changed) => changed.is_ok(),
                    Err(_elapsed) => true,
                }
            };
            tokio::select! {
                () = self.stopping.begun() => return,
                keep_running = wait_for_next_attempt => if !keep_running { return },
            }
        }
    }

    /// Proposes each change separately, so that a refused one does not block the others.
    async fn propose_changes(&self, declaration: &mut Declaration) -> Result<(), NodeError> {
        let mut result = Ok(());
        for change in self.pending_changes(declaration) {
            let proposed = self.control.group.propose(Command::Cluster(change)).await;
            match proposed.map_err(NodeError::from) {
                Ok(_) => {}
                Err(error @ (NodeError::Control(_) | NodeError::NotFound { .. })) => {
                    tracing::warn!(%error, "the cluster does not take what the configuration says of this node");
                }
                Err(error) => result = Err(error),
            }
        }

        if result.is_ok() {
            declaration.layout_commit = None;
        }
        result
    }

    /// Sends this node's addresses to all members while its announcement is pending. The leader may
    /// have moved too, and any member that is still at its old address can give each of the two the
    /// address of the other.
    fn broadcast_addresses(&self, declaration: &Declaration) {
        let is_pending = self
            .pending_changes(declaration)
            .iter()
            .any(|change| matches!(change, ClusterChange::Announce { .. }));
        if !is_pending {
            return;
        }

        let me = self.cluster.who.node;
        let notice = Notice::IAmHere {
            addresses: declaration.addresses.clone(),
        };
        for &node in self.control.state().members.keys() {
            if node != me {
                self.cluster.send_notice(node, &notice);
            }
        }
    }

    /// Sends this node's addresses to the peers that do not connect back. Such a peer dials another
    /// address, perhaps that of a temporary copy of this node. The control state arrives over those
    /// connections, so nothing else would correct the address.
    fn notify_one_way_peers(&self, declaration: &Declaration) {
        let notice = Notice::IAmHere {
            addresses: declaration.addresses.clone(),
        };

        for node in self.reach.one_way() {
            self.cluster.send_notice(node, &notice);
        }
    }

    fn record_announced_addresses(&self, declaration: &Declaration) {
        self.announced_addresses
            .lock()
            .clone_from(&declaration.addresses);
    }

    /// The addresses that this node announces.
    pub fn announced_addresses(&self) -> Vec<String> {
        self.announced_addresses.lock().clone()
    }

    /// Returns the addresses that the control state lists for this node, but that the node no
    /// longer has.
    pub(crate) fn former_addresses(&self) -> Vec<String> {
        let state = self.control.state();
        let current = self.announced_addresses();
        let known = state
            .member(self.cluster.who.node)
            .map(|member| member.addresses.clone())
            .unwrap_or_default();
        known
            .into_iter()
            .filter(|address| !current.is_empty() && !current.contains(address))
            .collect()
    }

    /// The changes that would bring the control state in line with `declaration`.
    fn pending_changes(&self, declaration: &Declaration) -> Vec<ClusterChange> {
        let state = self.control.state();
        let who = &self.cluster.who;
        let node = who.node;
        let Some(known) = state.member(node) else {
            return Vec::new();
        };

        let Declaration {
            addresses,
            zone,
            weight,
            layout_commit,
            ..
        } = declaration.clone();
        let release = release::own().to_owned();
        let url = self.addresses.first_to_open().or_else(|| known.url.clone());
        let name = (known.name != who.name).then(|| who.name.clone());
        let announcement = Announcement {
            addresses,
            url,
            release,
            name,
        };

        let mut changes = Vec::new();
        if !is_already_announced(known, &announcement) {
            changes.push(ClusterChange::Announce { node, announcement });
        }

        let zone = zone.filter(|zone| known.zone != *zone);
        let weight = weight.filter(|weight| known.weight != *weight);
        if zone.is_some() || weight.is_some() {
            changes.push(ClusterChange::Alter { node, zone, weight });
        }

        if let Some(commit) = layout_commit
            && state.layout_commit != commit
        {
            changes.push(ClusterChange::SetLayoutCommit(commit));
        }
        changes
    }
}

impl Declaration {
    /// Refreshes the addresses and returns whether they changed. If the machine has none at the
    /// moment, the old ones stay.
    fn refresh_addresses(&mut self, shared: &[IpAddr]) -> bool {
        let current = self.reached.addresses(shared);
        let has_changed = !current.is_empty() && current != self.addresses;
        if has_changed {
            self.addresses = current;
        }
        has_changed
    }
}

fn is_already_announced(known: &Member, announcement: &Announcement) -> bool {
    let same_name = announcement
        .name
        .as_ref()
        .is_none_or(|name| *name == known.name);
    known.addresses == announcement.addresses
        && known.release == announcement.release
        && known.url == announcement.url
        && same_name
}
