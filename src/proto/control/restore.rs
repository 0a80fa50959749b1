//! Records unfinished restores in the control state, and decides whether a restore may start.
//!
//! A restore closes its buckets before it creates them, and opens each when its values are on disk.
//! So a closed bucket holds no acknowledged write, and the next attempt may empty it. The exception
//! is in [`super::replace`].
//!
//! The record is a hidden, empty bucket, because every release can store and replicate one. Its
//! first column names the attempt (`NODE/NUMBER`), and the others name the closed buckets. Once
//! some are open, a column `=TIME` names the backup.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::applied::Applied;
use crate::control::copy::RestoredCopy;
use crate::control::{Bucket, Command, State};
use crate::refusal::{Reason, Refused};
use crate::restore_marker::{MARKER_PREFIX, is_marker};
use ringfort_base::checksum;
use ringfort_base::id::NodeId;
use ringfort_base::limits::BUCKETS_MAX;

const WHOLE: &str = "all";
/// Begins the column with the backup's time. No bucket name begins with this character.
const OPENED_FROM: char = '=';

/// One run of a restore.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attempt {
    pub node: NodeId,
    pub number: u64,
}

/// A restore that runs or was interrupted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Unfinished {
    /// The name of the bucket that records it.
    pub marker: String,
    /// The latest attempt; `None` between the two commands that create the record.
    pub attempt: Option<Attempt>,
    /// The buckets that refuse reads and writes, whether they exist yet or not.
    pub closed: BTreeSet<String>,
    /// The time of the backup, once its definitions and its first buckets are in service.
    pub opened_from: Option<String>,
}

/// Needs format level 4. Stored in the control journal: variants are appended, never reordered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum RestoreCommand {
    /// Makes the cluster a copy. See [`super::copy`].
    MarkCopy(RestoredCopy),
    /// Lets a copy replace the site.
    Promote,
    /// Ends this restore in place, unless its record has changed. See [`super::replace`].
    ReplaceBucket(Box<Unfinished>),
}

impl RestoreCommand {
    /// The audit text.
    pub(super) fn describe(&self) -> String {
        match self {
            Self::MarkCopy(copy) => format!(
                "makes this cluster a copy of cluster {}",
                copy.cluster.escape_debug()
            ),
            Self::Promote => "promotes the restored copy, which replaces the site".to_owned(),
            Self::ReplaceBucket(restore) => {
                format!(
                    "replaces the content of bucket {} with that of a backup",
                    quoted(restore.replaced())
                )
            }
        }
    }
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
    #[error(
        "this cluster has buckets already: {0}; restore one bucket (`--bucket`), or all of it into a new cluster"
    )]
    NotEmpty(String),
    #[error(
        "there is a bucket `{0}` already; replace its content (`--replace`), or restore it under another name (`--as`)"
    )]
    Taken(String),
    #[error(
        "bucket `{0}` belongs to another unfinished restore; finish that one, or remove the bucket"
    )]
    OtherRestore(String),
    #[error(
        "the backup of {0} is partly restored and in service; let it finish or repeat it with that file, or remove the closed buckets and \
         restore each with `--bucket`"
    )]
    OtherBackup(String),
    #[error("the cluster would have more than {BUCKETS_MAX} buckets; remove some first")]
    TooManyBuckets,
}

/// The marker of a restore into this bucket, or of a whole backup. The same command finds the same
/// marker.
pub fn marker_of(bucket: Option<&str>) -> String {
    match bucket {
        None => format!("{MARKER_PREFIX}{WHOLE}"),
        Some(bucket) => format!(
            "{MARKER_PREFIX}{:016x}",
            checksum::sha256_u64(&[bucket.as_bytes()])
        ),
    }
}

/// Lists the first few names for a message.
pub fn quoted<'n>(names: impl IntoIterator<Item = &'n String>) -> String {
    let mut names = names.into_iter();
    let first = names
        .by_ref()
        .take(20)
        .map(|name| format!("`{name}`"))
        .collect::<Vec<_>>()
        .join(", ");
    match names.count() {
        0 => first,
        more => format!("{first} and {more} more"),
    }
}

impl Unfinished {
    fn read(marker: &str, bucket: &Bucket) -> Self {
        let attempt = bucket.columns.first().and_then(|first| {
            let (node, number) = first.split_once('/')?;
            Some(Attempt {
                node: NodeId(node.parse().ok()?),
                number: number.parse().ok()?,
            })
        });

        let others = || bucket.columns.iter().skip(1);
        Self {
            marker: marker.to_owned(),
            attempt,
            closed: others()
                .filter(|column| !column.starts_with(OPENED_FROM))
                .cloned()
                .collect(),
            opened_from: others()
                .find_map(|column| column.strip_prefix(OPENED_FROM))
                .map(str::to_owned),
        }
    }

