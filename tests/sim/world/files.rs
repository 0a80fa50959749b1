//! Rival uploads, deletes, downloads and sweepers of files. Each actor does what a node's file
//! service does, one request at a time, and may die between any two. Rows are strong keys of bucket
//! 0, and chunks are keys of bucket 1.

use std::collections::{BTreeMap, VecDeque};

use super::{KEYS, ROUGH, World};
use crate::check::{Promise, Violation};
use crate::client::{Doing, Intent};
use crate::io::host_of;
use crate::queue::Us;
use ringfort_base::codec::Blob;
use ringfort_base::id::OpId;
use ringfort_proto::files::{
    CHUNK_BYTES, Chunk, Edit, FileMetadata, Precondition, UploadExtent, UploadId, Version,
};
use ringfort_proto::kv::causal::Context;
use ringfort_proto::kv::object::{Action, Condition, Object, Sibling};
use ringfort_proto::mutant::Mutant;
use ringfort_proto::paxos::operation::{Operation, OperationOutcome, etag};
use ringfort_proto::paxos::proposer::ProposalOutcome;

const FILES: usize = 2;
const UPLOADS: usize = 60;
/// Of each upload.
const CHUNKS: usize = 2;
pub const CHUNK_KEYS: usize = UPLOADS * CHUNKS;
/// A simulated second is ten minutes for a row, so that uploads stall and versions expire.
const CLOCK_SPEED: u64 = 600;

#[derive(Debug, Clone, Copy, Default)]
pub struct FileCounts {
    pub commits: u64,
    pub unknown_commits: u64,
    /// Commits of uploads that a sweeper had dropped.
    pub refused_commits: u64,
    pub chunks_read: u64,
    /// Chunks that only a sweeper's list found.
    pub orphans: u64,
}

impl FileCounts {
    pub fn add(&mut self, more: Self) {
        self.commits += more.commits;
        self.unknown_commits += more.unknown_commits;
        self.refused_commits += more.refused_commits;
        self.chunks_read += more.chunks_read;
        self.orphans += more.orphans;
    }
}

#[derive(Debug, Clone)]
enum Step {
    /// Reads the row for this edit.
    Edit(Edit),
    /// The compare-and-set of an edit, with the uploads that it drops.
    Swap(Edit, Operation, Vec<UploadExtent>),
    Write(Chunk),
    Delete(Chunk),
    /// Reads the row, and then the current version.
    Download,
    Read(Chunk),
    /// Reads the row after a chunk was missing.
    Missed(UploadId),
    /// Lists the chunks on one disk. Only the mutant has a row by then.
    List(Option<FileMetadata>),
    /// Reads the row for the listed chunks. Only the mutant has no list by then.
    Judge(Option<Vec<Chunk>>),
}

#[derive(Debug, Default)]
struct Actor {
    file: usize,
    steps: VecDeque<Step>,
    /// The request in flight, and when it was sent.
    sent: Option<(Step, Us)>,
    /// The answer to a request about a chunk: whether it was written or found.
    has_chunk: Option<bool>,
}

#[derive(Debug, Default)]
pub struct Files {
    actors: BTreeMap<usize, Actor>,
    uploads: usize,
    /// When the first deletion of a chunk of each upload was sent.
    deleted: BTreeMap<UploadId, Us>,
    pub counts: FileCounts,
}

impl Files {
    pub fn note_answer(&mut self, client: usize, has_chunk: bool) {
        self.actors
            .entry(client)
            .and_modify(|actor| actor.has_chunk = Some(has_chunk));
    }
}

fn extent(upload: UploadId) -> UploadExtent {
    UploadExtent {
        upload,
        chunks_max: CHUNKS as u32,
    }
}

fn key_of(chunk: Chunk) -> usize {
    KEYS + chunk.upload.0 as usize * CHUNKS + chunk.number as usize
}

/// The files take the upload ids in turns.
fn chunks_of(file: usize) -> impl Iterator<Item = Chunk> {
    (file..UPLOADS)
        .step_by(FILES)
        .flat_map(|id| extent(UploadId(id as u128)).iter_chunks())
}

