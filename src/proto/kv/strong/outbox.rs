//! The outbox holds the versions of a strongly consistent key that may not be in the change log
//! yet. Sinks deliver the changes in that log to other systems (ADR 40). Logging a version when a
//! replica accepts it would deliver writes that Paxos never chooses. Logging it only after the
//! response to the client would lose versions in a crash. So the outbox is part of the state that
//! Paxos agrees on.
//!
//! 1. A write appends its version to the outbox, if the bucket has a sink according to the
//!    proposer's view of the cluster.
//! 2. When Paxos has chosen the write, the writing node answers the client, logs the version, and
//!    proposes a [`Trim`].
//! 3. If a version stays in a replica's outbox for long, that replica logs and trims it. The
//!    replica logs the state that a majority has chosen, never its own copy.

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

/// A proposal to remove the versions that are in the change log. The default value removes nothing,
/// and so only reads the outbox.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Trim {
    pub logged_dots: Vec<Dot>,
    /// The newest sink for which those versions are logged.
    pub newest_sink: Option<SinkId>,
}

pub(super) fn is_outbox_entry(sibling: &Sibling) -> bool {
    sibling.expires_ms == STORED_EXPIRY_MS
}

/// Whether the object is the Paxos state (cell) of a strongly consistent key with a non-empty
/// outbox, and so must not be purged. The object may come from any kind of bucket.
pub fn has_entries(object: &Object) -> bool {
    object.siblings.iter().skip(2).any(is_outbox_entry) && !Mutant::PurgeWithAnOutbox.is_on()
}

impl Outbox {
    /// Reads the outbox from the siblings that follow a cell's ballots.
    pub(super) fn of(siblings: &[Sibling], value: Option<&Sibling>) -> Self {
        let restore_version = |stored: &Sibling| Sibling {
            expires_ms: None,
            ..value
                .filter(|value| value.dot == stored.dot)
                .unwrap_or(stored)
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

    /// Converts the versions to their stored form. `value_dot` identifies the cell's current value,
    /// whose body is not stored a second time.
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

    /// Whether the outbox has no room. The size limit ensures that the cell still fits into one
    /// journal record after one more version of any size.
    pub(crate) fn is_full(&self) -> bool {
        let bytes: usize = self
            .0
            .iter()
            .filter_map(|version| version.live_value(0))
            .map(|(_, body)| body.0.len())
            .sum();
        self.0.len() >= VERSIONS_MAX || bytes > VALUE_BYTES_MAX
    }

    /// Removes the logged versions. `newest_sink` is the newest sink that the proposal knows. A
    /// trim for an older sink is ignored, because the newest sink may lack those versions.
    pub(crate) fn trim(&mut self, trim: &Trim, newest_sink: Option<SinkId>) {
        if trim.newest_sink >= newest_sink {
            self.0.retain(|version| {
                !trim.logged_dots.contains(&version.dot) && !Mutant::TrimWhatIsNotLogged.is_on()
            });
        }
    }
}
