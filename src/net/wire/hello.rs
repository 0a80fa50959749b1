//! Defines the handshake messages, with which two nodes exchange protocol versions, features and
//! the purpose of a connection. The table below gives each field's byte offset and type. These
//! fields never change. Later releases may append bytes, which earlier releases skip.
//!
//! ```text
//! Hello    0 u16 lowest version   2 u16 highest   4 u64 required features   12 u64 features
//!          20 u8 purpose   21 u64 incarnation number   29 u64 tie-breaker
//! Refusal  0 u16 lowest version   2 u16 highest   4 u64 features   12 u8 reason   13 text
//! ```
//!
//! The dialler is the node that opens the connection, and the listener is the node that accepts it.
//!
//! The last two fields of a Hello are the sender's [`Incarnation`]. The dialler omits them for a
//! join request or a crash report. The listener omits them if the dialler has no certificate.

use crate::wire::{FrameError, Lane};

const REFUSAL_TEXT_BYTES_MAX: usize = 256;

/// The protocol versions and features of a release.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Versions {
    pub lowest: u16,
    pub highest: u16,
    /// The supported features, one bit each.
    pub features: u64,
    /// The features that a peer must support too.
    pub required_features: u64,
}

/// The versions and features of this release.
pub const SUPPORTED_VERSIONS: Versions = Versions {
    lowest: 1,
    highest: 1,
    features: 0,
    required_features: 0,
};

/// Identifies one run of a node's process. If two runs have the same node id, peers admit the run
/// with the higher `number`. If the numbers are equal, every peer admits the run with the higher
/// `tie_breaker`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Incarnation {
    /// The incarnation number. It rises with every start, and is stored in the data directory.
    pub number: u64,
    /// A random number that is chosen at each start.
    pub tie_breaker: u64,
}

/// What a connection is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// A machine without a certificate wants to join.
    Join,
    /// A member opens a lane: a long-lived connection for one class of traffic.
    Lane(Lane),
    /// A process on a member's machine delivers a crash report. The connection is not a lane, and
    /// the dialler sends no incarnation.
    CrashReport,
    /// An unknown purpose, which a later release has added.
    Other,
}

/// The first message of each side. The dialler sends its Hello first, and the listener replies with
/// its own.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Hello {
    pub versions: Versions,
    /// The purpose of the connection, which the reply repeats.
    pub purpose: Purpose,
    /// The sender's incarnation.
    pub incarnation: Option<Incarnation>,
}

/// Why a connection is refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RefusalReason {
    /// There is no common version, or one side lacks a required feature.
    IncompatibleVersions,
    /// The listener does not know the dialler as a member.
    NotAdmitted,
    /// Another machine with the same node id is active.
    DuplicateNodeId,
    Busy,
    /// The dialler asks to join although it has a certificate, or has no certificate although it is
    /// not asking to join.
    WrongCredentials,
    /// The dialler was permanently removed from the cluster.
    Removed,
    /// An unknown reason, which a later release has added.
    Other,
}

/// The listener's reply to a Hello that it rejects.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Refusal {
    /// The refusing side's versions.
    pub versions: Versions,
    pub reason: RefusalReason,
    pub text: String,
}

/// Why two nodes have no protocol in common.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum NegotiationError {
    #[error(
        "this node speaks the versions {} to {}, the other {} to {}",
        ours.lowest, ours.highest, theirs.lowest, theirs.highest
    )]
    Versions { ours: Versions, theirs: Versions },
    /// The required features that this node lacks, and those that the peer lacks.
    #[error(
        "features are missing: {missing_locally:#x} on this node, {missing_on_peer:#x} on the other"
    )]
    Features {
        missing_locally: u64,
        missing_on_peer: u64,
    },
}

impl Versions {
    /// The highest common version. Fails if there is none, or if one side lacks a feature that the
    /// other requires.
    pub fn negotiate(&self, theirs: &Self) -> Result<u16, NegotiationError> {
        let version = self.highest.min(theirs.highest);
        if version < self.lowest.max(theirs.lowest) {
            return Err(NegotiationError::Versions {
                ours: *self,
                theirs: *theirs,
            });
        }

        let missing_locally = theirs.required_features & !self.features;
        let missing_on_peer = self.required_features & !theirs.features;
        if missing_locally | missing_on_peer != 0 {
            return Err(NegotiationError::Features {
                missing_locally,
                missing_on_peer,
            });
        }
        Ok(version)
    }
}

impl Purpose {
    fn code(self) -> u8 {
        match self {
            Self::Join => 0,
            Self::Lane(Lane::Gossip) => 1,
            Self::Lane(Lane::Control) => 2,
            Self::Lane(Lane::Requests) => 3,
            Self::Lane(Lane::Bulk) => 4,
            Self::CrashReport => 5,
            Self::Other => 255,
        }
    }