fn row_of(value: Option<&Sibling>) -> FileMetadata {
    let decode = |(_, body): (_, &Blob)| {
        FileMetadata::decode(&body.0).unwrap_or_else(|error| unreachable!("a row: {error}"))
    };
    value
        .and_then(|value| value.live_value(0))
        .map(decode)
        .unwrap_or_default()
}

fn value_of(object: Option<&Object>) -> Option<&Sibling> {
    object?.live_siblings(0).next()
}

impl World {
    pub(super) fn file_turn(&mut self, client: usize) {
        let mut actor = self.files.actors.remove(&client).unwrap_or_default();
        match (
            actor.sent.take().map(|(step, _)| step),
            actor.has_chunk.take(),
        ) {
            (Some(Step::Read(_)), Some(true)) => self.files.counts.chunks_read += 1,
            (Some(Step::Read(chunk)), Some(false)) => {
                actor.steps = [Step::Missed(chunk.upload)].into()
            }
            (Some(step), None) => self.step_failed(&mut actor, step),
            _ => {}
        }
        let dies = !self.calm && self.io.rng.chance(30_000);
        if actor.steps.is_empty() || dies {
            actor = self.next_job();
        }
        match actor.steps.pop_front() {
            Some(step) => self.send_step(client, &mut actor, step),
            None => self.done(client),
        }
        self.files.actors.insert(client, actor);
    }

    fn next_job(&mut self) -> Actor {
        let mut file = self.io.rng.below(FILES as u64) as usize;
        // The uploads are spread over all faults.
        let may_upload = !self.calm
            && (self.files.uploads as u64) < UPLOADS as u64 * self.io.queue.now() / ROUGH;
        let steps = match self.io.rng.below(20) {
            _ if self.calm && self.check_files().is_ok() => Vec::new(),
            0..8 if may_upload => {
                let upload = UploadId(self.files.uploads as u128);
                file = self.files.uploads % FILES;
                self.files.uploads += 1;
                let size = (CHUNKS * CHUNK_BYTES) as u64;
                let version = Version {
                    upload,
                    size,
                    sha256: [0; 32],
                    content_type: String::new(),
                    uploaded_ms: 0,
                };
                let mut steps = vec![Step::Edit(Edit::Begin(
                    extent(upload),
                    Precondition::default(),
                ))];
                steps.extend(extent(upload).iter_chunks().map(Step::Write));
                steps.extend(
                    self.io
                        .rng
                        .chance(200_000)
                        .then_some(Step::Edit(Edit::Renew(upload))),
                );
                steps.push(Step::Edit(Edit::Commit(version, Precondition::default())));
                steps
            }
            8 if !self.calm => vec![Step::Edit(Edit::Delete(Precondition::default()))],
            9 if !self.calm => vec![Step::Edit(Edit::Pin)],
            10..13 => vec![Step::Edit(Edit::Expire)],
            13.. if Mutant::ChunkGcReadsMetadataFirst.is_on() => vec![Step::Judge(None)],
            13.. => vec![Step::List(None)],
            _ => vec![Step::Download],
        };
        Actor {
            file,
            steps: steps.into(),
            ..Actor::default()
        }
    }

