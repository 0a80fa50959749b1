//! Records unfinished restores in the control state, and decides whether a restore may start.
//!
//! A restore closes its buckets before it creates them, and opens them when all values are on disk. So a closed bucket
//! holds no acknowledged write, and the next attempt may empty it.
//!
//! The record is a hidden, empty bucket, because every release can store and replicate one. Its first column names the
//! attempt (`NODE/NUMBER`), and the others name the closed buckets.

use std::collections::BTreeSet;

use crate::control::{Bucket, Command, State};
use ringfort_base::checksum;
use ringfort_base::id::NodeId;
use ringfort_base::limits::BUCKETS_MAX;

const MARKER_PREFIX: &str = "ringfort.unfinished-restore.";
const WHOLE: &str = "all";

/// One run of a restore.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Attempt {
    pub node: NodeId,
    pub number: u64,
}

/// A restore that runs or was interrupted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Unfinished {
    /// The name of the bucket that records it.
    pub marker: String,
    /// The latest attempt; `None` between the two commands that create the record.
    pub attempt: Option<Attempt>,
    /// These refuse reads and writes, whether they exist yet or not.
    pub closed: BTreeSet<String>,
}

/// How a restore starts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Start {
    New,
    Again(Unfinished),
    /// The restore reaches the limit of buckets, which leaves no room for its record.
    Unrecorded,
}

/// Why a restore does not start.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Obstacle {
    #[error("this cluster has buckets already: {0}; restore one bucket (`--bucket`), or all of it into a new cluster")]
    NotEmpty(String),
    #[error("there is a bucket `{0}` already; restore it under another name (`--as`)")]
    Taken(String),
    #[error("bucket `{0}` belongs to another unfinished restore; finish that one, or remove the bucket")]
    OtherRestore(String),
    #[error("the cluster would have more than {BUCKETS_MAX} buckets; remove some first")]
    TooManyBuckets,
}

/// The marker of a restore into this bucket, or of a whole backup. The same command finds the same marker.
#[must_use]
pub fn marker_of(bucket: Option<&str>) -> String {
    match bucket {
        None => format!("{MARKER_PREFIX}{WHOLE}"),
        Some(bucket) => format!("{MARKER_PREFIX}{:016x}", checksum::sha256_u64(&[bucket.as_bytes()])),
    }
}

#[must_use]
pub fn is_marker(bucket: &str) -> bool {
    bucket.starts_with(MARKER_PREFIX)
}

/// Lists the first few names for a message.
pub fn quoted<'n>(names: impl IntoIterator<Item = &'n String>) -> String {
    let mut names = names.into_iter();
    let first = names.by_ref().take(20).map(|name| format!("`{name}`")).collect::<Vec<_>>().join(", ");
    match names.count() {
        0 => first,
        more => format!("{first} and {more} more"),
    }
}

impl Unfinished {
    fn read(marker: &str, bucket: &Bucket) -> Self {
        let attempt = bucket.columns.first().and_then(|first| {
            let (node, number) = first.split_once('/')?;
            Some(Attempt { node: NodeId(node.parse().ok()?), number: number.parse().ok()? })
        });
        Self { marker: marker.to_owned(), attempt, closed: bucket.columns.iter().skip(1).cloned().collect() }
    }

    /// Stores this record. The command fails if the restore has finished meanwhile.
    #[must_use]
    pub fn save(&self) -> Command {
        let attempt = self.attempt.map(|Attempt { node, number }| format!("{node}/{number}")).unwrap_or_default();
        let columns = std::iter::once(attempt).chain(self.closed.iter().cloned()).collect();
        Command::SetColumns { bucket: self.marker.clone(), columns }
    }

    /// Takes one bucket out of the restore, and ends the restore with the last one.
    #[must_use]
    pub fn without(mut self, bucket: &str) -> Command {
        self.closed.remove(bucket);
        if self.closed.is_empty() { Command::RemoveBucket { name: self.marker } } else { self.save() }
    }
}

impl State {
    /// The buckets that users see.
    pub fn visible_buckets(&self) -> impl Iterator<Item = (&String, &Bucket)> {
        self.user_buckets().filter(|(name, _)| !is_marker(name))
    }

    pub fn unfinished_restores(&self) -> impl Iterator<Item = Unfinished> {
        let markers = self.buckets.range(MARKER_PREFIX.to_owned()..).take_while(|(name, _)| is_marker(name));
        markers.map(|(name, bucket)| Unfinished::read(name, bucket))
    }

