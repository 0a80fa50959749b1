//! The first pass of a restore over the backup file. It verifies the whole file, and collects
//! everything except the values.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::Seek;
use std::ops::Range;

use super::RestoreOptions;
use crate::file_buckets::FileVerifier;
use crate::format::{
    BackupHeader, BucketHeader, Line, NEWEST_FORMAT, Position, Reader, Record, SavedConfiguration,
};
use crate::progress::{Job, JobStep};
use crate::{app, encryption, refusal_error};
use ringfort_base::redact::Redacted;
use ringfort_base::time::{self, WallTime};
use ringfort_features::fleets::manage::SavedFleet;
use ringfort_proto::kv::bucket::Kind;
use ringfort_proto::register::floor_after_restore;
use ringfort_proto::tasks::state::FENCE_RECOVERY_INCREMENT;
use ringfort_runtime::error::NodeError;
use ringfort_transfer::import::exported;

/// A full restore assumes that the original cluster's fencing tokens have jumped by
/// [`FENCE_RECOVERY_INCREMENT`] at most this many times since the backup. Such a jump happens when
/// a `register` bucket (a bucket of locks) is removed or restored.
const FENCE_JUMPS_AFTER_BACKUP_MAX: u64 = 256;
/// The first pass parses only this many rows of each bucket, and verifies the other rows by the
/// file's checksum alone. Parsing all rows would make clients wait longer for the first restored
/// buckets.
const PARSED_ROWS_MAX: u64 = 10_000;
/// The number of unpacked bytes between two progress updates.
const PROGRESS_INTERVAL_BYTES: u64 = 1024 * 1024;

/// A bucket's definition and its location in the backup file.
#[derive(Debug, Clone)]
pub(super) struct SavedBucket {
    pub(super) header: BucketHeader,
    /// The lines that hold the bucket's values or files.
    pub(super) lines: Range<Position>,
}

/// A backup as it was uploaded. An encrypted backup stays encrypted on disk, and each pass decrypts
/// it.
pub(super) struct Upload {
    pub(super) file: File,
    pub(super) key_file_text: Option<Redacted<String>>,
}

impl Upload {
    /// Starts a pass over the file. Does blocking I/O.
    pub(super) fn open_reader(&self) -> Result<Reader<'_>, NodeError> {
        Reader::open(self.decrypt()?.reader).map_err(refusal_error)
    }

    fn decrypt(&self) -> Result<encryption::DecryptedBackup<'_>, NodeError> {
        (&self.file).rewind().map_err(refusal_error)?;
        let key_file = self
            .key_file_text
            .as_ref()
            .map(|key| key.reveal().as_bytes());
        encryption::decrypting_reader(&self.file, key_file).map_err(refusal_error)
    }
}

/// What the first pass collects: the definitions in a backup, and the positions of its values.
#[derive(Debug, Default)]
pub(super) struct Contents {
    pub(super) header: Option<BackupHeader>,
    pub(super) configuration: SavedConfiguration,
    pub(super) buckets: Vec<SavedBucket>,
    /// The lines with the changes that sinks (change feeds) had not delivered when the backup was
    /// made.
    pub(super) undelivered_lines: Range<Position>,
    /// The (sink, bucket) pairs that have undelivered changes.
    pub(super) undelivered_sink_buckets: BTreeSet<(String, String)>,
    /// The highest version timestamp in each bucket.
    pub(super) highest_version_ms: BTreeMap<String, u64>,
    pub(super) fleets: Vec<SavedFleet>,
    /// The app's package; empty if none is to be restored.
    pub(super) app_package: Vec<u8>,
    /// The public keys of the private key that decrypted the upload. Empty if the upload was not
    /// encrypted.
    pub(super) public_keys: Vec<String>,
}

impl Contents {
    /// When the backup began, in RFC 3339 format.
    pub(super) fn created_at(&self) -> String {
        self.header
            .as_ref()
            .map(|header| header.started_at.clone())
            .unwrap_or_default()
    }

