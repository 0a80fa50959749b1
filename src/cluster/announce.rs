//! Announces this node's addresses, name, zone and weight to the cluster.

use std::net::SocketAddr;
use std::sync::Arc;

use crate::members::Membership;
use ringfort_base::limits::{NODE_ADDRESSES_MAX, REPORT_AGAIN};
use ringfort_base::release;
use ringfort_control::consensus::Consensus as _;
use ringfort_net::interfaces;
use ringfort_proto::control::Command;
use ringfort_proto::control::members::{Announcement, Change, LayoutCommit, Member};
use ringfort_proto::message::Notice;
use ringfort_runtime::error::NodeError;

/// Where other nodes reach this one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reached {
    /// There, as the operator says, or because it listens nowhere else; nowhere where it does not listen.
    At(Vec<String>),
    /// At every address that this machine has, by this port.
    Anywhere { port: u16 },
}

impl Reached {
    /// As `host:port`. None where this machine has no address now that others could use.
    #[must_use]
    pub fn addresses(&self) -> Vec<String> {
        match self {
            Self::At(addresses) => addresses.clone(),
            Self::Anywhere { port } => {
                let mine = interfaces::addresses().into_iter().filter(|ip| !ip.is_loopback());
                // A machine of many bridges has more than a cluster keeps; which ones others reach only the operator knows.
                mine.map(|ip| SocketAddr::new(ip, *port).to_string()).take(NODE_ADDRESSES_MAX).collect()
            }
        }
    }
}

/// What the configuration of a node says.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Declaration {
    /// How it is known where other nodes reach it.
    pub reached: Reached,
    /// Where that is, as looked at last.
    pub addresses: Vec<String>,
    /// Where it stands; none: as the cluster knows it.
    pub zone: Option<String>,
    /// Its share; none: as the cluster knows it.
    pub weight: Option<u32>,
    /// Who commits plans, in the whole cluster: said once at each start, so that of nodes that differ the last one counts.
    pub layout_commit: Option<LayoutCommit>,
}

impl Membership {
    /// Tells the cluster what it does not know, again whenever it knows otherwise, until the node stops.
    pub async fn announce(self: Arc<Self>, said: Declaration) {
        let mut moved = self.control.moved();
        let mut said = said;
        self.note_said_at(&said);
        loop {
            if said.look_again() {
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
                    Ok(()) => match tokio::time::timeout(REPORT_AGAIN, moved.changed()).await {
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

    /// Each for itself: what is refused keeps nothing else from being said.
    async fn say_it(&self, said: &mut Declaration) -> Result<(), NodeError> {
        let mut failed = Ok(());
        for change in self.untold(said) {
            match self.control.group.propose(Command::Cluster(change)).await.map_err(NodeError::from) {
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

    /// Who leads may have moved too. Whoever is where it was knows the way to it, and from it.
    fn ask_the_way(&self, said: &Declaration) {
        let me = self.cluster.who.node;
        if self.untold(said).iter().any(|change| matches!(change, Change::Announce { .. })) {
            let word = Notice::IAmHere { addresses: said.addresses.clone() };
            self.control
                .state()
                .members
                .keys()
                .filter(|node| **node != me)
                .for_each(|node| self.cluster.say(*node, &word));
        }
    }

    /// Whoever is called and does not call back looks for this node somewhere else: where a copy of it was meanwhile, say, of
    /// which this node has not heard. What the cluster knows comes by such calls, so nothing else would mend it.
    fn tell_who_does_not_call(&self, said: &Declaration) {
        let word = Notice::IAmHere { addresses: said.addresses.clone() };
        self.reach.one_way().into_iter().for_each(|node| self.cluster.say(node, &word));
    }

    fn note_said_at(&self, said: &Declaration) {
        let mut said_at = self.said_at.lock();
        said_at.clone_from(&said.addresses);
    }

    /// Where this node says that others reach it.
    pub fn said_at(&self) -> Vec<String> {
        self.said_at.lock().clone()
    }

    /// Where the cluster takes this node to be, and it is no more.
    pub(crate) fn left(&self) -> Vec<String> {
        let state = self.control.state();
        let said = self.said_at();
        let known = state.member(self.cluster.who.node).map(|member| member.addresses.clone()).unwrap_or_default();
        known.into_iter().filter(|address| !said.is_empty() && !said.contains(address)).collect()
    }

    /// Where the cluster knows otherwise.
    fn untold(&self, said: &Declaration) -> Vec<Change> {
        let state = self.control.state();
        let who = &self.cluster.who;
        let node = who.node;
        let Some(known) = state.member(node) else { return Vec::new() };
        let Declaration { addresses, zone, weight, layout_commit, .. } = said.clone();
        let release = release::own().to_owned();
        let url = self.addresses.first_to_open().or_else(|| known.url.clone());
        let name = (known.name != who.name).then(|| who.name.clone());
        let announcement = Announcement { addresses, url, release, name };
        let as_known = says_nothing_new(known, &announcement);
        let announce = (!as_known).then_some(Change::Announce { node, announcement });
        let zone = zone.filter(|zone| known.zone != *zone);
        let weight = weight.filter(|weight| known.weight != *weight);
        let differs = zone.is_some() || weight.is_some();
        let alter = differs.then_some(Change::Alter { node, zone, weight });
        let commit = layout_commit.filter(|commit| state.layout_commit != *commit).map(Change::SetLayoutCommit);
        announce.into_iter().chain(alter).chain(commit).collect()
    }
}

impl Declaration {
    /// Whether this machine has other addresses than before. One that has none for a moment keeps those it had.
    fn look_again(&mut self) -> bool {
        let now = self.reached.addresses();
        let moved = !now.is_empty() && now != self.addresses;
        if moved {
            self.addresses = now;
        }
        moved
    }
}

fn says_nothing_new(known: &Member, said: &Announcement) -> bool {
    let same_name = said.name.as_ref().is_none_or(|name| *name == known.name);
    known.addresses == said.addresses && known.release == said.release && known.url == said.url && same_name
}