    fn columns(&self) -> Vec<String> {
        let attempt = self
            .attempt
            .map(|Attempt { node, number }| format!("{node}/{number}"))
            .unwrap_or_default();
        let opened_from = self
            .opened_from
            .as_ref()
            .map(|time| format!("{OPENED_FROM}{time}"));
        std::iter::once(attempt)
            .chain(opened_from)
            .chain(self.closed.iter().cloned())
            .collect()
    }

    /// Stores this record in place of `old`. The command fails after any change, because a stale
    /// record would close a bucket that has been opened since.
    pub fn replacing(self, old: &Self) -> Command {
        Command::UpdateRestore {
            old: Box::new(old.clone()),
            new: Box::new(self),
        }
    }

    /// Keeps only some buckets closed, and ends the restore if none is left.
    pub fn retaining(&self, stays_closed: impl FnMut(&String) -> bool) -> Command {
        let mut rest = self.clone();
        rest.closed.retain(stays_closed);
        // A bucket that was to be replaced opens again when its staging bucket is given up.
        if rest.closed.iter().all(|name| Some(name) == self.replaced()) {
            Command::RemoveBucket { name: rest.marker }
        } else {
            rest.replacing(self)
        }
    }
}

impl State {
    /// The buckets that users see.
    pub fn visible_buckets(&self) -> impl Iterator<Item = (&String, &Bucket)> {
        self.user_buckets().filter(|(name, _)| !is_marker(name))
    }

    pub fn unfinished_restores(&self) -> impl Iterator<Item = Unfinished> {
        let markers = self
            .buckets
            .range(MARKER_PREFIX.to_owned()..)
            .take_while(|(name, _)| is_marker(name));
        markers.map(|(name, bucket)| Unfinished::read(name, bucket))
    }

    pub fn unfinished_restore(&self, marker: &str) -> Option<Unfinished> {
        self.buckets
            .get(marker)
            .map(|bucket| Unfinished::read(marker, bucket))
    }

    pub fn has_closed_buckets(&self) -> bool {
        self.unfinished_restores()
            .any(|restore| !restore.closed.is_empty())
    }

    pub(super) fn is_closed_by_restore(&self, bucket: &str) -> bool {
        self.unfinished_restores()
            .any(|restore| restore.closed.contains(bucket))
    }

    /// Whether the restore of a whole backup still keeps buckets closed.
    pub fn is_being_restored(&self) -> bool {
        self.unfinished_restore(&marker_of(None))
            .is_some_and(|restore| !restore.closed.is_empty())
    }

    /// Whether the restore of a whole backup has yet to open its objects and queues.
    pub fn awaits_first_buckets(&self) -> bool {
        self.unfinished_restore(&marker_of(None))
            .is_some_and(|restore| !restore.closed.is_empty() && restore.opened_from.is_none())
    }

    pub(super) fn apply_to_restores(
        &mut self,
        command: RestoreCommand,
    ) -> Result<Applied, Refused> {
        let restored_copy = &mut self.sections.restored_copy;
        match command {
            RestoreCommand::MarkCopy(copy) => Ok(Applied::assign(restored_copy, Some(copy))),
            RestoreCommand::Promote => Ok(Applied::assign(restored_copy, None)),
            RestoreCommand::ReplaceBucket(restore) => self.replace_bucket(&restore),
        }
    }

    pub(super) fn update_restore(
        &mut self,
        old: &Unfinished,
        new: &Unfinished,
    ) -> Result<Applied, Refused> {
        if self.unfinished_restore(&new.marker).as_ref() != Some(old) {
            return Err(Reason::Conflict.because("the restore has changed meanwhile; try again"));
        }
        self.set_columns(new.marker.clone(), new.columns())
    }

