//! Records unfinished restores from backups in the control state, and decides whether a restore may
//! start.
//!
//! A restore closes each target bucket to reads and writes, even before creating it. It opens the
//! bucket once the restored values are on disk. A closed bucket therefore holds no acknowledged
//! write, and the next attempt may empty it. The exception is an existing bucket that is being
//! replaced; see [`super::replace`].
//!
//! A restore is recorded as a hidden, empty bucket (the marker), because even older releases can
//! store and replicate a bucket. The marker's `csv_columns` hold the record, as in
//! `["2/7", "=TIME", "a", "b"]`:
//! - `2/7`: node 2 runs attempt number 7.
//! - `=TIME`: the backup's creation time. Present only once some buckets are open.
//! - `a`, `b`: the closed buckets.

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

const FULL_RESTORE_SUFFIX: &str = "all";
/// The prefix of the column that holds the backup's time. No bucket name begins with this
/// character.
const BACKUP_TIME_PREFIX: char = '=';

/// One attempt to run a restore.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attempt {
    pub node: NodeId,
    pub number: u64,
}

/// The record of a restore that is running or was interrupted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnfinishedRestore {
    /// The name of the hidden bucket that records this restore.
    pub marker: String,
    /// The latest attempt. `None` if the marker bucket was just created, and its columns are not
    /// set yet.
    pub attempt: Option<Attempt>,
    /// The buckets that refuse reads and writes, whether they exist yet or not.
    pub closed_buckets: BTreeSet<String>,
    /// The backup's creation time. `None` until the restore has applied the backup's definitions
    /// and opened its first buckets to clients.
    pub opened_backup_time: Option<String>,
}

/// A step of a restore. The cluster's format version (`FormatLevel`) must be at least 4 for these
/// commands.
///
/// The Raft log stores this enum by variant index, so add variants only at the end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum RestoreCommand {
    /// Marks the cluster as a restored copy, which contacts no external server. See
    /// [`super::copy`].
    MarkCopy(RestoredCopy),
    /// Turns a restored copy into a normal cluster, which takes the place of the original.
    Promote,
    /// Completes an in-place restore, unless its record has changed. See [`super::replace`].
    ReplaceBucket(Box<UnfinishedRestore>),
}

impl RestoreCommand {
    /// Describes the command for the audit log.
    pub(super) fn describe(&self) -> String {
        match self {
            Self::MarkCopy(copy) => format!(
                "makes this cluster a copy of cluster {}",
                copy.source_cluster_id.escape_debug()
            ),
            Self::Promote => "promotes the restored copy, which replaces the site".to_owned(),
            Self::ReplaceBucket(restore) => {
                format!(
                    "replaces the content of bucket {} with that of a backup",
                    quoted_list(restore.replaced_bucket())
                )
            }
        }
    }
}

/// How a restore starts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RestoreStart {
    New,
    /// Continues an earlier, interrupted attempt.
    Resume(UnfinishedRestore),
    /// Starts without recording the restore. The restore brings the cluster to exactly
    /// `BUCKETS_MAX` buckets, which leaves no room for the marker bucket.
    WithoutMarker,
}

/// Why a restore does not start.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RestoreRefusal {
    #[error(
        "this cluster has buckets already: {0}; restore one bucket (`--bucket`), or all of it into a new cluster"
    )]
    NotEmpty(String),
    #[error(
        "there is a bucket `{0}` already; replace its content (`--replace`), or restore it under another name (`--as`)"
    )]
    BucketExists(String),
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

/// Returns the name of the marker bucket for a restore into `bucket`. `None` stands for a full
/// restore. The name is deterministic, so a repeated restore finds the earlier attempt's record.
pub fn marker_bucket_name(bucket: Option<&str>) -> String {
    match bucket {
        None => format!("{MARKER_PREFIX}{FULL_RESTORE_SUFFIX}"),
        Some(bucket) => format!(
            "{MARKER_PREFIX}{:016x}",
            checksum::sha256_u64(&[bucket.as_bytes()])
        ),
    }
}

/// Formats up to 20 names for a message, each in backticks, and counts the rest.
pub fn quoted_list<'n>(names: impl IntoIterator<Item = &'n String>) -> String {
    let mut names = names.into_iter();
    let listed_names = names
        .by_ref()
        .take(20)
        .map(|name| format!("`{name}`"))
        .collect::<Vec<_>>()
        .join(", ");
    match names.count() {
        0 => listed_names,
        omitted_count => format!("{listed_names} and {omitted_count} more"),
    }
}

