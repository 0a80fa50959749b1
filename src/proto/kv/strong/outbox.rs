//! The versions of a strong key that its sinks may lack (ADR 40). Logging when an owner accepts
//! would deliver writes that are never chosen, and logging only after the answer would lose some in
//! a crash. So the outbox is part of the state.
//!
//! 1. A write appends its version, if the view that gave the proposal its epoch has a sink for the
//!    bucket.
//! 2. When that is chosen, the writing node answers, logs the version, and proposes a [`Trim`].
//! 3. An owner whose copy keeps a version for long does the same. It logs what a majority has
//!    chosen, never its own copy.

use serde::{Deserialize, Serialize};

use crate::kv::causal::Dot;
use crate::kv::object::{Content, Object, Sibling};
use crate::mutant::Mutant;
use crate::sink_id::SinkId;
use ringfort_base::limits::VALUE_BYTES_MAX;

pub const VERSIONS_MAX: usize = 256;
/// A stored version expired at this time, so no read, list or index takes it for a value.
const STORED_EXPIRY_MS: Option<u64> = Some(0);

/// The oldest version comes first.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Outbox(pub Vec<Sibling>);

/// Removes versions that are in the log. The default only reads the outbox.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Trim {
    pub logged: Vec<Dot>,
    /// The newest sink for which they are logged.
    pub sink: Option<SinkId>,
}

pub(super) fn is_stored(sibling: &Sibling) -> bool {
    sibling.expires_ms == STORED_EXPIRY_MS
}

/// Whether an object of any kind is a cell that must stay for its outbox.
pub fn keeps(object: &Object) -> bool {
    object.siblings.iter().skip(2).any(is_stored) && !Mutant::PurgeWithAnOutbox.is_on()
}

impl Outbox {
    /// Reads the outbox from the siblings that follow a cell's ballots.
    pub(super) fn of(siblings: &[Sibling], value: Option<&Sibling>) -> Self {
        let version = |stored: &Sibling| Sibling {
            expires_ms: None,
            ..value
                .filter(|value| value.dot == stored.dot)
                .unwrap_or(stored)
                .clone()
        };
        Self(
            siblings
                .iter()
                .filter(|sibling| is_stored(sibling))
                .map(version)
                .collect(),
        )
    }

    /// Converts the versions to their stored form. The body of the cell's `value` is not stored
    /// twice.
    pub(super) fn into_stored(self, value: Option<Dot>) -> impl Iterator<Item = Sibling> {
        self.0.into_iter().map(move |version| {
            let content = if Some(version.dot) == value {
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

    /// Whether the outbox has no room. With one more version of any size, the cell must still fit
    /// into a record of the journal.
    pub(crate) fn is_full(&self) -> bool {
        let bytes: usize = self
            .0
            .iter()
            .filter_map(|version| version.live(0))
            .map(|(_, body)| body.0.len())
            .sum();
        self.0.len() >= VERSIONS_MAX || bytes > VALUE_BYTES_MAX
    }

    /// Removes the logged versions. `sink` is the newest sink that the proposal knows. A trim for
    /// an older sink is ignored, because the newest may lack those versions.
    pub(crate) fn trim(&mut self, trim: &Trim, sink: Option<SinkId>) {
        if trim.sink >= sink {
            self.0.retain(|version| {
                !trim.logged.contains(&version.dot) && !Mutant::TrimWhatIsNotLogged.is_on()
            });
        }
    }
}
