//! A cache for results that are computed from other keys, called the result's *sources*. Each
//! result is stored with a [`SourcesDigest`]. A lookup is a hit only if quorum reads of the sources
//! yield the same digest. The cache thus needs no invalidation messages, which could be lost.
//! [`Leases`] let one caller compute a result while the others wait.

use std::collections::{BTreeMap, VecDeque};

use serde::{Deserialize, Serialize};

use crate::kv::key::IndexKey;
use crate::kv::object::Object;
use ringfort_base::checksum::{self, HmacKey, IncrementalSha256};
use ringfort_base::codec;

pub const SOURCES_MAX: usize = 8;
/// The maximum length of a result's content type. It leaves room for the [`SourcesDigest`], which
/// is appended to the content type when the result is stored.
pub const CONTENT_TYPE_BYTES_MAX: usize = 200;
/// How long a lease lasts. When it expires, the next caller gets a [`Ticket`] to compute the
/// result.
pub const LEASE_MS: u64 = 30_000;
/// The maximum number of leases on one node, including recently released ones. Beyond it, the
/// oldest lease ends early, and its result may be computed twice.
const LEASES_MAX: usize = 100_000;
/// The internal bucket for invalidation markers. When a client explicitly invalidates a result, a
/// marker is written here.
pub const INVALIDATIONS_BUCKET: &str = "~cache-drops";
/// How long an invalidation marker is retained. A computation that takes longer can miss the
/// invalidation.
pub const INVALIDATION_RETENTION_MS: u64 = 86_400_000;
const DIGEST_PARAMETER: &str = "; ringfort-sources=";

/// A digest of the versions of all sources.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SourcesDigest([u8; 16]);

/// Identifies the computation of one result from one version of its sources.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ComputationId(pub u64);

/// Identifies the latest explicit invalidation of a result, by its invalidation marker. The
/// tombstone of the invalidated result cannot be used for this, because a later result overwrites
/// it or garbage collection removes it within seconds.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastInvalidation(u64);

impl LastInvalidation {
    /// The key of a result's invalidation marker in [`INVALIDATIONS_BUCKET`].
    pub fn marker_key(result_key: &IndexKey) -> Vec<u8> {
        checksum::sha256_16(&[result_key.as_bytes()]).to_vec()
    }

    /// Identifies the invalidation by the fingerprint of its marker. The marker's expiry is
    /// ignored, so the returned value does not depend on any clock.
    pub fn from_marker(marker: Option<&Object>) -> Self {
        Self(marker.map_or(0, |marker| marker.fingerprint() | 1))
    }

    /// Whether the result was invalidated after `earlier` was read. The mere expiry of a marker
    /// does not count as an invalidation.
    pub fn is_newer_than(self, earlier: Self) -> bool {
        self != earlier && self != Self::default()
    }
}

impl SourcesDigest {
    /// Hashes each source's key, its ETag, and the fingerprint of its stored object. The ETag alone
    /// would miss a key that was created and deleted again (the ABA problem).
    pub fn of<'s>(
        sources: impl Iterator<Item = (&'s IndexKey, Option<&'s Object>)>,
        now_ms: u64,
    ) -> Self {
        let mut hasher = IncrementalSha256::default();
        for (key, object) in sources {
            hasher.update(&checksum::sha256(&[key.as_bytes()]));
            let version = object
                .map(|object| (object.fingerprint().to_le_bytes(), object.etag(now_ms)))
                .unwrap_or_default();
            hasher.update(&checksum::sha256(&[&version.0, version.1.as_bytes()]));
        }
        Self(checksum::sha256_16(&[&hasher.digest()]))
    }

    /// Returns the id for computing the result at `result_key` from these sources. An invalidation
    /// changes the id, so that later callers do not wait for an earlier computation, whose result
    /// will be refused.
    pub fn computation_id(
        self,
        result_key: &IndexKey,
        last_invalidation: LastInvalidation,
    ) -> ComputationId {
        ComputationId(checksum::sha256_u64(&[&self.0, result_key.as_bytes()]) ^ last_invalidation.0)
    }

    /// Appends the digest to a result's content type as a parameter. The stored result thus stays
    /// an ordinary value, also in exports and backups.
    pub fn append_to_content_type(self, content_type: &str) -> String {
        let content_type = if content_type.is_empty() {
            "application/octet-stream"
        } else {
            content_type
        };
        format!("{content_type}{DIGEST_PARAMETER}{}", codec::hex(&self.0))
    }

    /// Removes the digest parameter from a stored content type. Returns `None` if the content type
    /// does not end with this digest.
    pub fn strip_from_content_type(self, content_type: &str) -> Option<&str> {
        content_type
            .strip_suffix(&codec::hex(&self.0))?
            .strip_suffix(DIGEST_PARAMETER)
    }
}