impl UnfinishedRestore {
    fn from_marker_bucket(marker: &str, bucket: &Bucket) -> Self {
        let attempt = bucket.csv_columns.first().and_then(|first_column| {
            let (node, number) = first_column.split_once('/')?;
            Some(Attempt {
                node: NodeId(node.parse().ok()?),
                number: number.parse().ok()?,
            })
        });

        let other_columns = || bucket.csv_columns.iter().skip(1);
        Self {
            marker: marker.to_owned(),
            attempt,
            closed_buckets: other_columns()
                .filter(|column| !column.starts_with(BACKUP_TIME_PREFIX))
                .cloned()
                .collect(),
            opened_backup_time: other_columns()
                .find_map(|column| column.strip_prefix(BACKUP_TIME_PREFIX))
                .map(str::to_owned),
        }
    }

    fn to_marker_columns(&self) -> Vec<String> {
        let attempt = self
            .attempt
            .map(|Attempt { node, number }| format!("{node}/{number}"))
            .unwrap_or_default();
        let backup_time_column = self
            .opened_backup_time
            .as_ref()
            .map(|time| format!("{BACKUP_TIME_PREFIX}{time}"));
        std::iter::once(attempt)
            .chain(backup_time_column)
            .chain(self.closed_buckets.iter().cloned())
            .collect()
    }

    /// Returns a compare-and-set command that replaces the record `old` with this record. The
    /// command fails if the stored record is no longer `old`. This keeps a stale update from
    /// closing a bucket that has since been opened.
    pub fn into_update_command(self, old: &Self) -> Command {
        Command::UpdateRestore {
            old: Box::new(old.clone()),
            new: Box::new(self),
        }
    }

    /// Returns the command that opens the buckets for which `stays_closed` is false. The command
    /// ends the restore if no bucket stays closed.
    pub fn open_buckets_command(&self, stays_closed: impl FnMut(&String) -> bool) -> Command {
        let mut new_record = self.clone();
        new_record.closed_buckets.retain(stays_closed);
        // Removing the marker ends the restore. Do so if no bucket stays closed, or only the bucket
        // that was to be replaced. In the latter case the replacement has been cancelled, so that
        // bucket must reopen with its old content.
        if new_record
            .closed_buckets
            .iter()
            .all(|name| Some(name) == self.replaced_bucket())
        {
            Command::RemoveBucket {
                name: new_record.marker,
            }
        } else {
            new_record.into_update_command(self)
        }
    }
}

impl State {
    /// Returns the users' buckets, without the hidden marker buckets.
    pub fn visible_buckets(&self) -> impl Iterator<Item = (&String, &Bucket)> {
        self.user_buckets().filter(|(name, _)| !is_marker(name))
    }

    pub fn unfinished_restores(&self) -> impl Iterator<Item = UnfinishedRestore> {
        let markers = self
            .buckets
            .range(MARKER_PREFIX.to_owned()..)
            .take_while(|(name, _)| is_marker(name));
        markers.map(|(name, bucket)| UnfinishedRestore::from_marker_bucket(name, bucket))
    }

    pub fn unfinished_restore(&self, marker: &str) -> Option<UnfinishedRestore> {
        self.buckets
            .get(marker)
            .map(|bucket| UnfinishedRestore::from_marker_bucket(marker, bucket))
    }

    pub fn has_closed_buckets(&self) -> bool {
        self.unfinished_restores()
            .any(|restore| !restore.closed_buckets.is_empty())
    }

    pub(super) fn is_closed_by_restore(&self, bucket: &str) -> bool {
        self.unfinished_restores()
            .any(|restore| restore.closed_buckets.contains(bucket))
    }

    /// Whether a full restore still keeps buckets closed.
    pub fn is_full_restore_unfinished(&self) -> bool {
        self.unfinished_restore(&marker_bucket_name(None))
            .is_some_and(|restore| !restore.closed_buckets.is_empty())
    }

