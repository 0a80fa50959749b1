//! The crash sender, a short-lived process that runs after the server's worker process has died. It
//! reads a crash report from standard input and sends it to other nodes. It does not lock the data
//! directory, and reads only the node's identity and the peer list there.

use std::io::Read;
use std::path::Path;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::crashes::CrashReports;
use ringfort_base::codec::Blob;
use ringfort_base::exit::Exit;
use ringfort_base::id::NodeId;
use ringfort_base::limits::{
    CRASH_REPORT_BYTES_MAX, CRASH_REPORT_COPIES, CRASH_SEND_TIMEOUT, PEER_ADDRESS_BYTES_MAX,
    PEER_ADDRESSES_MAX, PEERS_MAX,
};
use ringfort_base::time::{self, MonotonicTime};
use ringfort_net::peer::crash_sender;
use ringfort_net::tls::PeerIdentity;
use ringfort_observe::crash::{CrashError, Report};
use ringfort_proto::diagnostics::diagnosis::{DiagnosisRequest, DiagnosisResponse};
use ringfort_proto::message::{Request, RequestFrame, Response, ResponseFrame};
use ringfort_store::crashes::CrashReportDir;
use ringfort_store::identity::{IdentityError, peer};
use ringfort_store::{data_dir, identity};

/// The timeout for one address of a peer. It covers connecting, the TLS handshake, and the peer's
/// fsync of the report.
const PEER_TIMEOUT: Duration = Duration::from_secs(3);
const PEER_LIST_BYTES_MAX: usize = 256 * 1024;

/// If this environment variable is set, the program runs as a crash sender.
pub const CRASH_SENDER_ENV: &str = "RINGFORT_COURIER";

const PEER_LIST_FILE: &str = "blackbox/peers.json";

