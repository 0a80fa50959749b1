//! The cache keeps a result together with the [`SourcesDigest`] of its sources. A result is a hit only
//! while quorum reads give the same state, so there is no invalidation that could be lost.
//! [`Leases`] let one caller compute while the others wait.

use std::collections::{BTreeMap, VecDeque};

use serde::{Deserialize, Serialize};

use crate::kv::key::IndexKey;
use crate::kv::object::Object;
use ringfort_base::checksum::{self, HmacKey, Running};
use ringfort_base::codec;

pub const SOURCES_MAX: usize = 8;
/// The longest content type of a result. The [`SourcesDigest`] takes the rest of the stored content type.
pub const CONTENT_TYPE_BYTES_MAX: usize = 200;
/// How long a lease lasts. After that the next caller gets a ticket.
pub const LEASE_MS: u64 = 30_000;
/// The most leases that one node remembers. Beyond it the oldest ends early, and its result may be
/// computed twice.
const LEASES_MAX: usize = 100_000;
/// The internal bucket that has a key for each dropped result.
pub const DROPS_BUCKET: &str = "~cache-drops";
/// How long a drop is remembered. A computation that takes longer can miss it.
pub const DROP_KEPT_MS: u64 = 86_400_000;
const PARAMETER: &str = "; ringfort-sources=";

/// A digest of the versions of all sources.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SourcesDigest([u8; 16]);

/// Names the computation of one result from one state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ComputationId(pub u64);

/// Names the latest drop of a result. The result's own tombstone would not do: a later result
/// replaces it, and a purge removes it within seconds.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastDrop(u64);

impl LastDrop {
    /// The key of a result in [`DROPS_BUCKET`].
    pub fn key_of(result: &IndexKey) -> Vec<u8> {
        checksum::sha256_16(&[result.as_bytes()]).to_vec()
    }

    /// Computed from that key's object. Its expiry is ignored, so no clock matters.
    pub fn of(marker: Option<&Object>) -> Self {
        Self(marker.map_or(0, |marker| marker.fingerprint() | 1))
    }

    /// Whether the result was dropped since `earlier` was read. A missing marker belonged to an old
    /// drop.
    pub fn is_after(self, earlier: Self) -> bool {
        self != earlier && self != Self::default()
    }
}

impl SourcesDigest {
    /// ETags alone are not enough, because they repeat after a value has been created and deleted.
    pub fn of<'s>(
        sources: impl Iterator<Item = (&'s IndexKey, Option<&'s Object>)>,
        now_ms: u64,
    ) -> Self {
        let mut sum = Running::default();
        for (key, object) in sources {
            sum.add(&checksum::sha256(&[key.as_bytes()]));
            let version = object
                .map(|object| (object.fingerprint().to_le_bytes(), object.etag(now_ms)))
                .unwrap_or_default();
            sum.add(&checksum::sha256(&[&version.0, version.1.as_bytes()]));
        }
        Self(checksum::sha256_16(&[&sum.sum()]))
    }

    /// A drop changes the job, so the next caller does not wait for a result that will be refused.
    pub fn job(self, result: &IndexKey, last_drop: LastDrop) -> ComputationId {
        ComputationId(checksum::sha256_u64(&[&self.0, result.as_bytes()]) ^ last_drop.0)
    }

    /// The content type under which a result is stored. So a result stays an ordinary value, also
    /// in exports and backups.
    pub fn mark(self, content_type: &str) -> String {
        let content_type = if content_type.is_empty() {
            "application/octet-stream"
        } else {
            content_type
        };
        format!("{content_type}{PARAMETER}{}", codec::hex(&self.0))
    }

    /// Reverses [`Self::mark`]; none for a value that is no result of this state.
    pub fn unmark(self, stored: &str) -> Option<&str> {
        stored
            .strip_suffix(&codec::hex(&self.0))?
            .strip_suffix(PARAMETER)
    }
}

/// The right to store one result. Any node accepts it, because it is signed with the cluster's
/// secret.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ticket {
    /// The bucket and key of each source.
    pub sources: Vec<(String, Vec<u8>)>,
    pub state: SourcesDigest,
    /// None if the cluster had no [`DROPS_BUCKET`].
    pub last_drop: Option<LastDrop>,
}

impl Ticket {
    fn signature(secret: &HmacKey, result: &IndexKey, body: &[u8]) -> [u8; 16] {
        secret.mac_16(&[
            b"cache ticket",
            &checksum::sha256(&[result.as_bytes()]),
            body,
        ])
    }

    pub fn encode(&self, secret: &HmacKey, result: &IndexKey) -> String {
        let Self {
            sources,
            state,
            last_drop,
        } = self;
        let body = match last_drop {
            Some(last_drop) => codec::seal(2, b"", &(sources, state, last_drop)),
            None => codec::seal(1, b"", &(sources, state)),
        };
        codec::base64url(&[&body[..], &Self::signature(secret, result, &body)].concat())
    }