    /// Raises the saved fencing tokens above any token that the original cluster has issued since
    /// the backup.
    ///
    /// Tokens grow with the clock, in microseconds, so each saved token is advanced by the time
    /// since the backup. Setting it to the current time would be unsafe, because earlier restores
    /// may have made it jump ahead of the clock. A full restore also adds a margin for any jumps
    /// that the original cluster has made since the backup.
    pub(super) fn advance_fencing_tokens(&mut self, now_ms: u64, is_full_restore: bool) {
        let backup_ms = time::parse_rfc3339(&self.created_at()).unwrap_or(now_ms);
        let add_elapsed_time = |saved_token: u64| {
            saved_token.saturating_add(now_ms.saturating_sub(backup_ms).saturating_mul(1000))
        };
        self.configuration
            .tasks
            .values_mut()
            .for_each(|task| task.fence = add_elapsed_time(task.fence));

        // A floor is the lower bound for the tokens of a `register` bucket. A bucket that was
        // re-created after the backup issues tokens above those of all removed buckets, so its
        // floor in the backup may be too low. A full restore therefore derives every floor from the
        // highest one in the backup.
        let highest_floor = self
            .buckets
            .iter()
            .filter_map(|bucket| bucket.header.fencing_token_floor)
            .max()
            .unwrap_or(0);
        let common_floor = floor_after_restore(add_elapsed_time(highest_floor), now_ms)
            .saturating_add(FENCE_JUMPS_AFTER_BACKUP_MAX * FENCE_RECOVERY_INCREMENT);
        for floor in self
            .buckets
            .iter_mut()
            .filter_map(|bucket| bucket.header.fencing_token_floor.as_mut())
        {
            *floor = if is_full_restore {
                common_floor
            } else {
                add_elapsed_time(*floor)
            };
        }
    }

    /// Returns a lower bound for the timestamps of new writes, in milliseconds, for each bucket
    /// that needs one because its saved versions are dated in the future. Without the bound, new
    /// writes would look older than those versions, and a consumer of a sink (a change feed) would
    /// treat them as outdated.
    pub(super) fn min_version_timestamps(
        &self,
        options: &RestoreOptions,
        now_ms: u64,
    ) -> Vec<(String, u64)> {
        // Add a margin for the versions issued since the backup, both by the original cluster and
        // by any other cluster restored from this backup.
        let margin_ms =
            1 + now_ms.abs_diff(time::parse_rfc3339(&self.created_at()).unwrap_or(now_ms));

        let lower_bound_for = |SavedBucket { header, .. }: &SavedBucket| {
            // Only strongly consistent buckets and buckets with a sink need a lower bound. In other
            // buckets, a bound in the future would only do harm: last-write-wins would no longer
            // order writes by wall clock time.
            let has_sink = self
                .configuration
                .sinks
                .values()
                .any(|sink| sink.buckets.contains(&header.name));
            let is_restored = options.includes_bucket(&header.name)
                && !options.excluded_buckets.contains(&header.name);
            let needs_lower_bound =
                is_restored && (has_sink || header.definition.kind == Kind::Strong);
            let highest_ms = self
                .highest_version_ms
                .get(&header.name)
                .filter(|ms| needs_lower_bound && **ms >= now_ms)?;
            Some((
                options.restored_name(&header.name),
                highest_ms.saturating_add(margin_ms),
            ))
        };
        self.buckets.iter().filter_map(lower_bound_for).collect()
    }

    /// The selected buckets, under their new names. An excluded bucket is returned with empty
    /// `lines`.
    pub(super) fn selected_buckets(&self, options: &RestoreOptions) -> Vec<SavedBucket> {
        let mut selected: Vec<_> = self
            .buckets
            .iter()
            .filter(|it| options.includes_bucket(&it.header.name))
            .cloned()
            .collect();
        for SavedBucket { header, lines } in &mut selected {
            header.name = options.restored_name(&header.name);
            if options.excluded_buckets.contains(&header.name) {
                lines.end = lines.start;
            }
        }
        selected
    }