/// Why a crash report is not sent.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DeliveryError {
    #[error(transparent)]
    Io(#[from] std::io::Error),
    #[error(transparent)]
    Report(#[from] CrashError),
    #[error(transparent)]
    Identity(#[from] IdentityError),
    #[error("this node has no identity yet")]
    NoIdentity,
    #[error("it has no address")]
    NoAddress,
    #[error(transparent)]
    Send(crash_sender::SendError),
    #[error("it did not keep it")]
    NotStored,
}

/// The peers to which a crash report is sent, in order of preference.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct PeerList {
    peers: Vec<PeerEntry>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct PeerEntry {
    node: NodeId,
    addresses: Vec<String>,
}

impl PeerList {
    fn read(data_path: &Path) -> std::io::Result<Self> {
        let mut bytes = Vec::new();
        std::fs::File::open(data_path.join(PEER_LIST_FILE))?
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
    pub(crate) fn with_one_peer(node: NodeId, address: &str) -> Self {
        Self {
            peers: vec![PeerEntry {
                node,
                addresses: vec![address.to_owned()],
            }],
        }
    }

    pub fn write(&self, data_path: &Path) -> std::io::Result<()> {
        data_dir::write_atomically(&data_path.join(PEER_LIST_FILE), &serde_json::to_vec(self)?)
    }
}

/// Returns whether a peer list with at least one peer is on disk.
pub(crate) fn knows_peers(data_path: &Path) -> bool {
    PeerList::read(data_path).is_ok_and(|list| !list.peers.is_empty())
}

/// Returns the metadata of the peer list file, for its modification time and owner. Each worker
/// process writes the file soon after it starts.
pub(crate) fn peer_list_metadata(data_path: &Path) -> std::io::Result<std::fs::Metadata> {
    std::fs::metadata(data_path.join(PEER_LIST_FILE))
}

impl CrashReports {
    /// Returns the peers that should store this node's crash reports, with their addresses.
    pub(crate) fn peer_list(&self) -> PeerList {
        let state = self.control.state();
        let entry_of = |node: NodeId| {
            let member = state.member(node)?;
            Some(PeerEntry {
                node,
                addresses: member.addresses.clone(),
            })
        };
        PeerList {
            peers: self
                .peer_exits
                .blackbox_peers()
                .into_iter()
                .filter_map(entry_of)
                .take(PEERS_MAX)
                .collect(),
        }
    }
}

/// Runs the crash sender, and returns its exit status. Reads a report from standard input, and
/// passes it to `deliver`. If delivery fails and the report is on disk, the next worker process
/// retries.
pub async fn run(data_path: &Path) -> Exit {
    let report = match read_report_from_stdin() {
        Ok(report) => report,
        Err(error) => {
            tracing::warn!(
                reason = error.to_string(),
                "a crash sender was handed no crash report; the worker sends what is on the disk"
            );
            return Exit::Usage;
        }
    };

    let id = report.id.clone();
    match tokio::time::timeout(CRASH_SEND_TIMEOUT, deliver(data_path, &report)).await {
        Ok(Ok(true)) => Exit::Ok,
        Ok(Ok(false)) | Err(_) => {
            tracing::warn!(
                id = id.as_str(),
                "a crash report did not reach two other nodes; the worker tries again"
            );
            Exit::TryAgain
        }
        Ok(Err(error)) => {
            tracing::warn!(
                id = id.as_str(),
                reason = error.to_string(),
                "a crash report could not be sent; the worker tries again"
            );
            Exit::TryAgain
        }
    }
}

/// Reads the report from standard input and not from a file, because the disk may be what failed.
fn read_report_from_stdin() -> Result<Report, DeliveryError> {
    let mut bytes = Vec::new();
    std::io::stdin()
        .take(CRASH_REPORT_BYTES_MAX as u64 + 1)
        .read_to_end(&mut bytes)?;
    Ok(Report::parse(&bytes)?)
}

/// Sends a report to [`CRASH_REPORT_COPIES`] peers, or to all peers if there are fewer. Returns
/// whether that many peers stored it. Fails before sending if the node's identity or the peer list
/// is unreadable.
pub(crate) async fn deliver(data_path: &Path, report: &Report) -> Result<bool, DeliveryError> {
    let id = &report.id;
    let peer_list = PeerList::read(data_path)?;

    let identity_dir = data_path.join("identity");
    let node_identity = identity::read(&identity_dir)?.ok_or(DeliveryError::NoIdentity)?;
    let tls_files = peer::read(&identity_dir, &node_identity)?;
    let local_identity = PeerIdentity {
        cluster: node_identity.cluster,
        node: node_identity.node,
        authority_pem: tls_files.ca_certificates,
        certificate_pem: tls_files.certificate_chain,
        key_pem: tls_files.key,
    };

    let request = DiagnosisRequest::StoreCrash(Blob(report.encode().into()));
    let mut delivered_copies = 0;
    let copies_needed = CRASH_REPORT_COPIES.min(peer_list.peers.len());
    for peer in &peer_list.peers {
        if delivered_copies >= copies_needed {
            break;
        }
        match send_to_peer(&local_identity, peer, &request).await {
            Ok(()) => delivered_copies += 1,
            Err(error) => {
                tracing::debug!(
                    node = %peer.node,
                    reason = error.to_string(),
                    "a peer did not take a crash report"
                );
            }
        }
    }

    if delivered_copies >= copies_needed {
        CrashReportDir::in_data_dir(data_path).mark_delivered(id);
    }

    tracing::info!(
        id = id.as_str(),
        kept = delivered_copies,
        "other nodes keep the crash report"
    );
    Ok(delivered_copies >= copies_needed)
}

/// Tries the peer's addresses in order, until the peer has stored the report.
async fn send_to_peer(
    local_identity: &PeerIdentity,
    peer: &PeerEntry,
    request: &DiagnosisRequest,
) -> Result<(), DeliveryError> {
    let mut last_error = DeliveryError::NoAddress;
    for address in &peer.addresses {
        let frame = encode_request(request.clone(), PEER_TIMEOUT);
        match crash_sender::send_report(local_identity, peer.node, address, &frame, PEER_TIMEOUT)
            .await
        {
            Ok(bytes) => match ResponseFrame::decode(&bytes) {
                Ok(ResponseFrame {
                    response: Response::Diagnosis(diagnosis),
                    ..
                }) if *diagnosis == DiagnosisResponse::Stored => {
                    return Ok(());
                }
                Ok(_) | Err(_) => last_error = DeliveryError::NotStored,
            },
            Err(error) => last_error = DeliveryError::Send(error),
        }
    }
    Err(last_error)
}

fn encode_request(request: DiagnosisRequest, timeout: Duration) -> Vec<u8> {
    let monotonic_now_ms = MonotonicTime::now().as_millis();
    let time_left_ms = time::millis(timeout);
    RequestFrame {
        epoch: 0,
        view_index: 0,
        monotonic_ms: monotonic_now_ms,
        time_left_ms,
        purge_floor: 0,
        log_stamp: 0,
        request: Request::Diagnosis(Box::new(request)),
    }
    .encode()
}

#[cfg(test)]
mod tests {
    use super::{PeerEntry, PeerList};
    use ringfort_base::id::NodeId;
    use ringfort_base::limits::PEER_ADDRESSES_MAX;

    #[test]
    fn peer_list_round_trips_and_is_truncated_to_its_limits() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("blackbox")).unwrap();
        let peer = |addresses| PeerEntry {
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