    #[must_use]
    pub fn unfinished_restore(&self, marker: &str) -> Option<Unfinished> {
        self.buckets.get(marker).map(|bucket| Unfinished::read(marker, bucket))
    }

    /// Whether the restore of a whole backup still keeps buckets closed.
    #[must_use]
    pub fn is_being_restored(&self) -> bool {
        self.unfinished_restore(&marker_of(None)).is_some_and(|restore| !restore.closed.is_empty())
    }

    /// Decides how a restore with this marker may fill `targets`. Fails if it would replace or mix with existing data.
    pub fn plan_restore(&self, marker: &str, targets: &BTreeSet<String>) -> Result<Start, Obstacle> {
        for other in self.unfinished_restores().filter(|other| other.marker != marker) {
            if let Some(name) = other.closed.intersection(targets).next() {
                return Err(Obstacle::OtherRestore(name.clone()));
            }
        }
        let earlier = self.unfinished_restore(marker);
        let is_open = |name: &&String| earlier.as_ref().is_none_or(|earlier| !earlier.closed.contains(*name));
        let open: Vec<&String> = self.visible_buckets().map(|(name, _)| name).filter(is_open).collect();
        // Buckets that were created after an interruption do not keep the restore from finishing.
        if marker == marker_of(None) && !open.is_empty() && !self.is_being_restored() {
            return Err(Obstacle::NotEmpty(quoted(open)));
        }
        if let Some(name) = open.into_iter().find(|name| targets.contains(*name)) {
            return Err(Obstacle::Taken(name.clone()));
        }
        let total = self.user_buckets().map(|(name, _)| name).filter(is_open).count() + targets.len();
        match earlier {
            _ if total > BUCKETS_MAX => Err(Obstacle::TooManyBuckets),
            Some(earlier) => Ok(Start::Again(earlier)),
            None if total == BUCKETS_MAX => Ok(Start::Unrecorded),
            None => Ok(Start::New),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::{Attempt, Obstacle, Start, Unfinished, marker_of};
    use crate::control::{Command, State};
    use crate::kv::bucket::Definition;
    use ringfort_base::id::NodeId;
    use ringfort_base::limits::BUCKETS_MAX;

    fn names(names: &[&str]) -> BTreeSet<String> {
        names.iter().map(|name| (*name).to_owned()).collect()
    }

    fn create(state: &mut State, name: &str) {
        state.apply(Command::PutBucket { name: name.to_owned(), definition: Definition::default() }).unwrap();
    }

    #[test]
    fn a_restore_takes_over_only_the_buckets_that_its_earlier_attempt_closed() {
        let mut state = State::default();
        let whole = marker_of(None);
        assert_eq!(state.plan_restore(&whole, &names(&["a", "b"])), Ok(Start::New));
        let attempt = Some(Attempt { node: NodeId(2), number: 7 });
        let first = Unfinished { marker: whole.clone(), attempt, closed: names(&["a", "b"]) };
        create(&mut state, &whole);
        state.apply(first.save()).unwrap();
        assert_eq!(state.buckets["ringfort.unfinished-restore.all"].columns, ["2/7", "a", "b"], "the stored form");
        create(&mut state, "a");
        create(&mut state, "later");
        assert_eq!(state.visible_buckets().count(), 2);
        assert_eq!(state.plan_restore(&whole, &first.closed), Ok(Start::Again(first.clone())));
        assert_eq!(state.plan_restore(&whole, &names(&["a", "later"])), Err(Obstacle::Taken("later".into())));
        assert_eq!(state.plan_restore(&marker_of(Some("b")), &names(&["b"])), Err(Obstacle::OtherRestore("b".into())));
        assert_eq!(state.plan_restore(&marker_of(Some("c")), &names(&["c"])), Ok(Start::New));

        state.apply(Command::RemoveBucket { name: whole.clone() }).unwrap();
        assert!(state.apply(first.save()).is_err(), "a late attempt cannot close the buckets again");
        assert_eq!(state.plan_restore(&whole, &first.closed), Err(Obstacle::NotEmpty("`a`, `later`".into())));
    }

    #[test]
    fn a_backup_with_the_most_buckets_still_fits() {
        let plan =
            |count| State::default().plan_restore(&marker_of(None), &(0..count).map(|n| format!("b{n}")).collect());
        assert_eq!(plan(BUCKETS_MAX - 1), Ok(Start::New));
        assert_eq!(plan(BUCKETS_MAX), Ok(Start::Unrecorded));
        assert_eq!(plan(BUCKETS_MAX + 1), Err(Obstacle::TooManyBuckets));
    }
}