    fn send_step(&mut self, client: usize, actor: &mut Actor, step: Step) {
        let now = self.io.queue.now();
        self.io
            .trace(|| format!("c{client}, file {}: {step:?}", actor.file));
        self.disturbed_at = self.disturbed_at.max(now.min(3 * ROUGH));
        match &step {
            Step::Edit(_) | Step::Download | Step::Missed(_) | Step::Judge(_) => {
                self.send_strong(client, actor.file, Operation::Read);
            }
            Step::Swap(_, operation, _) => self.send_strong(client, actor.file, operation.clone()),
            Step::Write(chunk) => self.send_chunk(client, *chunk, Intent::Put),
            Step::Read(chunk) => self.send_chunk(client, *chunk, Intent::Read),
            Step::Delete(chunk) => {
                self.files.deleted.entry(chunk.upload).or_insert(now);
                self.send_chunk(client, *chunk, Intent::Delete);
            }
            Step::List(row) => {
                let disk = &self.io.rng.pick(&self.nodes).disk.durable;
                let is_here =
                    |chunk: &Chunk| value_of(disk.objects[key_of(*chunk)].as_deref()).is_some();
                let listed = chunks_of(actor.file).filter(is_here).collect();
                match row {
                    Some(row) => self.delete_orphans(actor, listed, row),
                    None => actor.steps.push_front(Step::Judge(Some(listed))),
                }
                return self.done(client);
            }
        }
        actor.sent = Some((step, now));
    }

    fn send_chunk(&mut self, client: usize, chunk: Chunk, intent: Intent) {
        let now = self.io.queue.now();
        let key = key_of(chunk);
        let op = OpId(self.next_op);
        self.next_op += 1;
        let began = matches!(intent, Intent::Read).then(|| self.io.reference.read_begins(now, key));
        if began.is_none() {
            self.io.reference.write_begins(
                now,
                key,
                op,
                &Context::new(),
                matches!(intent, Intent::Delete),
            );
        }
        let doing = Doing {
            key,
            intent,
            op,
            basis: None,
            began,
            tries: 0,
            keyed: false,
            perhaps_done: false,
        };
        self.clients[client].doing = Some(doing);
        self.ask(client);
    }

    fn delete_orphans(&mut self, actor: &mut Actor, mut listed: Vec<Chunk>, row: &FileMetadata) {
        listed.retain(|chunk| !row.refers_to(chunk.upload));
        self.files.counts.orphans += listed
            .iter()
            .filter(|it| !self.files.deleted.contains_key(&it.upload))
            .count() as u64;
        actor.steps.extend(listed.into_iter().map(Step::Delete));
    }

    /// A request failed, or its outcome is unknown.
    fn step_failed(&mut self, actor: &mut Actor, step: Step) {
        let abort = |upload| [Step::Edit(Edit::Abort(upload))];
        let abort_and_delete = |upload| {
            extent(upload)
                .iter_chunks()
                .map(Step::Delete)
                .chain(abort(upload))
                .collect()
        };
        self.files.counts.unknown_commits +=
            u64::from(matches!(step, Step::Swap(Edit::Commit(..), ..)));
        match step {
            Step::Write(_) if self.io.rng.chance(500_000) => actor.steps.push_front(step),
            Step::Write(Chunk { upload, .. }) => actor.steps = abort_and_delete(upload),
            Step::Swap(Edit::Commit(version, _), ..)
                if Mutant::DeleteAfterAnUnknownCommit.is_on() =>
            {
                actor.steps = abort_and_delete(version.upload);
            }
            Step::Swap(
                Edit::Begin(UploadExtent { upload, .. }, _)
                | Edit::Commit(Version { upload, .. }, _),
                ..,
            ) => {
                actor.steps = abort(upload).into();
            }
            Step::Edit(Edit::Commit(..)) => actor.steps.push_front(step),
            Step::Edit(Edit::Renew(_)) | Step::Swap(Edit::Renew(_), ..) => {}
            _ => actor.steps.clear(),
        }
    }

    /// The answer to a request about a row.
    pub(super) fn file_end(&mut self, client: usize, end: ProposalOutcome) {
        let mut actor = self.files.actors.remove(&client).unwrap_or_default();
        match (actor.sent.take(), end) {
            (Some((step, sent)), ProposalOutcome::Done(OperationOutcome::Found(value))) => {
                self.row_read(&mut actor, step, sent, value)
            }
            (
                Some((Step::Swap(edit, _, dropped), _)),
                ProposalOutcome::Done(OperationOutcome::Written { .. }),
            ) => {
                self.files.counts.commits += u64::from(matches!(edit, Edit::Commit(..)));
                actor.steps.extend(
                    dropped
                        .into_iter()
                        .flat_map(UploadExtent::iter_chunks)
                        .map(Step::Delete),
                );
            }
            (
                Some((Step::Swap(edit, ..), _)),
                ProposalOutcome::Done(OperationOutcome::Refused(..)) | ProposalOutcome::Failed,
            ) => {
                actor.steps.push_front(Step::Edit(edit));
            }
            (Some((step, _)), _) => self.step_failed(&mut actor, step),
            (None, _) => {}
        }
        self.files.actors.insert(client, actor);
        self.done(client);
    }

