//! The messages between a primary and its standby, and the invite code that pairs them. Either site
//! calls the other over HTTPS.

use std::collections::BTreeMap;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::{FollowPosition, Report, StateDigest, Takeover};
use crate::kv::increment::Cursor;
use crate::kv::wire::{EncodedObject, WireKey};
use crate::secret::Secret;
use crate::site::DialConfig;
use ringfort_base::codec::{self, Blob, DecodeError};
use ringfort_base::id::{BucketId, ClusterId};

pub const EXCHANGE_PATH: &str = "/v1/standby/exchange";
const CODE_PREFIX: &str = "ringfort-standby-";
const FORMAT_VERSION: u8 = 1;

/// Encodes a message, a stored page or an invite code.
pub fn encode(value: &impl Serialize) -> Vec<u8> {
    codec::encode_checked(FORMAT_VERSION, b"standby", value)
}

pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, DecodeError> {
    codec::decode_checked(FORMAT_VERSION, b"standby", bytes)
}

/// What `ringfort standby invite` prints.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct InviteCode {
    pub cluster: ClusterId,
    pub dial_config: DialConfig,
}

impl InviteCode {
    pub fn link_command(&self) -> String {
        let code = codec::base64url(&encode(self));
        format!("ringfort standby link {CODE_PREFIX}{code}")
    }

    /// Parses a code, or the whole command that contains it. Ignores white space, which mail
    /// programs add.
    pub fn parse(text: &str) -> Option<Self> {
        let (_, code) = text.split_once(CODE_PREFIX)?;
        let code: String = code.split_whitespace().collect();
        decode(&codec::from_base64url(&code)?).ok()
    }
}

/// What clients and sinks know a site by. A standby adopts the values of its primary.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SharedIdentity {
    pub origin_cluster: ClusterId,
    pub context_secret: [u8; 32],
}

impl std::fmt::Debug for SharedIdentity {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "SharedIdentity {{ origin_cluster: {} }}",
            self.origin_cluster
        )
    }
}

/// A call or a reply, with the sender's view of the pair.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Frame<T> {
    pub sender_cluster: ClusterId,
    pub term: u64,
    /// Set if the sender is the primary, and the former primary does not follow it yet.
    pub takeover: Option<Takeover>,
    /// How the sender is reached now. `None` before it is paired.
    pub contact: Option<Contact>,
    pub body: T,
}

/// A [`DialConfig`] without its secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Contact {
    pub addresses: Vec<String>,
    pub ca_certificate: Option<Blob>,
}

impl From<DialConfig> for Contact {
    fn from(dial_config: DialConfig) -> Self {
        Self {
            addresses: dial_config.addresses,
            ca_certificate: dial_config.ca_certificate,
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Call {
    /// Accepts an invite. Tells the primary how to reach the caller, and the pair's secret.
    Link(DialConfig),
    /// Only exchanges the terms.
    Status,
    /// Begins a transfer, and requests its first page.
    Begin(Begin),
    /// Requests a further page. The last page that was sent may be requested again.
    Page {
        transfer_id: u64,
        number: u32,
    },
    /// Requests the current objects of these keys. The reply may cover only the first ones.
    Read(Vec<WireKey>),
    /// Requests the key and the certificate of the authority with this SHA-256.
    Authority([u8; 32]),
    Close {
        switch_id: u64,
    },
    Reopen {
        switch_id: u64,
    },
    /// Compares the primary's objects of these keys with the given fingerprints.
    Compare(Vec<(WireKey, u64)>),
    /// Asks the standby never to take over for this switch.
    AbandonSwitch {
        switch_id: u64,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Begin {
    pub transfer_id: u64,
    /// The standby's committed position.
    pub position: FollowPosition,
    pub report: Report,
    /// The hashes of the shared state that the standby has.
    pub state_digest: StateDigest,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    Done,
    Linked(SharedIdentity),
    FirstPage(Box<FirstPage>),
    Page(Box<Page>),
    /// A key and a certificate, as PEM.
    Authority(Secret),
    /// The objects that exist among the first `key_count` requested keys.
    Objects {
        key_count: u64,
        objects: Objects,
    },
    /// One result for each compared key.
    Compared(Vec<Comparison>),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Comparison {
    Equal,
    Different,
    NoBucket,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FirstPage {
    /// What has changed of the primary's shared state, with the hashes of the whole.
    pub state: Option<(StateDigest, Blob)>,
    pub requirements: Requirements,
    pub page: Box<Page>,
}

/// What the primary's clients and app rely on, besides the shared state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Requirements {
    pub authorities: Authorities,
    pub has_customer_certificate: bool,
    /// Set if the primary has an app.
    pub app_trust: Option<AppTrust>,
}

/// The authorities of a cluster, each as the SHA-256 of its certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Authorities {
    pub current: [u8; 32],
    /// The authority that is prepared to replace `current`.
    pub next: Option<[u8; 32]>,
}

/// The packages that a machine runs. A standby only compares this with its own, because each
/// machine's owner decides it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppTrust {
    pub keys: Vec<[u8; 32]>,
    pub allows_unsigned: bool,
}

impl AppTrust {
    /// Whether this trusts every package that `other` trusts.
    pub fn includes(&self, other: &Self) -> bool {
        self.allows_unsigned
            || !other.allows_unsigned && other.keys.iter().all(|key| self.keys.contains(key))
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Page {
    pub objects: Objects,
    /// Set on the last page.
    pub end: Option<TransferEnd>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TransferEnd {
    /// The time of the snapshot.
    pub moment_ms: u64,
    pub cursor: Cursor,
    /// The last key of a segment of a full copy, unless it is the last segment.
    pub resume_after: Option<WireKey>,
    /// Set if the primary had closed for this switch, and all its nodes took part.
    pub switch_id: Option<u64>,
}

/// Stored objects, in the form in which they are sent and staged.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Objects {
    pub entries: Vec<(WireKey, EncodedObject)>,
    /// The sender's monotonic clock, by which deduplication records expire.
    pub monotonic_ms: u64,
    /// The sender's wall clock at the same instant.
    pub wall_ms: u64,
    /// The names of the buckets that users can see. Set only for unsent writes, whose buckets may be
    /// gone by the time they are exported.
    pub bucket_names: BTreeMap<BucketId, String>,
}
