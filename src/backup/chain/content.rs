//! Writes an increment: an incremental backup with the changes since the previous backup of its
//! chain. A chain is a full backup followed by increments. The file consists of gzipped JSON lines,
//! which the module `format` describes.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use serde::Serialize;
use tokio::sync::mpsc;
use xxhash_rust::xxh3::xxh3_64;

use crate::format::{self, Part, Record, SavedDefinitions, Section, Writer};
use crate::plan::PlannedBucket;
use crate::{Backups, BucketOutput, backup_io_error, configuration_to_save, file_buckets};
use ringfort_base::id::BucketId;
use ringfort_base::time;
use ringfort_features::files;
use ringfort_features::fleets::manage;
use ringfort_features::sinks::saved::{self, SavedProgress};
use ringfort_kv::snapshot::Snapshot;
use ringfort_kv::snapshot::increment::Increment;
use ringfort_proto::change_log::entry::LogKey;
use ringfort_proto::control::chains::Tip;
use ringfort_proto::control::{Bucket, State};
use ringfort_proto::files::UploadId;
use ringfort_proto::kv::bucket::Kind;
use ringfort_proto::kv::key::{IndexKey, Key};
use ringfort_proto::kv::map;
use ringfort_proto::kv::object::Object;
use ringfort_proto::register::refused_states_bucket;
use ringfort_runtime::error::NodeError;
use ringfort_transfer::export;
use ringfort_transfer::import::exported::{self, JsonWhitespace};

/// `SavedContent::files` is cleared once it has this many entries. Its size is checked only once
/// per batch of files.
const SAVED_FILES_MAX: usize = 4096;
/// Records with strong (linearizable) fields are read this many at a time, because each may be
/// large.
const JOINED_RECORDS_PER_READ: usize = 32;

/// Everything in a backup that comes from the control state.
pub(super) struct Definitions {
    record: SavedDefinitions,
    part_digests: BTreeMap<Part, u64>,
    /// A hash of the record and all parts.
    pub digest: u64,
}

fn digest_of(value: &impl Serialize) -> Result<u64, NodeError> {
    let json = serde_json::to_vec(value).map_err(|error| backup_io_error(error.into()))?;
    Ok(xxh3_64(&json))
}

impl Definitions {
    pub fn of(state: &State, buckets: &[PlannedBucket]) -> Result<Self, NodeError> {
        let mut part_digests =
            BTreeMap::from([(Part::Access, digest_of(&configuration_to_save(state))?)]);
        let fleets = Vec::from_iter(manage::backup_lines(state));
        if !fleets.is_empty() {
            part_digests.insert(Part::Fleets, digest_of(&fleets)?);
        }
        if let Some(version) = state.sections.app.active_version() {
            part_digests.insert(Part::App, digest_of(&version.package)?);
        }
        for (name, document) in &state.sections.documents.all {
            for version in &document.versions {
                part_digests.insert(
                    Part::Version(name.clone(), version.number),
                    digest_of(version)?,
                );
            }
        }

        // The order of `buckets` depends on their sizes, which must not count as a change.
        let headers: BTreeMap<_, _> = buckets
            .iter()
            .map(|planned| (planned.bucket.id, planned.header_with_id()))
            .collect();
        let record = SavedDefinitions {
            buckets: headers.into_values().collect(),
            parts: part_digests.keys().cloned().collect(),
            feeds: saved::feed_ids(state),
        };
        let digest = digest_of(&(&record, Vec::from_iter(part_digests.values())))?;
        Ok(Self {
            record,
            part_digests,
            digest,
        })
    }
}

/// A record of what this node's previous increments have saved, so that nothing is saved twice.
/// Losing the record only makes the next increments larger.
#[derive(Default)]
pub(super) struct SavedContent {
    part_digests: BTreeMap<Part, u64>,
    /// The upload that was last saved for each file. A changed row need not mean new content,
    /// because the row also changes when an upload begins or is cleaned up.
    files: BTreeMap<IndexKey, UploadId>,
}

/// How the changed keys of a stored bucket are saved.
enum BucketRole<'s> {
    /// As values of the given bucket, in the given section of its backup.
    Values(&'s str, &'s Bucket, Section),
    /// As whole records of a `map` bucket, joined with their separately stored strong fields.
    JoinedRecords(&'s str, &'s Bucket),
    Files(&'s str),
    /// As the undelivered changes of sinks.
    ChangeLog,
}

