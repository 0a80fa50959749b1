//! The crash sender is a short-lived process that sends a crash report to other nodes while its
//! node has no worker. It gets the report on standard input. From the data directory it reads only
//! the node's identity and the peer list, and it does not take the directory's lock.

use std::io::Read;
use std::path::Path;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::crashes::CrashReports;
use ringfort_base::codec::Blob;
use ringfort_base::exit::Exit;
use ringfort_base::id::NodeId;
use ringfort_base::limits::{
    CRASH_BYTES_MAX, CRASH_COPIES, CRASH_SENDER_BUDGET, PEER_ADDRESS_BYTES_MAX, PEER_ADDRESSES_MAX,
    PEERS_MAX,
};
use ringfort_base::time::{self, SteadyTime};
use ringfort_net::peer::crash_sender;
use ringfort_net::tls::PeerIdentity;
use ringfort_observe::crash::Report;
use ringfort_proto::diagnostics::diagnosis::{DiagnosisRequest, DiagnosisResponse};
use ringfort_proto::message::{Request, RequestFrame, Response, ResponseFrame};
use ringfort_store::crashes::Crashes;
use ringfort_store::identity::peer;
use ringfort_store::{data_dir, identity};

/// How long the crash sender waits for one peer: a connection, a handshake, one synced file.
const CRASH_SENDER_TURN: Duration = Duration::from_secs(3);
const PEER_LIST_BYTES_MAX: usize = 256 * 1024;

/// The environment variable that makes a process a crash sender. The report is on its standard
/// input.
pub const CRASH_SENDER: &str = "RINGFORT_COURIER";

const PEERS: &str = "blackbox/peers.json";

/// The peers to contact, in order.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct PeerList {
    peers: Vec<PeerNoted>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct PeerNoted {
    node: NodeId,
    addresses: Vec<String>,
}

impl PeerList {
    fn read(data: &Path) -> std::io::Result<Self> {
        let mut bytes = Vec::new();
        std::fs::File::open(data.join(PEERS))?
            .take(PEER_LIST_BYTES_MAX as u64)
            .read_to_end(&mut bytes)?;
        let mut list: Self = serde_json::from_slice(&bytes)?;
        list.peers.truncate(PEERS_MAX);
        for peer in &mut list.peers {
            peer.addresses
                .retain(|address| address.len() <= PEER_ADDRESS_BYTES_MAX);
            peer.addresses.truncate(PEER_ADDRESSES_MAX);
        }
        Ok(list)
    }

    #[cfg(test)]
    pub(crate) fn of_one(node: NodeId, address: &str) -> Self {
        Self {
            peers: vec![PeerNoted {
                node,
                addresses: vec![address.to_owned()],
            }],
        }
    }

    pub fn write(&self, data: &Path) -> std::io::Result<()> {
        data_dir::write_whole(&data.join(PEERS), &serde_json::to_vec(self)?)
    }
}

/// Whether a peer list with at least one peer is on disk.
pub(crate) fn knows_peers(data: &Path) -> bool {
    PeerList::read(data).is_ok_and(|list| !list.peers.is_empty())
}

/// When and by which user the peer list was written. Each worker writes it soon after its start.
pub(crate) fn peers_noted(data: &Path) -> std::io::Result<std::fs::Metadata> {
    std::fs::metadata(data.join(PEERS))
}

impl CrashReports {
    /// The peers that take this node's crash reports, with their addresses.
    pub(crate) fn peer_list(&self) -> PeerList {
        let state = self.control.state();
        let noted = |node: NodeId| {
            let member = state.member(node)?;
            Some(PeerNoted {
                node,
                addresses: member.addresses.clone(),
            })
        };
        PeerList {
            peers: self
                .ends
                .blackbox_peers()
                .into_iter()
                .filter_map(noted)
                .take(PEERS_MAX)
                .collect(),
        }
    }
}

/// Sends the report on standard input to two peers, or to all if there are fewer, and returns the
/// exit status. The next worker retries an undelivered report if it is on disk.
pub async fn run(data: &Path) -> Exit {
    let report = match handed() {
        Ok(report) => report,
        Err(reason) => {
            tracing::warn!(
                reason,
                "a crash sender was handed no crash report; the worker sends what is on the disk"
            );
            return Exit::Usage;
        }
    };
    let id = report.id.clone();
    match tokio::time::timeout(CRASH_SENDER_BUDGET, deliver(data, &report)).await {
        Ok(Ok(true)) => Exit::Ok,
        Ok(Ok(false)) | Err(_) => {
            tracing::warn!(
                id = id.as_str(),
                "a crash report did not reach two other nodes; the worker tries again"
            );
            Exit::TryAgain
        }
        Ok(Err(reason)) => {
            tracing::warn!(
                id = id.as_str(),
                reason,
                "a crash report could not be sent; the worker tries again"
            );
            Exit::TryAgain
        }
    }
}

