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
use ringfort_proto::control::members::{Announcement, Change, LayoutCommit, Member};
use ringfort_proto::message::Notice;
use ringfort_runtime::error::NodeError;

/// Where other nodes reach this one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reached {
    /// At the addresses that the operator configured, or at its only listening address. Empty if it
    /// does not listen.
    At(Vec<String>),
    /// At every address of this machine, on this port.
    Anywhere { port: u16 },
}

impl Reached {
    /// The addresses as `host:port`. Empty if this machine currently has none that others could
    /// use.
    pub fn addresses(&self, shared: &[IpAddr]) -> Vec<String> {
        match self {
            Self::At(addresses) => addresses.clone(),
            Self::Anywhere { port } => {
                let mine = interfaces::announced(shared)
                    .into_iter()
                    .filter(|ip| !ip.is_loopback());
                // A machine with many bridges has more addresses than the cluster stores. Only the
                // operator knows which of them are reachable.
                mine.map(|ip| SocketAddr::new(ip, *port).to_string())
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
    /// The latest result of `reached`.
    pub addresses: Vec<String>,
    /// `None` keeps the zone that the cluster has.
    pub zone: Option<String>,
    /// `None` keeps the weight that the cluster has.
    pub weight: Option<u32>,
    /// A cluster-wide setting. It is proposed once per start, so if nodes disagree, the last one to
    /// start wins.
    pub layout_commit: Option<LayoutCommit>,
}

impl Membership {
    /// Proposes the declaration whenever the control state differs from it, until the node stops.
    pub async fn announce(self: Arc<Self>, said: Declaration) {
        let mut moved = self.control.watch_index();
        let mut said = said;
        self.note_said_at(&said);
        loop {
            if said.look_again(&self.addresses.shared()) {
                tracing::info!(addresses = ?said.addresses, "this machine has other addresses now; the other nodes are told");
                self.note_said_at(&said);
            }
            self.tell_who_does_not_call(&said);
            let told = self.say_it(&mut said).await;
            if let Err(error) = &told {
                tracing::debug!(%error, "what this node is could not be told yet");
                self.ask_the_way(&said);
            }
            let again = async {
                match told {
                    Ok(()) => match tokio::time::timeout_at(
                        tick::next(REPORT_AGAIN).deadline(),
                        moved.changed(),
                    )
                    .await
                    {
                        Ok(moved) => moved.is_ok(),
                        Err(_nothing_moved) => true,
                    },
                    Err(_) => {
                        tokio::time::sleep(REPORT_AGAIN).await;
                        true
                    }
                }
            };
            tokio::select! {
                () = self.stopping.begun() => return,
                goes_on = again => if !goes_on { return },
            }
        }
    }

    /// Proposes each change separately, so that a refused one does not block the others.
    async fn say_it(&self, said: &mut Declaration) -> Result<(), NodeError> {
        let mut failed = Ok(());
        for change in self.untold(said) {
            match self
                .control
                .group
                .propose(Command::Cluster(change))
                .await
                .map_err(NodeError::from)
            {
                Ok(_) => {}
                Err(error @ (NodeError::Control(_) | NodeError::NotFound { .. })) => {
                    tracing::warn!(%error, "the cluster does not take what the configuration says of this node");
                }
                Err(error) => failed = Err(error),
            }
        }
        if failed.is_ok() {
            said.layout_commit = None;
        }
        failed
    }

    /// The leader may have moved too. Whichever member has its old address can tell the two where
    /// the other is.
    fn ask_the_way(&self, said: &Declaration) {
        let me = self.cluster.who.node;
        if self
            .untold(said)
            .iter()
            .any(|change| matches!(change, Change::Announce { .. }))
        {
            let word = Notice::IAmHere {
                addresses: said.addresses.clone(),
            };
            self.control
                .state()
                .members
                .keys()
                .filter(|node| **node != me)
                .for_each(|node| self.cluster.say(*node, &word));
        }
    }

    /// A peer that does not connect back is dialling another address, perhaps that of a temporary
    /// copy of this node. Control state arrives over those connections, so nothing else would
    /// correct it.
    fn tell_who_does_not_call(&self, said: &Declaration) {
        let word = Notice::IAmHere {
            addresses: said.addresses.clone(),
        };
        self.reach
            .one_way()
            .into_iter()
            .for_each(|node| self.cluster.say(node, &word));
    }

    fn note_said_at(&self, said: &Declaration) {
        let mut said_at = self.said_at.lock();
        said_at.clone_from(&said.addresses);
    }

    /// The addresses that this node announces.
    pub fn said_at(&self) -> Vec<String> {
        self.said_at.lock().clone()
    }

    /// This node's addresses in the control state that it no longer has.
    pub(crate) fn left(&self) -> Vec<String> {
        let state = self.control.state();
        let said = self.said_at();
        let known = state
            .member(self.cluster.who.node)
            .map(|member| member.addresses.clone())
            .unwrap_or_default();
        known
            .into_iter()
            .filter(|address| !said.is_empty() && !said.contains(address))
            .collect()
    }

    /// The changes that would bring the control state in line with `said`.
    fn untold(&self, said: &Declaration) -> Vec<Change> {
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
        } = said.clone();
        let release = release::own().to_owned();
        let url = self.addresses.first_to_open().or_else(|| known.url.clone());
        let name = (known.name != who.name).then(|| who.name.clone());
        let announcement = Announcement {
            addresses,
            url,
            release,
            name,
        };
        let as_known = says_nothing_new(known, &announcement);
        let announce = (!as_known).then_some(Change::Announce { node, announcement });
        let zone = zone.filter(|zone| known.zone != *zone);
        let weight = weight.filter(|weight| known.weight != *weight);
        let differs = zone.is_some() || weight.is_some();
        let alter = differs.then_some(Change::Alter { node, zone, weight });
        let commit = layout_commit
            .filter(|commit| state.layout_commit != *commit)
            .map(Change::SetLayoutCommit);
        announce.into_iter().chain(alter).chain(commit).collect()
    }
}

impl Declaration {
    /// Refreshes the addresses and returns whether they changed. If the machine has none at the
    /// moment, the old ones stay.
    fn look_again(&mut self, shared: &[IpAddr]) -> bool {
        let now = self.reached.addresses(shared);
        let moved = !now.is_empty() && now != self.addresses;
        if moved {
            self.addresses = now;
        }
        moved
    }
}

fn says_nothing_new(known: &Member, said: &Announcement) -> bool {
    let same_name = said.name.as_ref().is_none_or(|name| *name == known.name);
    known.addresses == said.addresses
        && known.release == said.release
        && known.url == said.url
        && same_name
}