    /// `None` unless this cluster issued the ticket for this result.
    pub fn decode(text: &str, secret: &HmacKey, result: &IndexKey) -> Option<Self> {
        let bytes = codec::from_base64url(text)?;
        let (body, signature) = bytes.split_last_chunk::<16>()?;

        // Compared as numbers, so that the timing does not reveal how many bytes match.
        let is_authentic = u128::from_le_bytes(*signature)
            == u128::from_le_bytes(Self::signature(secret, result, body));

        let ticket = if let Ok((sources, state, last_drop)) = codec::unseal(2, b"", body) {
            Self {
                sources,
                state,
                last_drop: Some(last_drop),
            }
        } else {
            let (sources, state) = codec::unseal(1, b"", body).ok()?;
            Self {
                sources,
                state,
                last_drop: None,
            }
        };
        is_authentic.then_some(ticket)
    }
}

/// A request to the owner of a lease. The response is whether the lease was free. Variants are
/// appended, never reordered.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Ask {
    Take,
    Peek,
    /// Waits until the lease is released, or for a short time. It does not take the lease, so the
    /// caller may give up meanwhile.
    Await,
    Release,
}

/// The running computations of the results whose first live owner is this node.
#[derive(Debug, Default)]
pub struct Leases {
    until_ms: BTreeMap<ComputationId, u64>,
    /// Ordered by expiry, including released leases.
    ends: VecDeque<(ComputationId, u64)>,
}

impl Leases {
    /// Returns whether the lease was free.
    pub fn ask(&mut self, job: ComputationId, ask: Ask, now_ms: u64) -> bool {
        while let Some(&(old, until_ms)) = self.ends.front()
            && (until_ms <= now_ms || self.ends.len() > LEASES_MAX)
        {
            self.ends.pop_front();
            if self.until_ms.get(&old) == Some(&until_ms) {
                self.until_ms.remove(&old);
            }
        }

        let is_free = !self.until_ms.contains_key(&job);
        match ask {
            Ask::Take if is_free => {
                self.until_ms.insert(job, now_ms + LEASE_MS);
                self.ends.push_back((job, now_ms + LEASE_MS));
            }
            Ask::Release => drop(self.until_ms.remove(&job)),
            Ask::Take | Ask::Peek | Ask::Await => {}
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

    fn place(key: &str) -> IndexKey {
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
    fn every_change_of_a_source_changes_the_state() {
        let value = |counter| {
            object(
                counter,
                Content::Value {
                    content_type: String::new(),
                    body: codec::Blob::default(),
                },
            )
        };
        let state = |key, object: Option<Object>, now_ms| {
            SourcesDigest::of([(&place(key), object.as_ref())].into_iter(), now_ms)
        };
        let all = [
            state("a", None, 0),
            state("b", None, 0),
            state("a", Some(value(1)), 0),
            state("a", Some(value(2)), 0),
            state("a", Some(value(2)), 10),
            state("a", Some(object(3, Content::Tombstone)), 0),
        ];
        assert!(
            all.iter()
                .all(|one| all.iter().filter(|other| *other == one).count() == 1)
        );
        assert_eq!(state("a", Some(value(1)), 9), all[2]);
    }

    #[test]
    fn a_mark_has_golden_text_and_fits_only_its_state() {
        let marked = SourcesDigest([1; 16]).mark("text/csv");
        assert_eq!(
            marked,
            "text/csv; ringfort-sources=01010101010101010101010101010101"
        );
        assert_eq!(
            (
                SourcesDigest([1; 16]).unmark(&marked),
                SourcesDigest([2; 16]).unmark(&marked)
            ),
            (Some("text/csv"), None)
        );
        assert!(
            crate::kv::object::check_content_type(
                &SourcesDigest([1; 16]).mark(&"x".repeat(CONTENT_TYPE_BYTES_MAX))
            )
            .is_ok()
        );
    }

    #[test]
    fn a_ticket_fits_one_result_of_one_cluster() {
        let secret = HmacKey::new(&[1; 32]);
        let older = Ticket {
            sources: vec![("b".into(), "k".into())],
            state: SourcesDigest([7; 16]),
            last_drop: None,
        };
        assert_eq!(
            Ticket::decode(&older.encode(&secret, &place("a")), &secret, &place("a")).as_ref(),
            Some(&older)
        );
        let ticket = Ticket {
            last_drop: Some(LastDrop(9)),
            ..older
        };
        let text = ticket.encode(&secret, &place("a"));
        assert_eq!(Ticket::decode(&text, &secret, &place("a")), Some(ticket));
        assert_eq!(Ticket::decode(&text, &secret, &place("b")), None);
        assert_eq!(
            Ticket::decode(&text, &HmacKey::new(&[2; 32]), &place("a")),
            None
        );
        assert_eq!(Ticket::decode(&text[4..], &secret, &place("a")), None);
    }

    #[test]
    fn one_caller_has_a_lease_until_it_is_released_or_over() {
        let mut leases = Leases::default();
        let job = ComputationId(1);
        assert!(leases.ask(job, Ask::Peek, 0));
        assert!(leases.ask(job, Ask::Take, 0));
        assert!(leases.ask(ComputationId(2), Ask::Take, 0));
        assert!(!leases.ask(job, Ask::Take, 1));
        leases.ask(job, Ask::Release, 2);
        assert!(leases.ask(job, Ask::Take, 5));
        assert!(
            !leases.ask(job, Ask::Take, LEASE_MS + 4),
            "the end of the first lease is not that of the second"
        );
        assert!(leases.ask(job, Ask::Take, LEASE_MS + 5));
        assert_eq!(leases.until_ms.len(), 1);
    }
}
