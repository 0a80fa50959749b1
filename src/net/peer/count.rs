//! Defines the event counters of the transport between nodes, for metrics and diagnostics. A
//! *caller* is the side that opened a connection or sent a request.

use std::sync::atomic::{AtomicU64, Ordering};

use crate::wire::FrameError;

/// The events that the transport counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum TransportEvent {
    HandshakeFailed,
    BadCertificate,
    /// Callers that were too slow to identify themselves or to finish their join request or crash
    /// report.
    CallerTimedOut,
    /// Unidentified callers evicted to make room for others.
    CallerEvicted,
    /// Callers whose first frame was not the opening protocol message (Hello).
    MissingHello,
    /// Callers without a certificate that sent something other than a join request.
    NotAuthenticated,
    /// Callers with incompatible protocol versions or features.
    VersionRefused,
    /// Callers that this node does not know as members, or that it cannot admit at the moment.
    NotAdmitted,
    /// Callers with this node's id.
    DuplicateNodeId,
    /// Connections rejected because a newer process with the same node id is running.
    EarlierIncarnation,
    /// Dials that reached a different node than intended.
    WrongNode,
    RefusedByPeer,
    FrameTooLong,
    /// Frames of an unknown layout or kind.
    FrameUnknown,
    FrameTruncated,
    /// Frames that are empty, too short or malformed, or whose checksum is wrong.
    FrameCorrupt,
    /// Frames of a kind that is not allowed in the connection's current state.
    FrameUnexpected,
    /// Join requests that got a response.
    JoinRequestServed,
    /// Join requests and crash reports refused because too many were being served.
    JoinOrCrashReportOverLimit,
    /// Requests refused because too many were running.
    RequestOverLimit,
    HandlerFailed,
    /// Responses that arrived after the caller had stopped waiting.
    ResponseLate,
    CallTimedOut,
    /// Gossip frames dropped to make room for newer ones.
    GossipDropped,
    /// Messages and requests not sent because too many were already waiting for the peer.
    SendQueueFull,
    /// Outgoing connections established.
    Connected,
    /// Connections in either direction that were silent for too long.
    IdleTimedOut,
}

impl TransportEvent {
    /// Every event with its metric name, in declaration order.
    pub const ALL: [(Self, &'static str); 27] = [
        (Self::HandshakeFailed, "handshake_failed"),
        (Self::BadCertificate, "bad_certificate"),
        (Self::CallerTimedOut, "arrival_timed_out"),
        (Self::CallerEvicted, "crowded_out"),
        (Self::MissingHello, "before_hello"),
        (Self::NotAuthenticated, "not_authenticated"),
        (Self::VersionRefused, "version_refused"),
        (Self::NotAdmitted, "not_admitted"),
        (Self::DuplicateNodeId, "same_node"),
        (Self::EarlierIncarnation, "earlier_life"),
        (Self::WrongNode, "wrong_node"),
        (Self::RefusedByPeer, "refused_by_peer"),
        (Self::FrameTooLong, "frame_too_long"),
        (Self::FrameUnknown, "frame_unknown"),
        (Self::FrameTruncated, "frame_truncated"),
        (Self::FrameCorrupt, "frame_spoilt"),
        (Self::FrameUnexpected, "frame_unexpected"),
        (Self::JoinRequestServed, "guest_answered"),
        (Self::JoinOrCrashReportOverLimit, "guest_busy"),
        (Self::RequestOverLimit, "question_busy"),
        (Self::HandlerFailed, "handler_failed"),
        (Self::ResponseLate, "answer_late"),
        (Self::CallTimedOut, "call_timed_out"),
        (Self::GossipDropped, "gossip_dropped"),
        (Self::SendQueueFull, "queue_full"),
        (Self::Connected, "connected"),
        (Self::IdleTimedOut, "fell_silent"),
    ];
}

impl From<FrameError> for TransportEvent {
    fn from(error: FrameError) -> Self {
        match error {
            FrameError::TooLong { .. } => Self::FrameTooLong,
            FrameError::UnknownVersion(_) | FrameError::UnknownKind(_) => Self::FrameUnknown,
            FrameError::Truncated => Self::FrameTruncated,
            FrameError::Empty
            | FrameError::TooShort
            | FrameError::ChecksumMismatch
            | FrameError::MalformedHandshake => Self::FrameCorrupt,
            FrameError::UnexpectedKind => Self::FrameUnexpected,
        }
    }
}

/// The total of each [`TransportEvent`] since the transport started.
#[derive(Debug)]
pub struct Counters([AtomicU64; TransportEvent::ALL.len()]);

impl Default for Counters {
    fn default() -> Self {
        Self(core::array::from_fn(|_| AtomicU64::new(0)))
    }
}

impl Counters {
    pub(super) fn add(&self, event: TransportEvent) {
        self.add_many(event, 1);
    }

    pub(super) fn add_many(&self, event: TransportEvent, count: usize) {
        if let Some(counter) = self.0.get(event as usize) {
            counter.fetch_add(u64::try_from(count).unwrap_or(u64::MAX), Ordering::Relaxed);
        }
    }

    pub fn get(&self, event: TransportEvent) -> u64 {
        self.0
            .get(event as usize)
            .map_or(0, |counter| counter.load(Ordering::Relaxed))
    }

    pub fn totals(&self) -> impl Iterator<Item = (&'static str, u64)> {
        TransportEvent::ALL
            .into_iter()
            .map(|(event, name)| (name, self.get(event)))
    }
}

#[cfg(test)]
mod tests {
    use super::{Counters, TransportEvent};

    #[test]
    fn every_event_has_its_own_counter() {
        let counters = Counters::default();
        for (index, (event, _)) in TransportEvent::ALL.into_iter().enumerate() {
            counters.add_many(event, index + 1);
        }
        let totals: Vec<u64> = counters.totals().map(|(_, total)| total).collect();
        assert_eq!(totals, (1..=27).collect::<Vec<u64>>());
    }
}
