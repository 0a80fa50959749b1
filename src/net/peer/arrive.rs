//! Classifies an incoming connection as a guest or an admitted node. Until then it is an
//! [`Arrival`], which can only perform the handshake. Arrivals are limited in number, duration and
//! frame size.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{AbortHandle, JoinHandle};
use tokio::time::Instant;
use tokio_rustls::server::TlsStream;

use crate::peer::count::Count;
use crate::peer::crash_sender::CrashSender;
use crate::peer::guest::UnauthenticatedPeer;
use crate::peer::serve::Admitted;
use crate::peer::stream::{Ended, Stream};
use crate::peer::twins::{DuplicateNode, Met};
use crate::peer::{Shared, stream};
use crate::tls;
use crate::tls::pins::Proof;
use crate::wire::hello::{Hello, Incarnation, Purpose, Reason, Refusal};
use crate::wire::{FrameError, Kind, Lane};
use ringfort_base::id::NodeId;
use ringfort_base::open_files;

/// Limit on unidentified connections, including guests until their request arrives. When a whole
/// site starts at once, each node opens four. Beyond the limit an old one is evicted: an honest
/// caller needs only milliseconds.
pub(crate) const ARRIVALS_MAX: usize = 64;

/// Pause after `accept` fails, for example for lack of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

pub(super) type Incoming = Stream<TlsStream<TcpStream>>;

/// The unidentified connections, oldest first.
#[derive(Default)]
pub(super) struct Arrivals(Mutex<Present>);

#[derive(Default)]
struct Present {
    last: u64,
    running: BTreeMap<u64, Arriving>,
}

struct Arriving {
    from: IpAddr,
    /// `None` until its task is spawned.
    end: Option<AbortHandle>,
}

impl Present {
    /// The oldest connection of the address that has the most, so that a flood evicts its own
    /// connections.
    fn crowded_out(&self) -> Option<u64> {
        let mut counts = BTreeMap::<IpAddr, usize>::new();
        self.running
            .values()
            .for_each(|arriving| *counts.entry(arriving.from).or_default() += 1);
        let most = counts.values().copied().max()?;
        self.running
            .iter()
            .find(|(_, arriving)| counts.get(&arriving.from) == Some(&most))
            .map(|(number, _)| *number)
    }
}

/// A slot in [`Arrivals`], released on drop.
pub(super) struct ArrivalPermit {
    shared: Arc<Shared>,
    number: u64,
}

impl Arrivals {
    fn lock(&self) -> MutexGuard<'_, Present> {
        self.0.lock()
    }
}

impl ArrivalPermit {
    /// Starts `task` with a slot, evicting another arrival if none is free.
    fn give(shared: &Arc<Shared>, from: IpAddr, task: impl FnOnce(Self) -> JoinHandle<()>) {
        let mut present = shared.arrivals.lock();
        if present.running.len() >= ARRIVALS_MAX
            && let Some(gone) = present
                .crowded_out()
                .and_then(|number| present.running.remove(&number))
        {
            if let Some(end) = gone.end {
                end.abort();
            }
            shared.counters.add(Count::CrowdedOut);
        }
        present.last += 1;
        let number = present.last;
        present.running.insert(number, Arriving { from, end: None });
        drop(present);
        let running = task(Self {
            shared: Arc::clone(shared),
            number,
        })
        .abort_handle();
        // The task may have finished already.
        if let Some(known) = shared.arrivals.lock().running.get_mut(&number) {
            known.end = Some(running);
        }
    }

    /// Releases the slot, so that the connection cannot be evicted.
    pub(super) fn leave(self) {
        drop(self);
    }
}

impl Drop for ArrivalPermit {
    fn drop(&mut self) {
        self.shared.arrivals.lock().running.remove(&self.number);
    }
}