    fn row_read(&mut self, actor: &mut Actor, step: Step, sent: Us, value: Option<Sibling>) {
        let row = row_of(value.as_ref());
        let current = row.current.as_ref().map(|version| version.upload);
        let is_deleted = current
            .and_then(|upload| self.files.deleted.get(&upload))
            .is_some_and(|at| *at < sent);
        if is_deleted || matches!(step, Step::Missed(upload) if row.refers_to(upload)) {
            return self.io.check(Err(Violation(
                Promise::Whole,
                format!("{row:?} has lost a chunk"),
            )));
        }
        match step {
            Step::Download => actor.steps.extend(
                current
                    .into_iter()
                    .flat_map(|it| extent(it).iter_chunks())
                    .map(Step::Read),
            ),
            Step::Judge(Some(listed)) => self.delete_orphans(actor, listed, &row),
            Step::Judge(None) => actor.steps.push_front(Step::List(Some(row))),
            Step::Edit(edit) => match row.with_edit(&edit, self.row_time_ms()) {
                Ok(new) if new == row => {}
                Ok(new) => {
                    let put = |it: Vec<u8>| Action::Put {
                        content_type: String::new(),
                        body: Blob(it.into()),
                        ttl_ms: None,
                    };
                    let action = new.encode().map_or(Action::Delete, put);
                    let condition = value.map_or(Condition::Absent, |value| {
                        Condition::MatchesEtag(vec![etag(value.dot)])
                    });
                    let operation = Operation::Write {
                        action,
                        condition,
                        idempotency_key: None,
                    };
                    actor.steps.push_front(Step::Swap(
                        edit,
                        operation,
                        row.uploads_dropped_by(&new),
                    ));
                }
                Err(_refusal) => {
                    self.files.counts.refused_commits +=
                        u64::from(matches!(edit, Edit::Commit(..)));
                    actor.steps.clear();
                }
            },
            _ => {}
        }
    }

    /// The clock of any node.
    fn row_time_ms(&mut self) -> u64 {
        (self.io.now_ms() * CLOCK_SPEED)
            .saturating_add_signed(self.io.rng.pick(&self.nodes).clock_ms)
    }

    /// What the owners of a key hold.
    fn copies(&self, key: usize) -> impl Iterator<Item = Option<&Sibling>> {
        let view = self.io.log.last();
        let numbers = view.buckets[self.io.bucket_of[key]].numbers;
        let owners = view
            .layout
            .assignment(self.io.partition_of[key])
            .write_owners(numbers);
        owners.map(move |owner| {
            value_of(self.nodes[host_of(owner)].disk.durable.objects[key].as_deref())
        })
    }

    /// In the end the owners hold the chunks of the current versions, and no others.
    pub(super) fn check_files(&self) -> Result<(), Violation> {
        for file in 0..FILES {
            for row in self.copies(file).map(row_of) {
                for chunk in chunks_of(file) {
                    let is_current = row
                        .current
                        .as_ref()
                        .is_some_and(|version| version.upload == chunk.upload);
                    if self
                        .copies(key_of(chunk))
                        .any(|copy| copy.is_some() != is_current)
                    {
                        let (promise, is) = if is_current {
                            (Promise::Whole, "lost")
                        } else {
                            (Promise::Well, "left")
                        };
                        return Err(Violation(promise, format!("{chunk:?} of {row:?} is {is}")));
                    }
                }
            }
        }
        Ok(())
    }
}
