//! Tracks causality with dotted version vectors. A *dot* identifies one write, and a *context* is a
//! set of dots that a client or replica has seen. The module `kv::object` uses dots and contexts to
//! decide which values a write replaces.
//!
//! Source: Preguiça et al. 2010, "Dotted Version Vectors"; Almeida et al. 2014.

use serde::{Deserialize, Serialize};
use smallvec::SmallVec;

use crate::mutant::Mutant;
use ringfort_base::id::{BucketId, Incarnation, NodeId};

pub mod token;

/// The author of a write: one incarnation of one node. Each start of the node begins a new
/// incarnation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Actor {
    pub node: NodeId,
    pub incarnation: Incarnation,
}

impl Actor {
    /// Derives a separate actor for the writes to `bucket`, so that a recreated bucket never
    /// repeats a key's old dots.
    ///
    /// Write counters are per partition, and a recreated bucket's new id can move a key to a
    /// partition with a lower counter. Without a separate actor, a new write could then reuse an
    /// old dot, and so repeat an ETag. The write could even be lost: a merge with another cluster's
    /// copy of the old key would treat the write as already replaced, and discard it.
    #[must_use]
    pub fn in_bucket(self, bucket: BucketId) -> Self {
        if Mutant::OneActorForAllBuckets.is_on() {
            return self;
        }
        // Multiplying by an odd number is a bijection, so each bucket gets a different offset.
        let offset = u64::from(bucket.0).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        Self {
            incarnation: Incarnation(self.incarnation.0.wrapping_add(offset)),
            ..self
        }
    }
}

/// Identifies one write. `counter` numbers the actor's writes to the key's partition, from 1. No
/// dot is issued twice.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Dot {
    pub actor: Actor,
    pub counter: u64,
}

/// The highest known counter of each actor. Sorted by actor, without zero counters.
#[derive(Debug, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
pub struct VersionVector(SmallVec<(Actor, u64), 3>);

impl Clone for VersionVector {
    /// Copies the entries in bulk. The derived `clone` would copy them one by one, which is slower.
    fn clone(&self) -> Self {
        Self(SmallVec::from(self.0.as_slice()))
    }
}

impl VersionVector {
    pub fn new() -> Self {
        Self::default()
    }

    pub fn counter(&self, actor: Actor) -> u64 {
        let search_result = self.0.binary_search_by_key(&actor, |(actor, _)| *actor);
        search_result
            .ok()
            .and_then(|index| self.0.get(index))
            .map_or(0, |(_, counter)| *counter)
    }

    pub fn covers(&self, dot: Dot) -> bool {
        self.counter(dot.actor) >= dot.counter
    }

    /// Adds a write and all earlier writes of its actor.
    pub fn add(&mut self, dot: Dot) {
        match self.0.binary_search_by_key(&dot.actor, |(actor, _)| *actor) {
            Ok(index) => {
                if let Some((_, counter)) = self.0.get_mut(index) {
                    *counter = dot.counter.max(*counter);
                }
            }
            Err(index) => self.0.insert(index, (dot.actor, dot.counter)),
        }
    }

    pub fn merge(&mut self, other: &Self) {
        for (actor, counter) in &other.0 {
            self.add(Dot {
                actor: *actor,
                counter: *counter,
            });
        }
    }

    fn is_canonical(&self) -> bool {
        self.0.iter().all(|(_, counter)| *counter > 0)
            && self
                .0
                .windows(2)
                .all(|pair| matches!(pair, [a, b] if a.0 < b.0))
    }
}

/// The set of writes to one key that a client or replica has seen: a version vector plus single
/// dots.
///
/// A client that wrote without reading has seen its own write, but not the earlier writes of the
/// same actor. A version vector cannot express that. Without single dots, the client's next write
/// would replace values that it never read.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
pub struct Context {
    /// One *run* for each actor: the actor's consecutive writes from 1 up to a counter.
    runs: VersionVector,
    /// The dots that `runs` does not cover, sorted.
    single_dots: Vec<Dot>,
}

impl Context {
    pub fn new() -> Self {
        Self::default()
    }

    pub fn covers(&self, dot: Dot) -> bool {
        self.runs.covers(dot) || self.single_dots.binary_search(&dot).is_ok()
    }

    /// The number of runs and single dots.
    pub fn entry_count(&self) -> usize {
        self.runs.0.len() + self.single_dots.len()
    }

    /// Adds `dot` and all earlier dots of its actor. Call this only if all of those writes have
    /// been seen. That is always true when an actor adds the dot of its own new write.
    pub fn add_run(&mut self, dot: Dot) {
        self.runs.add(dot);
        self.single_dots
            .retain(|single_dot| !self.runs.covers(*single_dot));
    }

    /// The last write in the run of an actor.
    pub fn last_dot_of_run(&self, actor: Actor) -> Dot {
        Dot {
            actor,
            counter: self.runs.counter(actor),
        }
    }

    /// The sum of the counters of all runs. It grows whenever the runs cover more writes.
    pub fn counter_sum(&self) -> u64 {
        self.runs
            .0
            .iter()
            .fold(0, |sum, (_, counter)| sum.saturating_add(*counter))
    }

    /// Adds only this write.
    pub fn add(&mut self, dot: Dot) {
        if !self.covers(dot)
            && let Err(index) = self.single_dots.binary_search(&dot)
        {
            self.single_dots.insert(index, dot);
        }
    }

    pub fn merge(&mut self, other: &Self) {
        self.runs.merge(&other.runs);
        self.single_dots
            .retain(|single_dot| !self.runs.covers(*single_dot));
        for dot in &other.single_dots {
            self.add(*dot);
        }
    }

    /// Whether this context covers every write that `other` covers. Only a run can cover a run of
    /// `other`, because single dots may have gaps.
    pub fn includes(&self, other: &Self) -> bool {
        let includes_run = |(actor, counter): &(Actor, u64)| self.runs.counter(*actor) >= *counter;
        other.single_dots.iter().all(|dot| self.covers(*dot))
            && other.runs.0.iter().all(includes_run)
    }

    /// Returns a context with the same runs, and with `dots` as its only single dots.
    pub fn with_single_dots(&self, dots: impl IntoIterator<Item = Dot>) -> Self {
        let mut context = Self {
            runs: self.runs.clone(),
            single_dots: Vec::new(),
        };
        for dot in dots {
            context.add(dot);
        }
        context
    }

    /// Whether a decoded context is well-formed: sorted, without zero counters, and without a
    /// single dot that a run covers.
    pub fn is_canonical(&self) -> bool {
        let is_sorted = self
            .single_dots
            .windows(2)
            .all(|pair| matches!(pair, [a, b] if a < b));
        self.runs.is_canonical()
            && is_sorted
            && self
                .single_dots
                .iter()
                .all(|dot| dot.counter > 0 && !self.runs.covers(*dot))
    }
}
