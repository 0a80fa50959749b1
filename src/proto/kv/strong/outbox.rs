//! A transactional outbox for a strongly consistent key. It holds the key's written versions that
//! may not be in the change log yet. *Sinks* deliver the change log to external systems
//! (`docs/internals/adr/0040-queues-and-outboxes.md`).
//!
//! The outbox is part of the key's *cell*, the state that the replicas agree on through Paxos.
//! Without the outbox, there would be no safe moment to log a version. A version logged in the
//! accept phase might never be chosen. A version logged after it is chosen would be missed if the
//! node crashed in between.
//!
//! 1. A write appends its version to the outbox, if the proposer knows of a sink on the bucket.
//! 2. When Paxos has chosen the write, the writing node answers the client, logs the version, and
//!    proposes a [`Trim`].
//! 3. If a version stays in a replica's outbox for too long, that replica logs the version and
//!    proposes the trim. It first reads the outbox through Paxos, because its local copy may never
//!    have been chosen.

use serde::{Deserialize, Serialize};

use crate::kv::causal::Dot;
use crate::kv::object::{Content, Object, Sibling};
use crate::mutant::Mutant;
use crate::sink_id::SinkId;
use ringfort_base::limits::VALUE_BYTES_MAX;

pub const VERSIONS_MAX: usize = 256;
/// Versions in the outbox are stored as expired at time 0, so that no read, list or index mistakes
/// them for values.
const STORED_EXPIRY_MS: Option<u64> = Some(0);

/// The versions that may not be logged yet, oldest first.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Outbox(pub Vec<Sibling>);

/// A Paxos proposal that removes already logged versions from the outbox. `Trim::default()` removes
/// nothing, and is used to read the outbox.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Trim {
    pub logged_dots: Vec<Dot>,
    /// The bucket's most recently created sink at the time when the versions were logged.
    pub newest_sink: Option<SinkId>,
}

pub(super) fn is_outbox_entry(sibling: &Sibling) -> bool {
    sibling.expires_ms == STORED_EXPIRY_MS
}

/// Whether the object is a cell with a non-empty outbox. Such an object must not be purged (removed
/// from disk). It is safe to pass an object from any kind of bucket.
pub fn has_entries(object: &Object) -> bool {
    object.siblings.iter().skip(2).any(is_outbox_entry) && !Mutant::PurgeWithAnOutbox.is_on()
}

impl Outbox {
    /// Decodes the outbox. `siblings` are the stored cell's siblings after the two that hold its
    /// ballots. `value` is the cell's current value.
    pub(super) fn from_siblings(siblings: &[Sibling], value: Option<&Sibling>) -> Self {
        let restore_version = |stored_version: &Sibling| Sibling {
            expires_ms: None,
            ..value
                .filter(|value| value.dot == stored_version.dot)
                .unwrap_or(stored_version)
                .clone()
        };
        Self(
            siblings
                .iter()
                .filter(|sibling| is_outbox_entry(sibling))
                .map(restore_version)
                .collect(),
        )
    }

    /// Converts the versions to their stored form. `value_dot` identifies the cell's current value.
    /// That version is stored without its body, because the cell already holds the body.
    pub(super) fn into_stored(self, value_dot: Option<Dot>) -> impl Iterator<Item = Sibling> {
        self.0.into_iter().map(move |version| {
            let content = if Some(version.dot) == value_dot {
                Content::Tombstone
            } else {
                version.content
            };
            Sibling {
                expires_ms: STORED_EXPIRY_MS,
                content,
                ..version
            }
        })
    }

    /// Whether the outbox has reached its limit on versions or bytes. If it has not, the cell can
    /// take one more version of any size and still fit into one record of the write-ahead log.
    pub(crate) fn is_full(&self) -> bool {
        let total_bytes: usize = self
            .0
            .iter()
            .filter_map(|version| version.live_value(0))
            .map(|(_, body)| body.0.len())
            .sum();
        self.0.len() >= VERSIONS_MAX || total_bytes > VALUE_BYTES_MAX
    }

    /// Removes the versions that `trim` lists as logged. Does nothing if a sink has been created
    /// since they were logged, because that sink might never receive those log entries.
    /// `newest_sink` is the most recently created of the bucket's current sinks.
    pub(crate) fn trim(&mut self, trim: &Trim, newest_sink: Option<SinkId>) {
        if trim.newest_sink >= newest_sink {
            self.0.retain(|version| {
                !trim.logged_dots.contains(&version.dot) && !Mutant::TrimUnloggedVersions.is_on()
            });
        }
    }
}
