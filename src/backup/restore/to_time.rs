//! Point-in-time restore of the cluster or of some of its buckets. It uses a backup chain: a full
//! backup (the *base*) and the increments that follow it. The chain's files are verified and
//! combined before any data is changed.
//!
//! A *restore point* is a time at which the base or an increment was saved.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Read};
use std::sync::Arc;

use bytes::{Buf, Bytes};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;

use super::combine::Combiner;
use super::listed::{fetch_and_run, with_keep_alive};
use super::overlay::Overlay;
use super::{RestoreOptions, RestoreReport, in_place};
use crate::chain::catalog::{BackupPlace, BackupSelector, Base, ChainFile, RestorePoint};
use crate::digest::FileDigest;
use crate::format::{BucketHeader, INCREMENT_FORMAT, Line, Reader, Record};
use crate::progress::{Job, JobStep};
use crate::{Backups, encryption, plan, refusal_error};
use ringfort_base::time;
use ringfort_config::age_key;
use ringfort_proto::control::State;
use ringfort_proto::control::restore::quoted_list;
use ringfort_proto::typed_time::Period;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::disk::{BodyChunks, DataDisk};
use ringfort_runtime::error::NodeError;
use ringfort_runtime::worker;
use ringfort_transfer::import::ImportProgress;

/// The number of files that are downloaded ahead of the one that is being read.
const PREFETCHED_FILES: usize = 8;
/// How far in the future a requested time may be, to allow for a client whose clock is ahead.
const FUTURE_TOLERANCE_MS: u64 = 60_000;

/// A request to restore data as it was at `at_ms`.
#[derive(Debug, Clone, Default)]
pub struct RestoreToTime {
    pub at_ms: u64,
    /// Restricts the backups to use, by storage location and by the cluster that made them.
    pub origin: BackupSelector,
    /// The buckets to restore. If there are none, everything is restored into a new cluster.
    pub buckets: Vec<String>,
    /// The other restore options. `options.bucket` is ignored in favour of `buckets`.
    pub options: RestoreOptions,
}

/// What a point-in-time restore would do.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RestorePlan {
    /// The time that would be restored: that of the last backup or increment at or before the
    /// requested time.
    pub at: String,
    pub place: BackupPlace,
    /// The id of the cluster that made the backup.
    pub cluster: String,
    pub of_this_cluster: bool,
    /// The name of the full backup that the increments build on.
    pub base: String,
    pub increments: u64,
    /// The total size of the files.
    pub bytes: u64,
    pub encrypted: bool,
    /// The buckets whose present content would be replaced.
    pub replaces: Vec<ReplacedBucket>,
    /// Errors from machines or S3 whose backups could not be listed. Those backups may be closer to
    /// the requested time.
    pub notes: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ReplacedBucket {
    pub name: String,
    /// The estimated number of keys that the bucket has now.
    pub keys: u64,
    /// Whether an increment will save the present content first, so that the restore can be undone.
    pub undoable: bool,
}

impl RestoreToTime {
    /// Splits the request into steps, and returns the options of each. There is one step per
    /// bucket, or a single step if the whole cluster is restored.
    fn steps(&self) -> Result<Vec<RestoreOptions>, NodeError> {
        let step = |bucket| RestoreOptions {
            bucket,
            ..self.options.clone()
        };
        let names: BTreeSet<_> = self.buckets.iter().collect();
        match names.len() {
            0 => Ok(vec![step(None)]),
            2.. if self.options.new_name.is_some() => {
                Err(refusal_error("a new name (`--as`) fits only one bucket"))
            }
            _ => Ok(names.into_iter().cloned().map(Some).map(step).collect()),
        }
    }

    /// Refuses to restore several buckets of an app that keeps running. Between two steps the app
    /// would act on one restored bucket and one current bucket, and the next step would discard a
    /// part of those writes.
    fn check_app_sees_one_moment(&self, state: &State) -> Result<(), NodeError> {
        let is_suspended = self.options.suspends_app || state.sections.site_app_state.is_suspended;
        let Some(declared_buckets) = state.declared_app_buckets() else {
            return Ok(());
        };

        let app_buckets = Vec::from_iter(
            declared_buckets
                .all
                .iter()
                .filter(|name| self.buckets.contains(name)),
        );
        if is_suspended || app_buckets.len() < 2 {
            return Ok(());
        }
        Err(refusal_error(format!(
            "the app uses {}, and would see one restored before the other; add `--hold-app`, and \
             run `ringfort app start` afterwards",
            quoted_list(app_buckets)
        )))
    }
}

