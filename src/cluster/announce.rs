//! Announces this node's addresses, name, zone and weight to the cluster, by proposing them as
//! changes to the control state (the cluster metadata that Raft replicates).

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use crate::members::Membership;
use ringfort_base::limits::{CONTROL_REPORT_RETRY_DELAY, NODE_ADDRESSES_MAX};
use ringfort_base::release;
use ringfort_base::tick;
use ringfort_control::consensus::Consensus as _;
use ringfort_net::interfaces;
use ringfort_proto::control::Command;
use ringfort_proto::control::members::{Announcement, ClusterChange, LayoutCommit, Member};
use ringfort_proto::message::Notice;
use ringfort_runtime::error::NodeError;

/// The addresses at which other nodes can reach this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AdvertisedAddresses {
    /// Addresses that do not change: those that the operator configured, or the node's only
    /// listening address. The list is empty if the node does not listen.
    Fixed(Vec<String>),
    /// The node is reached at every address of this machine, on this port.
    AllInterfaces { port: u16 },
}

impl AdvertisedAddresses {
    /// Returns the addresses as `host:port`. The list is empty if this machine currently has no
    /// address that other nodes could use. Ordinary addresses are preferred to `floating_ips`,
    /// which can move to another node.
    pub fn addresses(&self, floating_ips: &[IpAddr]) -> Vec<String> {
        match self {
            Self::Fixed(addresses) => addresses.clone(),
            Self::AllInterfaces { port } => {
                let ips = interfaces::addresses_to_announce(floating_ips)
                    .into_iter()
                    .filter(|ip| !ip.is_loopback());

                // The cluster stores a limited number of addresses per node, and a machine with
                // many network bridges can exceed that limit. If truncation drops the useful
                // addresses, the operator has to configure them.
                ips.map(|ip| SocketAddr::new(ip, *port).to_string())
                    .take(NODE_ADDRESSES_MAX)
                    .collect()
            }
        }
    }
}

/// The settings that a node announces.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeDeclaration {
    pub advertised: AdvertisedAddresses,
    /// The addresses that `advertised` most recently resolved to.
    pub addresses: Vec<String>,
    /// The node's zone (failure domain). `None` leaves the stored zone unchanged.
    pub zone: Option<String>,
    /// The node's weight, which determines its share of the partitions. `None` leaves the stored
    /// weight unchanged.
    pub weight: Option<u32>,
    /// Whether a new layout (the assignment of partitions to nodes) is committed automatically or
    /// by an operator. The setting is cluster-wide. Each node proposes it once per start, so the
    /// last node to start decides. `None` means that there is nothing to propose.
    pub layout_commit: Option<LayoutCommit>,
}

impl Membership {
    /// Runs until the node stops. Whenever the control state differs from `declaration`, proposes
    /// the changes.
    pub async fn announce(self: Arc<Self>, mut declaration: NodeDeclaration) {
        let mut log_index_changes = self.control.watch_index();
        self.record_announced_addresses(&declaration);

        loop {
            if declaration.refresh_addresses(&self.addresses.floating_ips()) {
                tracing::info!(addresses = ?declaration.addresses, "this machine has other addresses now; it announces them to the other nodes");
                self.record_announced_addresses(&declaration);
            }

            self.notify_one_way_peers(&declaration);
            let proposal_result = self.propose_changes(&mut declaration).await;
            if let Err(error) = &proposal_result {
                tracing::debug!(%error, "this node could not announce itself yet");
                self.broadcast_addresses(&declaration);
            }

            let wait_for_next_attempt = async {
                if proposal_result.is_err() {
                    tokio::time::sleep(CONTROL_REPORT_RETRY_DELAY).await;
                    return true;
                }

                let deadline = tick::next(CONTROL_REPORT_RETRY_DELAY).deadline();
                match tokio::time::timeout_at(deadline, log_index_changes.changed()).await {
                    Ok(changed) => changed.is_ok(),
                    Err(_elapsed) => true,
                }
            };
            tokio::select! {
                () = self.stopping.wait_until_begun() => return,
                keep_running = wait_for_next_attempt => if !keep_running { return },
            }
        }
    }