/// The permission to store one result. Any node accepts a ticket, because it is signed with the
/// cluster's secret.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ticket {
    /// The bucket and key of each source.
    pub sources: Vec<(String, Vec<u8>)>,
    pub sources_digest: SourcesDigest,
    /// `None` if the cluster had no [`INVALIDATIONS_BUCKET`] when it issued the ticket.
    pub last_invalidation: Option<LastInvalidation>,
}

impl Ticket {
    fn signature(secret: &HmacKey, result_key: &IndexKey, ticket_bytes: &[u8]) -> [u8; 16] {
        secret.mac_16(&[
            b"cache ticket",
            &checksum::sha256(&[result_key.as_bytes()]),
            ticket_bytes,
        ])
    }

    pub fn encode(&self, secret: &HmacKey, result_key: &IndexKey) -> String {
        let Self {
            sources,
            sources_digest,
            last_invalidation,
        } = self;
        let ticket_bytes = match last_invalidation {
            Some(last_invalidation) => {
                codec::encode_checked(2, b"", &(sources, sources_digest, last_invalidation))
            }
            None => codec::encode_checked(1, b"", &(sources, sources_digest)),
        };
        codec::base64url(
            &[
                &ticket_bytes[..],
                &Self::signature(secret, result_key, &ticket_bytes),
            ]
            .concat(),
        )
    }

    /// Decodes a ticket. Returns `None` unless this cluster issued it for this result.
    pub fn decode(text: &str, secret: &HmacKey, result_key: &IndexKey) -> Option<Self> {
        let bytes = codec::from_base64url(text)?;
        let (ticket_bytes, signature) = bytes.split_last_chunk::<16>()?;

        // Compare the signatures as integers, so that the timing does not reveal how many bytes
        // match.
        let is_authentic = u128::from_le_bytes(*signature)
            == u128::from_le_bytes(Self::signature(secret, result_key, ticket_bytes));

        let ticket = if let Ok((sources, sources_digest, last_invalidation)) =
            codec::decode_checked(2, b"", ticket_bytes)
        {
            Self {
                sources,
                sources_digest,
                last_invalidation: Some(last_invalidation),
            }
        } else {
            let (sources, sources_digest) = codec::decode_checked(1, b"", ticket_bytes).ok()?;
            Self {
                sources,
                sources_digest,
                last_invalidation: None,
            }
        };
        is_authentic.then_some(ticket)
    }
}

/// A request to the node that manages a lease. The response is whether the lease was free. Variants
/// are appended, never reordered.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum LeaseAction {
    Take,
    /// Only checks whether the lease is free.
    Peek,
    /// Waits until the lease is released or a short timeout passes. This action never takes the
    /// lease, so the caller can safely stop waiting.
    Await,
    Release,
}

/// The leases for running computations. Each result's lease is managed by the first live node among
/// the replicas of the result's key.
#[derive(Debug, Default)]
pub struct Leases {
    expiry_ms_by_computation: BTreeMap<ComputationId, u64>,
    /// The leases in order of expiry, including those that were released.
    expiry_queue: VecDeque<(ComputationId, u64)>,
}