    /// Whether a full restore is unfinished and has opened no bucket yet. The first buckets to open
    /// are the queues and the buckets that store the deployed app's objects.
    pub fn awaits_first_buckets(&self) -> bool {
        self.unfinished_restore(&marker_bucket_name(None))
            .is_some_and(|restore| {
                !restore.closed_buckets.is_empty() && restore.opened_backup_time.is_none()
            })
    }

    pub(super) fn apply_restore_command(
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
        old: &UnfinishedRestore,
        new: &UnfinishedRestore,
    ) -> Result<Applied, Refused> {
        if self.unfinished_restore(&new.marker).as_ref() != Some(old) {
            return Err(Reason::Conflict.because("the restore has changed meanwhile; try again"));
        }
        self.set_columns(new.marker.clone(), new.to_marker_columns())
    }

    /// Decides how a restore may start. `marker` names its marker bucket, `backup_time` is the
    /// backup's creation time, and `targets` are the buckets to fill. Fails if the restore would
    /// overwrite or mix with existing data.
    pub fn plan_restore(
        &self,
        marker: &str,
        backup_time: &str,
        targets: &BTreeSet<String>,
    ) -> Result<RestoreStart, RestoreRefusal> {
        if let Some(earlier_record) = self.unfinished_restore(marker)
            && let Some(earlier_backup_time) = earlier_record.opened_backup_time.clone()
        {
            return if earlier_backup_time == backup_time {
                Ok(RestoreStart::Resume(earlier_record))
            } else {
                Err(RestoreRefusal::OtherBackup(earlier_backup_time))
            };
        }

        for other_restore in self
            .unfinished_restores()
            .filter(|other_restore| other_restore.marker != marker)
        {
            if let Some(name) = other_restore.closed_buckets.intersection(targets).next() {
                return Err(RestoreRefusal::OtherRestore(name.clone()));
            }
        }

        let earlier_record = self.unfinished_restore(marker);
        let is_open = |name: &&String| {
            earlier_record
                .as_ref()
                .is_none_or(|earlier_record| !earlier_record.closed_buckets.contains(*name))
        };
        let open_buckets: Vec<&String> = self
            .visible_buckets()
            .map(|(name, _)| name)
            .filter(is_open)
            .collect();

        // A full restore needs an empty cluster, unless it resumes an interrupted one. Without this
        // exception, a bucket created after the interruption would keep the restore from finishing.
        if marker == marker_bucket_name(None)
            && !open_buckets.is_empty()
            && !self.is_full_restore_unfinished()
        {
            return Err(RestoreRefusal::NotEmpty(quoted_list(open_buckets)));
        }
        if let Some(name) = open_buckets
            .into_iter()
            .find(|name| targets.contains(*name))
        {
            return Err(RestoreRefusal::BucketExists(name.clone()));
        }

        let replaced_count = earlier_record
            .iter()
            .filter_map(UnfinishedRestore::replaced_bucket)
            .count();
        let total_bucket_count = self
            .user_buckets()
            .map(|(name, _)| name)
            .filter(is_open)
            .count()
            + replaced_count
            + targets.len();
        if total_bucket_count > BUCKETS_MAX {
            return Err(RestoreRefusal::TooManyBuckets);
        }

        match earlier_record {
            Some(earlier_record) => Ok(RestoreStart::Resume(earlier_record)),
            None if total_bucket_count == BUCKETS_MAX => Ok(RestoreStart::WithoutMarker),
            None => Ok(RestoreStart::New),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::{Attempt, RestoreRefusal, RestoreStart, UnfinishedRestore, marker_bucket_name};
    use crate::control::State;
    use crate::control::tests::fixtures::{create_bucket, remove_bucket, state_at_level};
    use crate::kv::bucket::Kind;
    use crate::level::FormatLevel;
    use ringfort_base::id::NodeId;
    use ringfort_base::limits::BUCKETS_MAX;

    fn names(names: &[&str]) -> BTreeSet<String> {
        names.iter().map(|name| (*name).to_owned()).collect()
    }

    #[test]
    fn a_restore_takes_over_only_the_buckets_that_its_earlier_attempt_closed() {
        let mut state = State::default();
        let marker_name = marker_bucket_name(None);
        assert_eq!(
            state.plan_restore(&marker_name, "t1", &names(&["a", "b"])),
            Ok(RestoreStart::New)
        );
        let attempt = Some(Attempt {
            node: NodeId(2),
            number: 7,
        });
        let first_attempt = UnfinishedRestore {
            marker: marker_name.clone(),
            attempt,
            closed_buckets: names(&["a", "b"]),
            opened_backup_time: None,
        };
        create_bucket(&mut state, &marker_name, Kind::Lww);
        state
            .apply(
                first_attempt
                    .clone()
                    .into_update_command(&state.unfinished_restore(&marker_name).unwrap()),
            )
            .unwrap();
        assert_eq!(
            state.buckets["ringfort.unfinished-restore.all"].csv_columns,
            ["2/7", "a", "b"],
            "the stored form"
        );
        create_bucket(&mut state, "a", Kind::Lww);
        create_bucket(&mut state, "later", Kind::Lww);
        assert_eq!(state.visible_buckets().count(), 2);
        assert_eq!(
            state.plan_restore(&marker_name, "t1", &first_attempt.closed_buckets),
            Ok(RestoreStart::Resume(first_attempt.clone()))
        );
        assert_eq!(
            state.plan_restore(&marker_name, "t1", &names(&["a", "later"])),
            Err(RestoreRefusal::BucketExists("later".into()))
        );
        assert_eq!(
            state.plan_restore(&marker_bucket_name(Some("b")), "t1", &names(&["b"])),
            Err(RestoreRefusal::OtherRestore("b".into()))
        );
        assert_eq!(
            state.plan_restore(&marker_bucket_name(Some("c")), "t1", &names(&["c"])),
            Ok(RestoreStart::New)
        );

        state.apply(remove_bucket(&marker_name)).unwrap();
        assert!(
            state
                .apply(first_attempt.clone().into_update_command(&first_attempt))
                .is_err(),
            "a late attempt cannot close the buckets again"
        );
        assert_eq!(
            state.plan_restore(&marker_name, "t1", &first_attempt.closed_buckets),
            Err(RestoreRefusal::NotEmpty("`a`, `later`".into()))
        );
    }

    #[test]
    fn a_partly_open_restore_never_recloses_a_bucket_and_resumes_only_from_the_same_backup() {
        let mut state = state_at_level(FormatLevel::OLDEST);
        let marker_name = marker_bucket_name(None);
        create_bucket(&mut state, &marker_name, Kind::Lww);
        let empty_record = state.unfinished_restore(&marker_name).unwrap();
        let all_closed_record = UnfinishedRestore {
            closed_buckets: names(&["a", "b", "c"]),
            ..empty_record.clone()
        };
        state
            .apply(all_closed_record.clone().into_update_command(&empty_record))
            .unwrap();
        assert!(state.is_app_blocked_by_restore());

        let partly_open_record = UnfinishedRestore {
            closed_buckets: names(&["b", "c"]),
            opened_backup_time: Some("t1".into()),
            ..empty_record
        };
        state
            .apply(
                partly_open_record
                    .clone()
                    .into_update_command(&all_closed_record),
            )
            .unwrap();
        assert_eq!(
            state.buckets[&marker_name].csv_columns,
            ["", "=t1", "b", "c"],
            "the stored form"
        );
        assert!(!state.is_app_blocked_by_restore());
        assert!(state.is_full_restore_unfinished());

        assert!(
            state
                .apply(all_closed_record.open_buckets_command(|name| name != "c"))
                .is_err()
        );
        assert_eq!(
            state.plan_restore(&marker_name, "t1", &all_closed_record.closed_buckets),
            Ok(RestoreStart::Resume(partly_open_record))
        );
        assert_eq!(
            state.plan_restore(&marker_name, "t2", &all_closed_record.closed_buckets),
            Err(RestoreRefusal::OtherBackup("t1".into()))
        );
    }

    #[test]
    fn a_backup_with_the_maximum_number_of_buckets_can_be_restored() {
        let plan = |bucket_count| {
            State::default().plan_restore(
                &marker_bucket_name(None),
                "t1",
                &(0..bucket_count).map(|n| format!("b{n}")).collect(),
            )
        };
        assert_eq!(plan(BUCKETS_MAX - 1), Ok(RestoreStart::New));
        assert_eq!(plan(BUCKETS_MAX), Ok(RestoreStart::WithoutMarker));
        assert_eq!(plan(BUCKETS_MAX + 1), Err(RestoreRefusal::TooManyBuckets));
    }
}