/// Reads standard input rather than the disk, which may be what failed.
fn handed() -> Result<Report, String> {
    let mut bytes = Vec::new();
    let read = std::io::stdin()
        .take(CRASH_BYTES_MAX as u64 + 1)
        .read_to_end(&mut bytes);
    read.map_err(|error| error.to_string())?;
    Report::parse(&bytes).map_err(|error| error.to_string())
}

/// Sends a report to two peers, or to all if there are fewer, and returns whether they have it.
/// Fails before sending if the identity or the peer list is unreadable.
pub(crate) async fn deliver(data: &Path, report: &Report) -> Result<bool, String> {
    let id = &report.id;
    let list = PeerList::read(data).map_err(|error| error.to_string())?;
    let dir = data.join("identity");
    let who = identity::read(&dir)
        .map_err(|error| error.to_string())?
        .ok_or("this node has no identity yet")?;
    let files = peer::read(&dir, &who).map_err(|error| error.to_string())?;
    let proof = PeerIdentity {
        cluster: who.cluster,
        node: who.node,
        authority: files.authority,
        certificate: files.certificate,
        key: files.key,
    };
    let request = DiagnosisRequest::KeepCrash(Blob(report.encode().into()));
    let mut kept = 0;
    let wanted = CRASH_COPIES.min(list.peers.len());
    for peer in &list.peers {
        if kept >= wanted {
            break;
        }
        match give(&proof, peer, &request).await {
            Ok(()) => kept += 1,
            Err(reason) => {
                tracing::debug!(node = %peer.node, reason, "a peer did not take a crash report")
            }
        }
    }
    if kept >= wanted {
        Crashes::of(data).delivered(id);
    }
    tracing::info!(id = id.as_str(), kept, "other nodes keep the crash report");
    Ok(kept >= wanted)
}

async fn give(
    proof: &PeerIdentity,
    peer: &PeerNoted,
    request: &DiagnosisRequest,
) -> Result<(), String> {
    let mut last = "it has no address".to_owned();
    for address in &peer.addresses {
        match crash_sender::ask(
            proof,
            peer.node,
            address,
            &question(request.clone(), CRASH_SENDER_TURN),
            CRASH_SENDER_TURN,
        )
        .await
        {
            Ok(answer) => match ResponseFrame::decode(&answer) {
                Ok(ResponseFrame {
                    response: Response::Diagnosis(found),
                    ..
                }) if *found == DiagnosisResponse::Kept => {
                    return Ok(());
                }
                Ok(_) | Err(_) => last = "it did not keep it".to_owned(),
            },
            Err(reason) => last = reason,
        }
    }
    Err(last)
}

fn question(request: DiagnosisRequest, within: Duration) -> Vec<u8> {
    let steady_ms = SteadyTime::now().as_millis();
    let left_ms = time::millis(within);
    RequestFrame {
        epoch: 0,
        view: 0,
        steady_ms,
        left_ms,
        floor: 0,
        stamp: 0,
        request: Request::Diagnosis(Box::new(request)),
    }
    .encode()
}

#[cfg(test)]
mod tests {
    use super::{PeerList, PeerNoted};
    use ringfort_base::id::NodeId;
    use ringfort_base::limits::PEER_ADDRESSES_MAX;

    #[test]
    fn a_list_is_read_as_it_was_written_and_never_longer_than_it_may_be() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("blackbox")).unwrap();
        let peer = |addresses| PeerNoted {
            node: NodeId(2),
            addresses,
        };
        let list = PeerList {
            peers: vec![peer(vec!["127.0.0.1:1".to_owned()])],
        };
        list.write(dir.path()).unwrap();
        assert_eq!(PeerList::read(dir.path()).unwrap(), list);
        PeerList {
            peers: vec![peer(vec!["x:1".to_owned(); 100])],
        }
        .write(dir.path())
        .unwrap();
        assert_eq!(
            PeerList::read(dir.path()).unwrap().peers[0].addresses.len(),
            PEER_ADDRESSES_MAX
        );
        assert!(PeerList::read(&dir.path().join("none")).is_err());
    }
}