impl Leases {
    /// Performs a lease action, and returns whether the lease was free beforehand.
    pub fn apply(&mut self, computation: ComputationId, action: LeaseAction, now_ms: u64) -> bool {
        while let Some(&(oldest_computation, expiry_ms)) = self.expiry_queue.front()
            && (expiry_ms <= now_ms || self.expiry_queue.len() > LEASES_MAX)
        {
            self.expiry_queue.pop_front();
            if self.expiry_ms_by_computation.get(&oldest_computation) == Some(&expiry_ms) {
                self.expiry_ms_by_computation.remove(&oldest_computation);
            }
        }

        let is_free = !self.expiry_ms_by_computation.contains_key(&computation);
        match action {
            LeaseAction::Take if is_free => {
                self.expiry_ms_by_computation
                    .insert(computation, now_ms + LEASE_MS);
                self.expiry_queue
                    .push_back((computation, now_ms + LEASE_MS));
            }
            LeaseAction::Release => drop(self.expiry_ms_by_computation.remove(&computation)),
            LeaseAction::Take | LeaseAction::Peek | LeaseAction::Await => {}
        }
        is_free
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kv::causal::{Actor, Dot};
    use crate::kv::key::Key;
    use crate::kv::object::{Content, Sibling, Stamp};
    use ringfort_base::id::{BucketId, Incarnation, NodeId};

    fn index_key(key: &str) -> IndexKey {
        IndexKey::new(BucketId(1), &Key::new(key.into()).unwrap())
    }

    fn object(counter: u64, content: Content) -> Object {
        let dot = Dot {
            actor: Actor {
                node: NodeId(1),
                incarnation: Incarnation(1),
            },
            counter,
        };
        Object {
            siblings: vec![Sibling {
                dot,
                stamp: Stamp(counter),
                expires_ms: Some(10),
                content,
            }],
            ..Object::default()
        }
    }

    #[test]
    fn every_change_of_a_source_changes_the_digest() {
        let value = |counter| {
            object(
                counter,
                Content::Value {
                    content_type: String::new(),
                    body: codec::Blob::default(),
                },
            )
        };
        let digest = |key, object: Option<Object>, now_ms| {
            SourcesDigest::of([(&index_key(key), object.as_ref())].into_iter(), now_ms)
        };
        let digests = [
            digest("a", None, 0),
            digest("b", None, 0),
            digest("a", Some(value(1)), 0),
            digest("a", Some(value(2)), 0),
            digest("a", Some(value(2)), 10),
            digest("a", Some(object(3, Content::Tombstone)), 0),
        ];
        assert!(
            digests.iter().all(|candidate| digests
                .iter()
                .filter(|other| *other == candidate)
                .count()
                == 1)
        );
        assert_eq!(digest("a", Some(value(1)), 9), digests[2]);
    }

    #[test]
    fn a_stored_content_type_has_the_golden_text_and_matches_only_its_digest() {
        let stored_type = SourcesDigest([1; 16]).append_to_content_type("text/csv");
        assert_eq!(
            stored_type,
            "text/csv; ringfort-sources=01010101010101010101010101010101"
        );
        assert_eq!(
            (
                SourcesDigest([1; 16]).strip_from_content_type(&stored_type),
                SourcesDigest([2; 16]).strip_from_content_type(&stored_type)
            ),
            (Some("text/csv"), None)
        );
        assert!(
            crate::kv::object::check_content_type(
                &SourcesDigest([1; 16]).append_to_content_type(&"x".repeat(CONTENT_TYPE_BYTES_MAX))
            )
            .is_ok()
        );
    }

    #[test]
    fn a_ticket_is_valid_only_for_its_result_and_its_cluster() {
        let secret = HmacKey::new(&[1; 32]);
        let version_1_ticket = Ticket {
            sources: vec![("b".into(), "k".into())],
            sources_digest: SourcesDigest([7; 16]),
            last_invalidation: None,
        };
        assert_eq!(
            Ticket::decode(
                &version_1_ticket.encode(&secret, &index_key("a")),
                &secret,
                &index_key("a")
            )
            .as_ref(),
            Some(&version_1_ticket)
        );
        let ticket = Ticket {
            last_invalidation: Some(LastInvalidation(9)),
            ..version_1_ticket
        };
        let text = ticket.encode(&secret, &index_key("a"));
        assert_eq!(
            Ticket::decode(&text, &secret, &index_key("a")),
            Some(ticket)
        );
        assert_eq!(Ticket::decode(&text, &secret, &index_key("b")), None);
        assert_eq!(
            Ticket::decode(&text, &HmacKey::new(&[2; 32]), &index_key("a")),
            None
        );
        assert_eq!(Ticket::decode(&text[4..], &secret, &index_key("a")), None);
    }

    #[test]
    fn a_lease_is_exclusive_until_it_is_released_or_expires() {
        let mut leases = Leases::default();
        let computation = ComputationId(1);
        assert!(leases.apply(computation, LeaseAction::Peek, 0));
        assert!(leases.apply(computation, LeaseAction::Take, 0));
        assert!(leases.apply(ComputationId(2), LeaseAction::Take, 0));
        assert!(!leases.apply(computation, LeaseAction::Take, 1));
        leases.apply(computation, LeaseAction::Release, 2);
        assert!(leases.apply(computation, LeaseAction::Take, 5));
        assert!(
            !leases.apply(computation, LeaseAction::Take, LEASE_MS + 4),
            "the end of the first lease is not that of the second"
        );
        assert!(leases.apply(computation, LeaseAction::Take, LEASE_MS + 5));
        assert_eq!(leases.expiry_ms_by_computation.len(), 1);
    }
}