    /// Proposes each change separately, so that a refused change does not block the others.
    async fn propose_changes(&self, declaration: &mut NodeDeclaration) -> Result<(), NodeError> {
        let mut result = Ok(());
        for change in self.pending_changes(declaration) {
            let proposal_result = self.control.raft.propose(Command::Cluster(change)).await;
            match proposal_result.map_err(NodeError::from) {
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

    /// Sends this node's addresses directly to all members, if its announcement is not committed
    /// yet.
    ///
    /// This is needed when this node and the Raft leader both have new addresses: neither can reach
    /// the other, so the announcement cannot commit. A member that both can still reach tells each
    /// of them the other's new address.
    fn broadcast_addresses(&self, declaration: &NodeDeclaration) {
        let is_pending = self
            .pending_changes(declaration)
            .iter()
            .any(|change| matches!(change, ClusterChange::Announce { .. }));
        if !is_pending {
            return;
        }

        let local_node = self.cluster.identity.node;
        let notice = Notice::AnnounceAddresses {
            addresses: declaration.addresses.clone(),
        };
        for &node in self.control.state().members.keys() {
            if node != local_node {
                self.cluster.send_notice(node, &notice);
            }
        }
    }

    /// Sends this node's addresses to one-way peers, which accept connections from this node but
    /// never connect back.
    ///
    /// Such a peer may have a wrong address for this node, for example one that a clone of this
    /// node announced. Raft may never correct it, because Raft needs the connections that the peer
    /// cannot open.
    fn notify_one_way_peers(&self, declaration: &NodeDeclaration) {
        let notice = Notice::AnnounceAddresses {
            addresses: declaration.addresses.clone(),
        };

        for node in self.link_monitor.one_way_peers() {
            self.cluster.send_notice(node, &notice);
        }
    }

    fn record_announced_addresses(&self, declaration: &NodeDeclaration) {
        self.announced_addresses
            .lock()
            .clone_from(&declaration.addresses);
    }

    /// The addresses that this node announces.
    pub fn announced_addresses(&self) -> Vec<String> {
        self.announced_addresses.lock().clone()
    }

    /// Returns this node's outdated addresses: the control state still lists them, but the node no
    /// longer has them.
    pub(crate) fn former_addresses(&self) -> Vec<String> {
        let state = self.control.state();
        let current_addresses = self.announced_addresses();
        let stored_addresses = state
            .member(self.cluster.identity.node)
            .map(|member| member.addresses.clone())
            .unwrap_or_default();
        stored_addresses
            .into_iter()
            .filter(|address| !current_addresses.is_empty() && !current_addresses.contains(address))
            .collect()
    }

    /// The changes that would bring the control state in line with `declaration`.
    fn pending_changes(&self, declaration: &NodeDeclaration) -> Vec<ClusterChange> {
        let state = self.control.state();
        let identity = &self.cluster.identity;
        let node = identity.node;
        let Some(member) = state.member(node) else {
            return Vec::new();
        };

        let NodeDeclaration {
            addresses,
            zone,
            weight,
            layout_commit,
            ..
        } = declaration.clone();
        let release = release::own().to_owned();
        let url = self.addresses.display_url().or_else(|| member.url.clone());

        // Version 0.5.0 could derive an all-digit node name from the host name. Omit such a name,
        // or the control state would refuse the whole announcement.
        let is_name_numeric = identity.name.bytes().all(|byte| byte.is_ascii_digit());
        let name =
            (member.name != identity.name && !is_name_numeric).then(|| identity.name.clone());
        let announcement = Announcement {
            addresses,
            url,
            release,
            name,
        };

        let mut changes = Vec::new();
        if !is_already_announced(member, &announcement) {
            changes.push(ClusterChange::Announce { node, announcement });
        }

        let zone = zone.filter(|zone| member.zone != *zone);
        let weight = weight.filter(|weight| member.weight != *weight);
        if zone.is_some() || weight.is_some() {
            changes.push(ClusterChange::SetZoneOrWeight { node, zone, weight });
        }

        if let Some(approval_mode) = layout_commit
            && state.layout_commit != approval_mode
        {
            changes.push(ClusterChange::SetLayoutCommit(approval_mode));
        }
        changes
    }
}

impl NodeDeclaration {
    /// Refreshes the addresses and returns whether they changed. If the machine currently has no
    /// address, the previous addresses are kept.
    fn refresh_addresses(&mut self, floating_ips: &[IpAddr]) -> bool {
        let current_addresses = self.advertised.addresses(floating_ips);
        let has_changed = !current_addresses.is_empty() && current_addresses != self.addresses;
        if has_changed {
            self.addresses = current_addresses;
        }
        has_changed
    }
}

fn is_already_announced(member: &Member, announcement: &Announcement) -> bool {
    let has_same_name = announcement
        .name
        .as_ref()
        .is_none_or(|name| *name == member.name);
    member.addresses == announcement.addresses
        && member.release == announcement.release
        && member.url == announcement.url
        && has_same_name
}