    /// The first pass: reads and verifies the whole file.
    pub(super) fn read_and_verify(
        upload: &Upload,
        options: &RestoreOptions,
        job: &Job,
    ) -> Result<Self, NodeError> {
        job.begin_step(
            JobStep::Checking,
            upload.file.metadata().map_err(refusal_error)?.len(),
        );
        let mut contents = Self {
            public_keys: upload.decrypt()?.public_keys,
            ..Self::default()
        };
        let mut reader = upload.open_reader()?;
        let mut verifier = FileVerifier::default();
        let mut file_offset = 0;

        loop {
            let line_start = reader.position();
            let line_number = line_start.line_count + 1;
            let line = reader.next_line().map_err(|reason| match line_number {
                1 => refusal_error(format!(
                    "this is no backup of ringfort ({reason}); choose a backup file"
                )),
                _ => refusal_error(reason),
            })?;

            match line {
                None => return verifier.end_file().map(|()| contents),
                Some(Line::Value(text)) => {
                    if contents.buckets.last().is_none_or(|last_bucket| {
                        line_number - last_bucket.lines.start.line_count <= PARSED_ROWS_MAX
                    }) {
                        exported::parse_line(text, WallTime::now().as_millis()).map_err(
                            |(_, reason)| refusal_error(format!("line {line_number}: {reason}")),
                        )?;
                    }
                    contents.extend_last_bucket(reader.position());
                }
                Some(Line::Record(record)) => {
                    verifier.handle_record(&record)?;
                    contents.add_record(*record, line_start..reader.position(), options)?;
                }
            }

            if line_start.byte_offset / PROGRESS_INTERVAL_BYTES
                != reader.position().byte_offset / PROGRESS_INTERVAL_BYTES
            {
                let previous_offset = std::mem::replace(
                    &mut file_offset,
                    (&upload.file).stream_position().map_err(refusal_error)?,
                );
                job.advance(file_offset - previous_offset);
            }
        }
    }

    fn extend_last_bucket(&mut self, end: Position) {
        if let Some(last_bucket) = self.buckets.last_mut() {
            last_bucket.lines.end = end;
        }
    }

    fn add_record(
        &mut self,
        record: Record,
        line_range: Range<Position>,
        options: &RestoreOptions,
    ) -> Result<(), NodeError> {
        match record {
            Record::Backup(header) if header.format > NEWEST_FORMAT => {
                let reason = format!(
                    "release {} made this backup, and this one cannot read it",
                    header.release
                );
                return Err(refusal_error(format!(
                    "{reason}; update this cluster first"
                )));
            }
            Record::Backup(header) => self.header = Some(header),
            Record::Access(configuration) => self.configuration = configuration,
            Record::Bucket(header) => self.buckets.push(SavedBucket {
                header,
                lines: line_range.end..line_range.end,
            }),
            Record::Versions { highest_ms } => {
                if let Some(last_bucket) = self.buckets.last() {
                    self.highest_version_ms
                        .insert(last_bucket.header.name.clone(), highest_ms);
                }
            }
            Record::Fleet(fleet) => self.fleets.push(fleet),
            Record::App(_) if options.skips_app || options.bucket.is_some() => {}
            Record::App(text) => app::append_chunk(&mut self.app_package, &text)?,
            Record::Undelivered(change) => {
                let start = if self.undelivered_sink_buckets.is_empty() {
                    line_range.start
                } else {
                    self.undelivered_lines.start
                };
                self.undelivered_lines = start..line_range.end;
                self.undelivered_sink_buckets
                    .insert((change.sink, change.bucket));
            }
            Record::File(_)
            | Record::Bytes(_)
            | Record::Refused { .. }
            | Record::Archives {}
            | Record::Abandoned {} => self.extend_last_bucket(line_range.end),
            Record::Version(_) | Record::End(_) => {}
            Record::Increment(_)
            | Record::Definitions(_)
            | Record::Rows { .. }
            | Record::HighestVersions(_)
            | Record::Delivered(_) => {
                return Err(refusal_error(
                    "this file is an increment, which holds only changes; restore its time with `ringfort restore --at`",
                ));
            }
        }
        Ok(())
    }
}