/// A chain that has been combined into one unencrypted full backup.
struct CombinedBackup {
    file: File,
    /// The public keys that the chain was encrypted to.
    public_keys: Vec<String>,
    /// The options of each step of the restore, already checked against the backup.
    steps: Vec<RestoreOptions>,
    /// Notes for the restore's report.
    notes: Vec<String>,
}

/// Why a chain cannot be combined.
enum CombineError {
    /// This file does not match its checksum.
    Damaged(ChainFile),
    Other(NodeError),
}

impl Backups {
    /// Parses the time to restore to: a time with its zone, an age such as `10m`, or `now`.
    pub fn parse_restore_time(&self, text: &str) -> Result<u64, NodeError> {
        let now_ms = self.cluster.latest_time_ms();
        if text.trim() == "now" {
            return Ok(now_ms);
        }

        // Require the time zone. A wrongly guessed zone could select a time after the mistake that
        // the user wants to undo.
        let period =
            Period::parse_absolute_or_relative(text, now_ms).filter(|period| period.is_zone_known);
        let reason = match period {
            Some(period) if period.first_ms <= now_ms + FUTURE_TOLERANCE_MS => return Ok(period.first_ms),
            Some(_) => format!("this time is in the future; it is {} now", time::rfc3339(now_ms)),
            None => "give a time with its zone, such as 2026-12-20T14:05+01:00 or 2026-12-20T13:05Z; how long ago, such as 10m; or `now`".to_owned(),
        };
        Err(NodeError::OutOfRange {
            field: "at",
            reason,
        })
    }

    /// Checks the request, and finds the restore point that it would use. Changes no data.
    pub async fn plan_restore(
        self: &Arc<Self>,
        request: &RestoreToTime,
    ) -> Result<RestorePlan, NodeError> {
        let point = self.validate_and_find_restore_point(request).await?;

        let state = self.control.state();
        let mut replaces = Vec::new();
        for options in request.steps()? {
            if let (_, Some(name)) = options.redirect_to_staging(&state)
                && let Some(bucket) = state.buckets.get(&name)
            {
                let keys =
                    plan::estimate_size(&state, &self.store, self.cluster.identity.node, bucket)
                        .keys;
                let undoable = self.can_back_up_bucket_now(&name);
                replaces.push(ReplacedBucket {
                    name,
                    keys,
                    undoable,
                });
            }
        }

        Ok(RestorePlan {
            at: time::rfc3339(point.at_ms),
            place: point.base.place(),
            encrypted: point.base.is_encrypted(),
            of_this_cluster: point.base.file.cluster == self.cluster.identity.cluster.to_string(),
            cluster: point.base.file.cluster,
            base: point.base.file.name,
            increments: point.files.iter().skip(1).count() as u64,
            bytes: point.files.iter().map(|file| file.bytes).sum(),
            replaces,
            notes: point.notes,
        })
    }

    async fn validate_and_find_restore_point(
        self: &Arc<Self>,
        request: &RestoreToTime,
    ) -> Result<RestorePoint, NodeError> {
        for options in request.steps()? {
            self.check_restorable(&options).await?;

            let state = self.control.state();
            options.check_objects_cannot_overwrite(&state)?;
            if let (_, Some(replaced_bucket)) = options.redirect_to_staging(&state) {
                state.check_not_linked(&replaced_bucket)?;
            }
        }
        request.check_app_sees_one_moment(&self.control.state())?;

        Box::pin(self.find_restore_point(
            request.at_ms,
            &request.origin,
            request.buckets.is_empty(),
        ))
        .await
    }