/// Returns the role of each stored bucket whose changed keys must be saved:
/// - the buckets whose values the chain already holds, according to `tip` (the chain's latest
///   state);
/// - the internal buckets that belong to those buckets;
/// - the change logs of all `buckets`.
fn bucket_roles<'s>(
    state: &'s State,
    buckets: &'s [PlannedBucket],
    tip: &Tip,
) -> BTreeMap<BucketId, BucketRole<'s>> {
    let mut roles = BTreeMap::new();
    for PlannedBucket { header, bucket, .. } in buckets {
        let bucket_name = header.name.as_str();
        roles.extend(
            state
                .change_log_id(bucket_name)
                .map(|log| (log, BucketRole::ChangeLog)),
        );
        if header.omits_values || !tip.buckets.contains(&bucket.id) {
            continue;
        }

        if bucket.definition.kind == Kind::File {
            roles.insert(bucket.id, BucketRole::Files(bucket_name));
        } else if let Some((_, strong_bucket)) = state.strong_fields(bucket.id) {
            roles.extend(
                [bucket.id, strong_bucket.id]
                    .map(|id| (id, BucketRole::JoinedRecords(bucket_name, bucket))),
            );
        } else {
            roles.insert(
                bucket.id,
                BucketRole::Values(bucket_name, bucket, Section::Values),
            );
        }

        let internal_buckets = [
            (
                state.buckets.get(&refused_states_bucket(bucket.id)),
                Section::Refused,
            ),
            (state.archives_bucket_of(bucket.id), Section::Archives),
        ];
        for (internal_bucket, section) in internal_buckets {
            roles.extend(internal_bucket.map(|internal| {
                (
                    internal.id,
                    BucketRole::Values(bucket_name, bucket, section),
                )
            }));
        }
    }
    roles
}

/// Writes one increment into a stream.
pub(super) struct IncrementWriter<'c> {
    pub backups: &'c Backups,
    pub snapshot: &'c Arc<Snapshot>,
    pub at_ms: u64,
    pub output: BucketOutput<'c>,
    pub saved: &'c mut SavedContent,
    /// The compressing writer. It is `None` only while it is lent to a blocking thread.
    pub writer: Option<Writer>,
    pub lines: LineBuffer,
}

/// A buffer of lines that are not compressed yet, and the state of the output so far.
#[derive(Default)]
pub(super) struct LineBuffer {
    text: Vec<u8>,
    /// The bucket and section that the last `Record::Rows` line opened. The value lines that follow
    /// belong to them.
    section: Option<(BucketId, Section)>,
    /// For each bucket id, the newest timestamp among the values added so far.
    highest_ms: BTreeMap<u32, u64>,
    has_sent_first_chunk: bool,
}

impl LineBuffer {
    fn add_record(&mut self, record: &Record) -> Result<(), NodeError> {
        format::append_line(&mut self.text, record).map_err(backup_io_error)
    }

    fn enter_section(&mut self, bucket: BucketId, section: Section) -> Result<(), NodeError> {
        if self.section.replace((bucket, section)) == Some((bucket, section)) {
            return Ok(());
        }
        self.add_record(&Record::Rows {
            bucket: bucket.0,
            section,
        })
    }

    /// Adds the live values of a key, or its deletion.
    fn add_value(&mut self, key: &Key, object: &Object, at_ms: u64) -> Result<(), NodeError> {
        if let (Some((bucket, Section::Values)), Some(stamp)) =
            (self.section, object.highest_stamp())
        {
            let highest_ms = self.highest_ms.entry(bucket.0).or_default();
            *highest_ms = (*highest_ms).max(stamp.0 >> 16);
        }

        let siblings: Vec<_> = object.live_siblings(at_ms).collect();
        let result = if siblings.is_empty() {
            format::append_deletion(&mut self.text, key)
        } else {
            exported::write_line(
                key,
                &siblings,
                at_ms,
                (None, JsonWhitespace::Exact),
                &mut self.text,
            )
        };
        result.map_err(backup_io_error)
    }
}