    fn from_code(code: u8) -> Self {
        let lane_purposes = Lane::ALL.into_iter().map(Self::Lane);
        lane_purposes
            .chain([Self::Join, Self::CrashReport])
            .find(|purpose| purpose.code() == code)
            .unwrap_or(Self::Other)
    }
}

impl Hello {
    /// The Hello that opens a connection for a join request or a crash report.
    pub(crate) fn without_incarnation(purpose: Purpose) -> Self {
        Self {
            versions: SUPPORTED_VERSIONS,
            purpose,
            incarnation: None,
        }
    }

    pub fn encode(&self) -> Vec<u8> {
        let Versions {
            lowest,
            highest,
            features,
            required_features,
        } = self.versions;

        let mut body = [lowest.to_le_bytes(), highest.to_le_bytes()].concat();
        body.extend(required_features.to_le_bytes());
        body.extend(features.to_le_bytes());
        body.push(self.purpose.code());

        if let Some(Incarnation {
            number,
            tie_breaker,
        }) = self.incarnation
        {
            body.extend(number.to_le_bytes());
            body.extend(tie_breaker.to_le_bytes());
        }
        body
    }

    pub fn decode(body: &[u8]) -> Result<Self, FrameError> {
        let mut rest = body;
        let versions = Versions {
            lowest: u16::from_le_bytes(take_bytes(&mut rest)?),
            highest: u16::from_le_bytes(take_bytes(&mut rest)?),
            required_features: u64::from_le_bytes(take_bytes(&mut rest)?),
            features: u64::from_le_bytes(take_bytes(&mut rest)?),
        };
        let [purpose_code] = take_bytes(&mut rest)?;

        let number = take_bytes(&mut rest).ok();
        let tie_breaker = take_bytes(&mut rest).ok();
        let incarnation = match (number, tie_breaker) {
            (Some(number), Some(tie_breaker)) => Some(Incarnation {
                number: u64::from_le_bytes(number),
                tie_breaker: u64::from_le_bytes(tie_breaker),
            }),
            _ => None,
        };

        Ok(Self {
            versions,
            purpose: Purpose::from_code(purpose_code),
            incarnation,
        })
    }
}

impl RefusalReason {
    const ALL: [Self; 7] = [
        Self::IncompatibleVersions,
        Self::NotAdmitted,
        Self::DuplicateNodeId,
        Self::Busy,
        Self::WrongCredentials,
        Self::Removed,
        Self::Other,
    ];

    fn code(self) -> u8 {
        match self {
            Self::IncompatibleVersions => 1,
            Self::NotAdmitted => 2,
            Self::DuplicateNodeId => 3,
            Self::Busy => 4,
            Self::WrongCredentials => 5,
            Self::Removed => 6,
            Self::Other => 255,
        }
    }
}

impl Refusal {
    pub fn encode(&self) -> Vec<u8> {
        let Versions {
            lowest,
            highest,
            features,
            required_features: _,
        } = self.versions;

        let mut body = [lowest.to_le_bytes(), highest.to_le_bytes()].concat();
        body.extend(features.to_le_bytes());
        body.push(self.reason.code());
        body.extend(self.text.bytes().take(REFUSAL_TEXT_BYTES_MAX));
        body
    }

    /// Decodes a refusal. Control characters are replaced, so that the text is safe for a terminal.
    pub fn decode(body: &[u8]) -> Result<Self, FrameError> {
        let mut rest = body;
        let versions = Versions {
            lowest: u16::from_le_bytes(take_bytes(&mut rest)?),
            highest: u16::from_le_bytes(take_bytes(&mut rest)?),
            features: u64::from_le_bytes(take_bytes(&mut rest)?),
            required_features: 0,
        };

        let [reason_code] = take_bytes(&mut rest)?;
        let reason = RefusalReason::ALL
            .into_iter()
            .find(|reason| reason.code() == reason_code)
            .unwrap_or(RefusalReason::Other);

        let text = String::from_utf8_lossy(rest.get(..REFUSAL_TEXT_BYTES_MAX).unwrap_or(rest));
        let text = text
            .chars()
            .map(|c| if c.is_control() { '\u{fffd}' } else { c })
            .collect();

        Ok(Self {
            versions,
            reason,
            text,
        })
    }
}

fn take_bytes<const N: usize>(rest: &mut &[u8]) -> Result<[u8; N], FrameError> {
    let (bytes, remainder) = rest
        .split_first_chunk::<N>()
        .ok_or(FrameError::MalformedHandshake)?;
    *rest = remainder;
    Ok(*bytes)
}