    /// Restores the data of the newest restore point at or before the requested time. Several
    /// buckets are restored one after the other. Stops if the receiver of `progress_tx` is dropped.
    pub async fn restore_to_time(
        self: &Arc<Self>,
        caller: &Caller,
        request: RestoreToTime,
        progress_tx: mpsc::Sender<ImportProgress>,
    ) -> Result<RestoreReport, NodeError> {
        let CombinedBackup {
            file,
            public_keys,
            steps,
            notes,
        } = with_keep_alive(self.fetch_and_combine(&request), &progress_tx).await?;
        self.control.recheck_access(caller)?;

        let mut report = RestoreReport {
            notes,
            ..RestoreReport::default()
        };
        // Suspend the app before the first bucket is saved for the undo. All buckets are then saved
        // with the same writes of the app, although at different times.
        let has_app = self.control.state().sections.app.active_version().is_some();
        if steps.len() > 1 && request.options.suspends_app && has_app {
            self.suspend_app(caller, &mut report).await?;
        }

        for options in steps {
            let options = RestoreOptions {
                key_file_text: None,
                public_keys: public_keys.clone(),
                ..options
            };
            let file = file.try_clone().map_err(refusal_error)?;
            let job = self.start_restore_job(&options, 0);
            let prepare = self.verify_and_lock(job, caller, options, file);
            match Box::pin(fetch_and_run(prepare, progress_tx.clone())).await {
                Ok(step_report) => report.add(step_report),
                Err(error) if report.buckets.is_empty() => return Err(error),
                Err(error) => {
                    // The notes say how to undo the restores that are complete.
                    let notes: String = report
                        .notes
                        .iter()
                        .map(|note| format!("; {note}"))
                        .collect();
                    let restored = quoted_list(&report.buckets) + &notes;
                    return Err(NodeError::RestoreStoppedAfter {
                        restored,
                        source: Box::new(error),
                    });
                }
            }
        }
        Ok(report)
    }

    /// Downloads the chain and combines it into one unencrypted full backup.
    async fn fetch_and_combine(
        self: &Arc<Self>,
        request: &RestoreToTime,
    ) -> Result<CombinedBackup, NodeError> {
        let point = self.validate_and_find_restore_point(request).await?;
        let key_file = request.options.key_file_text.clone();
        let public_keys = match &key_file {
            Some(key_file) if point.base.is_encrypted() => {
                age_key::public_keys(key_file.reveal().as_bytes())
            }
            Some(_) | None => Vec::new(),
        };
        if point.base.is_encrypted() && key_file.is_none() {
            return Err(refusal_error(encryption::DecryptError::NoKeyFile));
        }

        let job_name = request
            .options
            .new_name
            .as_ref()
            .or(request.buckets.first());
        let total_bytes = point.files.iter().map(|file| file.bytes).sum();
        let job = self.jobs.start(
            job_name.cloned().unwrap_or_default(),
            JobStep::Receiving,
            total_bytes,
        );
        let (file_tx, files) = mpsc::channel(PREFETCHED_FILES);
        let mut reader = ChainReader {
            files,
            key_file: key_file.map(|text| text.reveal().clone().into_bytes()),
            cluster: point.base.file.cluster.clone(),
            disk: Arc::clone(&self.disk),
            job,
        };

        let permit = self.permits.acquire_long_job()?;
        let selected_buckets =
            (!request.buckets.is_empty()).then(|| BTreeSet::from_iter(request.buckets.clone()));
        let at_ms = point.at_ms;
        let combine = worker::run_blocking("combining increments", move || {
            let _permit = permit;
            Ok(reader.combine(at_ms, selected_buckets))
        });
        let send_files = async {
            let file_tx = file_tx;
            // Send the base last. The increments must already be indexed when the base is read,
            // because its lines are merged with them as they arrive.
            for file in point.files.iter().skip(1).chain(point.files.first()) {
                let Ok(slot) = file_tx.reserve().await else {
                    return;
                };
                slot.send((
                    file.clone(),
                    self.read_chain_file(&point.base.location, file),
                ));
            }
        };

        let (file, headers) = match tokio::join!(combine, send_files).0? {
            Ok(combined) => combined,
            Err(CombineError::Other(error)) => return Err(error),
            Err(CombineError::Damaged(file)) => {
                return Err(self.report_damaged_file(&point.base, &file).await);
            }
        };

        let mut notes = point.notes;
        let steps = self.skip_newer_buckets(request.steps()?, &headers, &mut notes);
        for options in &steps {
            self.check_saved_bucket(options.clone(), &headers, at_ms)?;
        }
        Ok(CombinedBackup {
            file,
            public_keys,
            steps,
            notes,
        })
    }