    /// Decides how a restore with this marker may fill `targets` from the backup of the time
    /// `made`. Fails if it would replace or mix with existing data.
    pub fn plan_restore(
        &self,
        marker: &str,
        made: &str,
        targets: &BTreeSet<String>,
    ) -> Result<Start, Obstacle> {
        if let Some(earlier) = self.unfinished_restore(marker)
            && let Some(opened_from) = earlier.opened_from.clone()
        {
            return if opened_from == made {
                Ok(Start::Again(earlier))
            } else {
                Err(Obstacle::OtherBackup(opened_from))
            };
        }

        for other in self
            .unfinished_restores()
            .filter(|other| other.marker != marker)
        {
            if let Some(name) = other.closed.intersection(targets).next() {
                return Err(Obstacle::OtherRestore(name.clone()));
            }
        }

        let earlier = self.unfinished_restore(marker);
        let is_open = |name: &&String| {
            earlier
                .as_ref()
                .is_none_or(|earlier| !earlier.closed.contains(*name))
        };
        let open: Vec<&String> = self
            .visible_buckets()
            .map(|(name, _)| name)
            .filter(is_open)
            .collect();

        // Buckets that were created after an interruption do not keep the restore from finishing.
        if marker == marker_of(None) && !open.is_empty() && !self.is_being_restored() {
            return Err(Obstacle::NotEmpty(quoted(open)));
        }
        if let Some(name) = open.into_iter().find(|name| targets.contains(*name)) {
            return Err(Obstacle::Taken(name.clone()));
        }

        let replaced = earlier.iter().filter_map(Unfinished::replaced).count();
        let total = self
            .user_buckets()
            .map(|(name, _)| name)
            .filter(is_open)
            .count()
            + replaced
            + targets.len();
        if total > BUCKETS_MAX {
            return Err(Obstacle::TooManyBuckets);
        }

        match earlier {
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
    use crate::control::State;
    use crate::control::tests::fixtures::{at_level, create_bucket, remove_bucket};
    use crate::kv::bucket::Kind;
    use crate::level::Level;
    use ringfort_base::id::NodeId;
    use ringfort_base::limits::BUCKETS_MAX;

    fn names(names: &[&str]) -> BTreeSet<String> {
        names.iter().map(|name| (*name).to_owned()).collect()
    }

    #[test]
    fn a_restore_takes_over_only_the_buckets_that_its_earlier_attempt_closed() {
        let mut state = State::default();
        let whole = marker_of(None);
        assert_eq!(
            state.plan_restore(&whole, "t1", &names(&["a", "b"])),
            Ok(Start::New)
        );
        let attempt = Some(Attempt {
            node: NodeId(2),
            number: 7,
        });
        let first = Unfinished {
            marker: whole.clone(),
            attempt,
            closed: names(&["a", "b"]),
            opened_from: None,
        };
        create_bucket(&mut state, &whole, Kind::Lww);
        state
            .apply(
                first
                    .clone()
                    .replacing(&state.unfinished_restore(&whole).unwrap()),
            )
            .unwrap();
        assert_eq!(
            state.buckets["ringfort.unfinished-restore.all"].columns,
            ["2/7", "a", "b"],
            "the stored form"
        );
        create_bucket(&mut state, "a", Kind::Lww);
        create_bucket(&mut state, "later", Kind::Lww);
        assert_eq!(state.visible_buckets().count(), 2);
        assert_eq!(
            state.plan_restore(&whole, "t1", &first.closed),
            Ok(Start::Again(first.clone()))
        );
        assert_eq!(
            state.plan_restore(&whole, "t1", &names(&["a", "later"])),
            Err(Obstacle::Taken("later".into()))
        );
        assert_eq!(
            state.plan_restore(&marker_of(Some("b")), "t1", &names(&["b"])),
            Err(Obstacle::OtherRestore("b".into()))
        );
        assert_eq!(
            state.plan_restore(&marker_of(Some("c")), "t1", &names(&["c"])),
            Ok(Start::New)
        );

        state.apply(remove_bucket(&whole)).unwrap();
        assert!(
            state.apply(first.clone().replacing(&first)).is_err(),
            "a late attempt cannot close the buckets again"
        );
        assert_eq!(
            state.plan_restore(&whole, "t1", &first.closed),
            Err(Obstacle::NotEmpty("`a`, `later`".into()))
        );
    }

    #[test]
    fn an_opened_bucket_is_never_closed_again_and_the_rest_needs_the_same_backup() {
        let mut state = at_level(Level::OLDEST);
        let whole = marker_of(None);
        create_bucket(&mut state, &whole, Kind::Lww);
        let empty = state.unfinished_restore(&whole).unwrap();
        let closed = Unfinished {
            closed: names(&["a", "b", "c"]),
            ..empty.clone()
        };
        state.apply(closed.clone().replacing(&empty)).unwrap();
        assert!(state.is_app_held());

        let opened = Unfinished {
            closed: names(&["b", "c"]),
            opened_from: Some("t1".into()),
            ..empty
        };
        state.apply(opened.clone().replacing(&closed)).unwrap();
        assert_eq!(
            state.buckets[&whole].columns,
            ["", "=t1", "b", "c"],
            "the stored form"
        );
        assert!(!state.is_app_held());
        assert!(state.is_being_restored());

        assert!(state.apply(closed.retaining(|name| name != "c")).is_err());
        assert_eq!(
            state.plan_restore(&whole, "t1", &closed.closed),
            Ok(Start::Again(opened))
        );
        assert_eq!(
            state.plan_restore(&whole, "t2", &closed.closed),
            Err(Obstacle::OtherBackup("t1".into()))
        );
    }

    #[test]
    fn a_backup_with_the_most_buckets_still_fits() {
        let plan = |count| {
            State::default().plan_restore(
                &marker_of(None),
                "t1",
                &(0..count).map(|n| format!("b{n}")).collect(),
            )
        };
        assert_eq!(plan(BUCKETS_MAX - 1), Ok(Start::New));
        assert_eq!(plan(BUCKETS_MAX), Ok(Start::Unrecorded));
        assert_eq!(plan(BUCKETS_MAX + 1), Err(Obstacle::TooManyBuckets));
    }
}