pub(super) async fn listen(shared: Arc<Shared>, listener: TcpListener) {
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            () = shared.tasks.stopped() => return,
        };
        match accepted {
            Ok((tcp, from)) => ArrivalPermit::give(&shared, from.ip(), |place| {
                let arriving = arrive(Arc::clone(&shared), tcp, from, place);
                shared.tasks.spawn("handshake of a peer", arriving)
            }),
            Err(error) => {
                open_files::note(&error);
                tracing::warn!(%error, "a connection of a peer could not be accepted");
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

async fn arrive(shared: Arc<Shared>, tcp: TcpStream, from: SocketAddr, place: ArrivalPermit) {
    let deadline = Instant::now() + shared.arrival_timeout;
    let introduced = tokio::select! {
        introduced = tokio::time::timeout_at(deadline, introduce(&shared, tcp, from)) => introduced,
        () = shared.tasks.stopped() => return,
    };
    match introduced {
        Ok(Some(Caller::Peer(admitted))) => {
            place.leave();
            admitted.start(&shared);
        }
        Ok(Some(Caller::UnauthenticatedPeer(guest))) => {
            let served = tokio::select! {
                served = tokio::time::timeout_at(deadline, guest.serve(&shared, place)) => served,
                () = shared.tasks.stopped() => return,
            };
            if served.is_err() {
                shared.counters.add(Count::ArrivalTimedOut);
            }
        }
        Ok(Some(Caller::CrashSender(crash_sender))) => {
            let served = tokio::select! {
                served = tokio::time::timeout_at(deadline, crash_sender.serve(&shared, place)) => served,
                () = shared.tasks.stopped() => return,
            };
            if served.is_err() {
                shared.counters.add(Count::ArrivalTimedOut);
            }
        }
        Ok(None) => {}
        Err(_late) => shared.counters.add(Count::ArrivalTimedOut),
    }
}

enum Caller {
    UnauthenticatedPeer(UnauthenticatedPeer),
    CrashSender(CrashSender),
    Peer(Admitted),
}

/// A TLS connection before its Hello.
pub(super) struct Arrival {
    pub(super) stream: Incoming,
    pub(super) from: SocketAddr,
    /// The node named in the caller's certificate, if it presented one.
    pub(super) certified: Option<NodeId>,
    proof: Proof,
}

async fn introduce(shared: &Arc<Shared>, tcp: TcpStream, from: SocketAddr) -> Option<Caller> {
    stream::tune(&tcp).ok()?;
    let (stream, certified) = match shared.tls().accept(tcp).await {
        Ok(accepted) => accepted,
        Err(error) => {
            let bad = tls::is_bad_certificate(&error);
            shared.counters.add(if bad {
                Count::BadCertificate
            } else {
                Count::HandshakeFailed
            });
            tracing::debug!(%from, %error, "a caller at the peers' port did not get through the handshake");
            return None;
        }
    };
    let mut arrival = Arrival {
        proof: Proof::of(stream.get_ref().1),
        stream: Stream::new(stream),
        from,
        certified,
    };
    match arrival.hear().await {
        Ok(hello) => arrival.judge(shared, hello).await,
        // The caller uses another frame layout. It can still read the refusal, whose layout never
        // changes.
        Err((Count::FrameUnknown, _)) => {
            let text = format!(
                "a frame of layout {} is understood here",
                crate::wire::LAYOUT
            );
            arrival
                .refuse(shared, Count::FrameUnknown, Reason::Versions, text)
                .await
        }
        Err((count, ended)) => {
            shared.counters.add(count);
            tracing::debug!(%from, %ended, "a caller at the peers' port did not say what it wants");
            None
        }
    }
}

impl Arrival {
    async fn hear(&mut self) -> Result<Hello, (Count, Ended)> {
        let frame = self
            .stream
            .reader
            .next()
            .await
            .map_err(|ended| match ended {
                Ended::Frame(error) => (Count::from(error), ended),
                Ended::Closed
                | Ended::Io(_)
                | Ended::Silent
                | Ended::Replaced
                | Ended::Unneeded => (Count::HandshakeFailed, ended),
            })?;
        if frame.kind != Kind::Hello {
            return Err((Count::BeforeHello, Ended::Frame(FrameError::Unexpected)));
        }
        Hello::decode(&frame.body).map_err(|error| (Count::from(error), Ended::Frame(error)))
    }

    /// Checks identity, versions and purpose, in that order.
    async fn judge(mut self, shared: &Arc<Shared>, hello: Hello) -> Option<Caller> {
        let (count, reason, text) = match self.find(shared, &hello) {
            Ok(found) => {
                let incarnation = self.certified.and(shared.incarnation);
                let answer = Hello {
                    versions: shared.versions,
                    purpose: hello.purpose,
                    incarnation,
                };
                self.stream.greet(&answer).await.ok()?;
                return Some(found.caller(shared, self));
            }
            Err(refused) => refused,
        };
        self.refuse(shared, count, reason, text).await
    }

    fn find(&self, shared: &Arc<Shared>, hello: &Hello) -> Result<Found, (Count, Reason, String)> {
        if let Some(node) = self
            .certified
            .filter(|_| !shared.inbox.has_its_key(&self.proof))
        {
            // A machine that was removed before it could be pinned must still learn that.
            return Err(match shared.inbox.removed(node) {
                Some(why) => (Count::NotAdmitted, Reason::Removed, why),
                None => (
                    Count::BadCertificate,
                    Reason::NotAdmitted,
                    format!("this key is not known here as that of machine {node}"),
                ),
            });
        }
        if self.certified == Some(shared.node) {
            shared.inbox.twin(DuplicateNode::Called {
                from: self.from.ip(),
            });
            return Err((
                Count::SameNode,
                Reason::SameNode,
                format!("this is machine {} already", shared.node),
            ));
        }
        if let Err(text) = shared.versions.agree(&hello.versions) {
            return Err((Count::VersionRefused, Reason::Versions, text));
        }
        match (self.certified, hello.purpose) {
            (None, Purpose::Join) => Ok(Found::UnauthenticatedPeer),
            (None, _) => {
                let text =
                    "without a certificate there is nothing to do here but to join".to_owned();
                Err((Count::NotAuthenticated, Reason::Purpose, text))
            }
            (Some(node), Purpose::Lane(lane)) => match shared.peer(node) {
                Some(peer) if lane != Lane::Control && !peer.named.load(Ordering::Relaxed) => {
                    Err((Count::NotAdmitted, Reason::NotAdmitted, not_known(node)))
                }
                Some(peer) if peer.out.of(lane).is_cut() => {
                    Err((Count::NotAdmitted, Reason::Busy, "cut".to_owned()))
                }
                Some(peer) => {
                    match shared.admit(&peer, hello.incarnation, Met::From(self.from.ip())) {
                        Ok(()) => Ok(Found::Peer(peer, lane, hello.incarnation)),
                        Err(text) => Err((Count::EarlierIncarnation, Reason::SameNode, text)),
                    }
                }
                None if let Some(why) = shared.inbox.removed(node) => {
                    Err((Count::NotAdmitted, Reason::Removed, why))
                }
                None if lane == Lane::Control && shared.inbox.may_speak(node) => {
                    match shared.meet(node) {
                        Some(peer) => Ok(Found::Peer(peer, lane, hello.incarnation)),
                        None => Err((
                            Count::NotAdmitted,
                            Reason::Busy,
                            "no room for another node".to_owned(),
                        )),
                    }
                }
                None => Err((Count::NotAdmitted, Reason::NotAdmitted, not_known(node))),
            },
            // A crash sender has no incarnation and does not affect which one is current.
            (Some(node), Purpose::CrashSender) => match shared.peer(node) {
                Some(peer) if peer.out.of(Lane::Bulk).is_cut() => {
                    Err((Count::NotAdmitted, Reason::Busy, "cut".to_owned()))
                }
                Some(peer) if peer.named.load(Ordering::Relaxed) => Ok(Found::CrashSender(node)),
                Some(_) => Err((Count::NotAdmitted, Reason::NotAdmitted, not_known(node))),
                None => match shared.inbox.removed(node) {
                    Some(why) => Err((Count::NotAdmitted, Reason::Removed, why)),
                    None => Err((Count::NotAdmitted, Reason::NotAdmitted, not_known(node))),
                },
            },
            (Some(_), Purpose::Join | Purpose::Other) => {
                let text = "a node with a certificate has joined already".to_owned();
                Err((Count::FrameUnexpected, Reason::Purpose, text))
            }
        }
    }

    async fn refuse<T>(
        self,
        shared: &Shared,
        count: Count,
        reason: Reason,
        text: String,
    ) -> Option<T> {
        shared.counters.add(count);
        tracing::debug!(from = %self.from, node = self.certified.map(|node| node.0), text, "a caller was refused");
        self.stream
            .refuse(&Refusal {
                versions: shared.versions,
                reason,
                text,
            })
            .await;
        None
    }
}

fn not_known(node: NodeId) -> String {
    format!("machine {node} is not known as a member here")
}

enum Found {
    UnauthenticatedPeer,
    CrashSender(NodeId),
    Peer(Arc<super::Peer>, Lane, Option<Incarnation>),
}

impl Found {
    fn caller(self, shared: &Arc<Shared>, arrival: Arrival) -> Caller {
        match self {
            Self::UnauthenticatedPeer => {
                Caller::UnauthenticatedPeer(UnauthenticatedPeer::new(arrival.stream, arrival.from))
            }
            Self::CrashSender(node) => Caller::CrashSender(CrashSender::new(arrival.stream, node)),
            Self::Peer(peer, lane, incarnation) => {
                Caller::Peer(Admitted::new(shared, peer, lane, incarnation, arrival))
            }
        }
    }
}