    /// Removes the steps of buckets that were created after the restore point, as by the deployment
    /// that is being undone, and adds a note for each. Removes none if no step would be left.
    fn skip_newer_buckets(
        &self,
        mut steps: Vec<RestoreOptions>,
        headers: &BTreeMap<String, BucketHeader>,
        notes: &mut Vec<String>,
    ) -> Vec<RestoreOptions> {
        let state = self.control.state();
        let is_newer = |options: &RestoreOptions| {
            options
                .bucket
                .as_ref()
                .is_some_and(|name| !headers.contains_key(name) && state.buckets.contains_key(name))
        };
        if steps.iter().all(is_newer) {
            return steps;
        }

        let skipped_steps = steps.extract_if(.., |options| is_newer(options));
        for name in skipped_steps.filter_map(|options| options.bucket) {
            notes.push(format!(
                "bucket `{name}` did not exist at that time, and stays as it is"
            ));
        }
        steps
    }

    /// Returns the error for a damaged file. Also raises an alarm if this cluster made the backup.
    async fn report_damaged_file(&self, base: &Base, file: &ChainFile) -> NodeError {
        let fault = base.damaged_file_fault(file);
        let refusal = refusal_error(&fault.description);
        if base.file.cluster == self.cluster.identity.cluster.to_string() {
            let report = self.report_damage(base.place().destination(), &base.file.name, fault);
            let _reported_by_the_next_check = report.await;
        }
        refusal
    }

    /// Checks in advance that the bucket of one step can be restored. The step repeats this check,
    /// but by then the earlier steps have already replaced their buckets.
    fn check_saved_bucket(
        &self,
        options: RestoreOptions,
        headers: &BTreeMap<String, BucketHeader>,
        at_ms: u64,
    ) -> Result<(), NodeError> {
        let Some(name) = &options.bucket else {
            return Ok(());
        };
        let Some(header) = headers.get(name) else {
            let names = if headers.is_empty() {
                "none".to_owned()
            } else {
                quoted_list(headers.keys())
            };
            let at = time::rfc3339(at_ms);
            return Err(refusal_error(format!(
                "there was no bucket `{name}` at {at}; the buckets were {names}"
            )));
        };
        super::check_has_values(name, header)?;

        let state = self.control.state();
        match options.redirect_to_staging(&state) {
            (_, Some(replaced_bucket)) => {
                in_place::adopt_existing_definition(&state, &replaced_bucket, &mut header.clone())
            }
            (_, None) => Ok(()),
        }
    }
}

impl RestoreReport {
    /// Merges the report of another bucket's restore into this report.
    fn add(&mut self, other: Self) {
        let Self {
            made,
            buckets,
            stored,
            expired,
            users,
            tokens,
            kept,
            mut notes,
            is_copy,
            undo_times,
        } = other;
        notes.retain(|note| !self.notes.contains(note));

        self.made = made;
        self.buckets.extend(buckets);
        self.stored += stored;
        self.expired += expired;
        self.users += users;
        self.tokens += tokens;
        self.kept.extend(kept);
        self.notes.extend(notes);
        self.is_copy = is_copy;
        self.undo_times.extend(undo_times);
    }
}

/// Reads the files of a chain as they arrive. Its methods block.
struct ChainReader {
    files: mpsc::Receiver<(ChainFile, BodyChunks)>,
    key_file: Option<Vec<u8>>,
    cluster: String,
    disk: Arc<DataDisk>,
    job: Arc<Job>,
}

impl ChainReader {
    fn combine(
        &mut self,
        at_ms: u64,
        selected_buckets: Option<BTreeSet<String>>,
    ) -> Result<(File, BTreeMap<String, BucketHeader>), CombineError> {
        let local_io_error =
            |error| CombineError::Other(NodeError::io("combining increments")(error));
        let mut overlay = Overlay::create(self.disk.dir()).map_err(local_io_error)?;

        loop {
            let (file, chunks) = self
                .files
                .blocking_recv()
                .ok_or(CombineError::Other(NodeError::Unconfirmed))?;
            if file.previous_ms.is_some() {
                self.read_and_verify(file, chunks, |line| overlay.apply(line))?;
                continue;
            }

            let output = self.disk.create_temp_file().map_err(local_io_error)?;
            let mut combiner = Combiner::new(overlay, output, at_ms, selected_buckets);
            self.read_and_verify(file, chunks, |line| combiner.add_base_line(line))?;
            return combiner.finish().map_err(local_io_error);
        }
    }