impl IncrementWriter<'_> {
    /// Writes all changes since the chain's `tip` to the output stream. If there are none, sends
    /// nothing. Otherwise the first chunk is empty, and signals that an increment follows.
    pub async fn write(
        mut self,
        tip: &Tip,
        buckets: &[PlannedBucket],
        definitions: Definitions,
        changes: &mut Increment,
    ) -> Result<(), NodeError> {
        let state = &self.snapshot.view.state;
        if definitions.digest != tip.definitions_digest {
            self.write_definitions(&definitions).await?;
        }
        self.saved.part_digests = definitions.part_digests;

        for planned in buckets
            .iter()
            .filter(|planned| !tip.buckets.contains(&planned.bucket.id))
        {
            Box::pin(self.write_whole_bucket(planned)).await?;
        }

        let roles = bucket_roles(state, buckets, tip);
        while let Some(batch) = changes
            .next_batch(|bucket| roles.contains_key(&bucket))
            .await?
        {
            for rows in batch.chunk_by(|(left, _), (right, _)| left.bucket() == right.bucket()) {
                match rows.first().and_then(|(key, _)| roles.get(&key.bucket())) {
                    Some(BucketRole::Values(name, bucket, section)) => {
                        self.add_values(name, bucket, *section, rows)?
                    }
                    Some(BucketRole::JoinedRecords(name, bucket)) => {
                        self.add_joined_records(name, bucket, rows, changes).await?
                    }
                    Some(BucketRole::Files(name)) => Box::pin(self.write_files(name, rows)).await?,
                    Some(BucketRole::ChangeLog) => self.add_log_rows(rows, changes).await?,
                    None => {}
                }
            }
            self.flush().await?;
        }

        if !self.lines.has_sent_first_chunk {
            return Ok(());
        }
        let highest_ms = std::mem::take(&mut self.lines.highest_ms);
        self.lines
            .add_record(&Record::HighestVersions(highest_ms))?;
        let last_chunk = self
            .take_writer()
            .await?
            .finish()
            .map_err(backup_io_error)?;
        send(self.output.chunk_tx, last_chunk.into()).await
    }

    /// Writes the definitions record, and the content of each `Part` that has changed.
    async fn write_definitions(&mut self, definitions: &Definitions) -> Result<(), NodeError> {
        let state = &self.snapshot.view.state;
        self.lines
            .add_record(&Record::Definitions(definitions.record.clone()))?;

        for (part, digest) in &definitions.part_digests {
            if self.saved.part_digests.get(part) == Some(digest) {
                continue;
            }
            match part {
                Part::Access => self
                    .lines
                    .add_record(&Record::Access(configuration_to_save(state)))?,
                Part::Fleets => manage::backup_lines(state)
                    .try_for_each(|fleet| self.lines.add_record(&Record::Fleet(fleet)))?,
                Part::App => {
                    let writer = self.take_writer().await?;
                    self.writer = Some(self.backups.save_app(writer, state).await?);
                }
                Part::Version(name, number) => {
                    let documents = &state.sections.documents;
                    let versions = documents
                        .all
                        .get(name)
                        .into_iter()
                        .flat_map(|document| &document.versions);
                    for version in versions.filter(|version| version.number == *number) {
                        let line = self
                            .backups
                            .documents
                            .to_backup_line(name, version, documents.sealed_until_ms)
                            .await?;
                        self.lines.add_record(&Record::Version(line))?;
                    }
                }
            }
            self.flush().await?;
        }
        self.flush().await
    }

    /// Writes all of a bucket that is new to the chain, in the format of a full backup.
    async fn write_whole_bucket(&mut self, planned: &PlannedBucket) -> Result<(), NodeError> {
        let Backups {
            kv, files, permits, ..
        } = self.backups;
        let (snapshot, at_ms) = (self.snapshot, self.at_ms);
        let permit = Arc::new(permits.wait_for_list_permit().await?);
        let lines_of = |bucket: &Bucket| {
            export::backup_lines(kv, Some(snapshot), bucket, at_ms, Arc::clone(&permit))
        };
        let planned = PlannedBucket {
            header: planned.header_with_id(),
            ..planned.clone()
        };

        let writer = self.take_writer().await?;
        let state = &snapshot.view.state;
        let save = crate::save_planned_bucket(
            writer,
            &planned,
            state,
            files,
            Some(snapshot),
            lines_of,
            &self.output,
        );
        self.writer = Some(save.await?);
        self.lines.section = None;
        Ok(())
    }

    fn add_values(
        &mut self,
        bucket_name: &str,
        bucket: &Bucket,
        section: Section,
        rows: &[(IndexKey, Object)],
    ) -> Result<(), NodeError> {
        self.lines.enter_section(bucket.id, section)?;
        for (key, object) in rows {
            let key = Key::new(key.user_key().to_vec())?;
            self.lines.add_value(&key, object, self.at_ms)?;

            if section == Section::Values && bucket.definition.kind.is_strong() {
                for change in
                    saved::outbox_changes(&self.snapshot.view.state, bucket_name, &key, object)
                {
                    self.lines.add_record(&Record::Undelivered(change))?;
                }
            }
        }
        Ok(())
    }

    /// Adds records of a `map` bucket with strong fields. Those fields are stored apart from the
    /// others, so this reads both parts of a record even if only one has changed.
    async fn add_joined_records(
        &mut self,
        bucket_name: &str,
        bucket: &Bucket,
        rows: &[(IndexKey, Object)],
        changes: &mut Increment,
    ) -> Result<(), NodeError> {
        let state = &self.snapshot.view.state;
        let (field_names, strong_bucket) = state
            .strong_fields(bucket.id)
            .ok_or(NodeError::BucketGone)?;

        for rows in rows.chunks(JOINED_RECORDS_PER_READ) {
            let mut key_pairs = Vec::new();
            for (key, _) in rows {
                let key = Key::new(key.user_key().to_vec())?;
                key_pairs.push([bucket.id, strong_bucket.id].map(|id| IndexKey::new(id, &key)));
            }
            let objects = changes.read(key_pairs.as_flattened()).await?;

            let join = |[key, strong_key]: [IndexKey; 2]| {
                let record = map::with_strong_fields(
                    objects.get(&key),
                    objects.get(&strong_key),
                    field_names,
                    self.at_ms,
                );
                (key, record)
            };
            let records: Vec<_> = key_pairs.into_iter().map(join).collect();
            self.add_values(bucket_name, bucket, Section::Values, &records)?;
            self.flush().await?;
        }
        Ok(())
    }

    async fn write_files(
        &mut self,
        bucket_name: &str,
        rows: &[(IndexKey, Object)],
    ) -> Result<(), NodeError> {
        let files = &self.backups.files;
        if self.saved.files.len() >= SAVED_FILES_MAX {
            self.saved.files.clear();
        }

        for (index_key, object) in rows {
            let key = Key::new(index_key.user_key().to_vec())?;
            let version = files::decode_stored_row(object.live_siblings(0).next())?.current;
            let saved_upload = match &version {
                Some(version) => self.saved.files.insert(index_key.clone(), version.upload),
                None => self.saved.files.remove(index_key),
            };
            if version
                .as_ref()
                .is_some_and(|version| Some(version.upload) == saved_upload)
            {
                continue;
            }

            self.lines
                .enter_section(index_key.bucket(), Section::Values)?;
            let Some(version) = version else {
                format::append_deletion(&mut self.lines.text, &key).map_err(backup_io_error)?;
                continue;
            };
            let bucket = files
                .bucket_by_id(bucket_name, index_key.bucket())
                .ok_or(NodeError::BucketGone)?;
            let writer = self.take_writer().await?;
            let file = bucket.file(key);
            let save = file_buckets::save_file(
                writer,
                files,
                Some(self.snapshot),
                &file,
                version,
                &self.output,
            );
            self.writer = Some(save.await?);
        }
        Ok(())
    }

    /// Adds the new entries of a change log that are not delivered yet. Also adds the progress of
    /// deliveries, which tells a restore which of the earlier entries to drop.
    async fn add_log_rows(
        &mut self,
        rows: &[(IndexKey, Object)],
        changes: &mut Increment,
    ) -> Result<(), NodeError> {
        let log_key_of = |key: &IndexKey| LogKey::from_key(key.bucket(), key.user_key());
        let progress_keys: BTreeSet<_> = rows
            .iter()
            .filter_map(|(key, _)| match log_key_of(key)? {
                LogKey::Entry(id) => Some(id.segment.progress_key()),
                LogKey::Progress(_) => None,
            })
            .collect();
        let progress_rows = changes.read(&Vec::from_iter(progress_keys)).await?;

        let state = &self.snapshot.view.state;
        for (key, object) in rows {
            match log_key_of(key) {
                Some(LogKey::Entry(id)) => {
                    let progress = progress_rows.get(&id.segment.progress_key());
                    for change in saved::undelivered_changes(state, id, object, progress) {
                        self.lines.add_record(&Record::Undelivered(change))?;
                    }
                }
                Some(LogKey::Progress(segment)) => {
                    self.lines
                        .add_record(&Record::Delivered(SavedProgress::new(segment, object)))?;
                }
                None => {}
            }
        }
        Ok(())
    }

    /// Compresses and sends the pending lines.
    async fn flush(&mut self) -> Result<(), NodeError> {
        if !self.lines.text.is_empty() {
            self.writer = Some(self.take_writer().await?);
        }
        Ok(())
    }

    /// Writes the pending lines and returns the writer. The first call also sends the empty chunk
    /// that announces the increment.
    async fn take_writer(&mut self) -> Result<Writer, NodeError> {
        if !std::mem::replace(&mut self.lines.has_sent_first_chunk, true) {
            send(self.output.chunk_tx, Bytes::new()).await?;
        }

        let writer = self.writer.take().ok_or(NodeError::Unconfirmed)?;
        let text = std::mem::take(&mut self.lines.text);
        self.output
            .write(writer, time::mono(), move |writer| {
                writer.write_lines(&text)
            })
            .await
    }
}

async fn send(chunk_tx: &mpsc::Sender<io::Result<Bytes>>, chunk: Bytes) -> Result<(), NodeError> {
    chunk_tx
        .send(Ok(chunk))
        .await
        .map_err(|_receiver_dropped| NodeError::Unconfirmed)
}