    /// Visits the lines of a file, and verifies its checksum.
    fn read_and_verify(
        &self,
        file: ChainFile,
        chunks: BodyChunks,
        visit: impl FnMut(Line<'_>) -> io::Result<()>,
    ) -> Result<(), CombineError> {
        let mut input = ChunkReader {
            chunks,
            chunk: Bytes::new(),
            digest: FileDigest::default(),
            failure: None,
            disk: &self.disk,
            job: &self.job,
        };
        let result = self.visit_lines(&file, &mut input, visit);

        // Read to the end even after an error, because only the checksum can distinguish a damaged
        // file from a wrong decryption key.
        let _error_stored_in_input = io::copy(&mut input, &mut io::sink());
        let unreadable_error = |reason: &dyn std::fmt::Display| {
            CombineError::Other(refusal_error(format!(
                "{} cannot be read: {reason}",
                file.path
            )))
        };
        match (input.failure, result) {
            (Some(reason), _) => Err(unreadable_error(&reason)),
            (None, _) if input.digest.checksum() != file.checksum => {
                Err(CombineError::Damaged(file))
            }
            (None, result) => result.map_err(|reason| unreadable_error(&reason)),
        }
    }

    fn visit_lines(
        &self,
        file: &ChainFile,
        input: &mut ChunkReader<'_>,
        mut visit: impl FnMut(Line<'_>) -> io::Result<()>,
    ) -> io::Result<()> {
        let decrypted = encryption::decrypting_reader(input, self.key_file.as_deref())
            .map_err(io::Error::other)?;
        let mut reader = Reader::open(decrypted.reader).map_err(io::Error::other)?;

        let first_line = reader.next_line().map_err(io::Error::other)?;
        let first_line = first_line.ok_or(io::ErrorKind::UnexpectedEof)?;
        self.check_header(file, &first_line)?;
        visit(first_line)?;

        while let Some(line) = reader.next_line().map_err(io::Error::other)? {
            visit(line)?;
        }
        Ok(())
    }

    /// Checks that a file's header has the expected cluster and times. For an increment, also
    /// checks that this release can read its format.
    fn check_header(&self, file: &ChainFile, first_line: &Line<'_>) -> io::Result<()> {
        let wrong_chain_error = || io::Error::other("it belongs to another chain, or was renamed");
        let Line::Record(record) = first_line else {
            return Err(wrong_chain_error());
        };

        let (cluster, at, previous) = if let Record::Increment(header) = &**record {
            if header.format > INCREMENT_FORMAT {
                return Err(io::Error::other(format!(
                    "release {} made it; update this cluster first",
                    header.release
                )));
            }
            (&header.cluster, &header.at, Some(header.previous.clone()))
        } else if let Record::Backup(header) = &**record {
            (&header.cluster, &header.started_at, None)
        } else {
            return Err(wrong_chain_error());
        };

        let is_expected = *cluster == self.cluster
            && *at == time::rfc3339(file.at_ms)
            && previous == file.previous_ms.map(time::rfc3339);
        if is_expected {
            Ok(())
        } else {
            Err(wrong_chain_error())
        }
    }
}

/// Reads a stream of chunks from a blocking thread, and computes its checksum.
struct ChunkReader<'r> {
    chunks: BodyChunks,
    chunk: Bytes,
    digest: FileDigest,
    /// Why the stream ended early.
    failure: Option<String>,
    disk: &'r DataDisk,
    job: &'r Job,
}

impl Read for ChunkReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.chunk.is_empty() && self.failure.is_none() {
            let Some(chunk) = self.chunks.blocking_recv() else {
                return Ok(0);
            };
            // Check the free space for each chunk, because combining the chain writes to the data
            // disk and must not use up the disk's reserved space.
            match self
                .disk
                .check_accepts_writes()
                .map_err(io::Error::other)
                .and(chunk)
            {
                Ok(chunk) => {
                    self.digest.update(&chunk);
                    self.job.advance(chunk.len() as u64);
                    self.chunk = chunk;
                }
                Err(error) => self.failure = Some(error.to_string()),
            }
        }

        match &self.failure {
            Some(reason) => Err(io::Error::other(reason.clone())),
            None => (&mut self.chunk).reader().read(buffer),
        }
    }
}
