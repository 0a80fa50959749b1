//! The doctor of a stopped node checks its directory without changing it, and on request gives up the lost data. A
//! member of a cluster then gets it back from its peers, as far as they have it.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use crate::doctor::{Check, DamagedKey, Examination, Tally, Verdict};
use ringfort_base::id::NodeId;
use ringfort_base::limits::DISK_RESERVE_BYTES;
use ringfort_base::rng;
use ringfort_base::time::{self, WallTime};
use ringfort_control::consensus::Consensus;
use ringfort_control::group::Group;
use ringfort_control::lane::Nobody;
use ringfort_control::{group, recover};
use ringfort_proto::access::audit::record::AuditAction;
use ringfort_proto::access::audit::{Attribution, Via};
use ringfort_proto::control::{Command, State};
use ringfort_proto::kv::bucket::Kind;
use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::kv::object::Object;
use ringfort_store::data_dir::{DataDir, DataDirError};
use ringfort_store::disk::FsDisk;
use ringfort_store::identity::Identity;
use ringfort_store::index::fjall::FjallIndex;
use ringfort_store::index::{Change, Index, IndexError, salvage};
use ringfort_store::journal::recovery::Birth;
use ringfort_store::journal::{JournalError, Report, recovery, salvage as journal_salvage};
use ringfort_store::marks::{Marks, MarksError, MarksFile};
use ringfort_store::memory::{Loss, MemoryFile};
use ringfort_store::partition::open::SIZES;
use ringfort_store::partition::record;
use ringfort_store::partition::record::Record;
use ringfort_store::{identity, memory, space};

/// What an operator types to give up the lost data.
pub const CONFIRMATION: &str = "accept loss";

/// The timeout for flushing salvaged data.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(600);

#[derive(Debug, thiserror::Error)]
pub enum OfflineError {
    #[error("the node is running")]
    InUse,
    #[error("{0}")]
    Failed(String),
}

pub fn failed(error: impl std::fmt::Display) -> OfflineError {
    OfflineError::Failed(error.to_string())
}

/// The progress of an examination.
#[derive(Debug)]
pub enum CheckStep<'a> {
    /// The check of this part begins.
    Begins(&'static str),
    /// A group or an object was read.
    Read,
    Done(&'a Check),
}

/// Observes an examination. `Break` ends it soon after.
pub(crate) type Watch<'a> = dyn FnMut(CheckStep<'_>) -> ControlFlow<()> + 'a;

/// Checks a data directory. Changes nothing.
pub fn examine(data: &Path) -> Result<Examination, OfflineError> {
    let dir = hold(data)?;
    Ok(examine_held(dir.path(), &mut |_seen| ControlFlow::Continue(())))
}

/// Like [`examine`], for a caller that holds the lock.
pub fn examine_held(data: &Path, watch: &mut Watch<'_>) -> Examination {
    let mut examining = Examining { watch, checks: Vec::new(), stopped: false };
    let damaged = examining.run(data);
    if examining.stopped {
        let unfinished =
            "not everything was read: the examination was ended before; what is named was found until then";
        examining.checks.push(Check::warn("unfinished", unfinished));
    }
    Examination { checks: examining.checks, damaged }
}

struct Examining<'w, 'a> {
    watch: &'w mut Watch<'a>,
    checks: Vec<Check>,
    stopped: bool,
}

impl Examining<'_, '_> {
    fn run(&mut self, data: &Path) -> Vec<DamagedKey> {
        let identity = match identity::read(&data.join("identity")) {
            Ok(Some(identity)) => {
                self.done(Check::ok("identity", format!("node {} of cluster {}", identity.node, identity.cluster)));
                Some(identity)
            }
            Ok(None) => None,
            Err(error) => {
                self.done(Check::fail("identity", error.to_string()));
                return Vec::new();
            }
        };
        if !identity.as_ref().is_some_and(|identity| identity.born) {
            self.done(Check::warn("identity", "no node was fully born here; `ringfort run` does it"));
            return Vec::new();
        }
        self.done(check_space(data));
        self.begins("control");
        let control = recover::examine(&data.join("control"));
        self.done(check_journal("control", control.as_ref().map(|(_, report)| report)));
        let state = control.map_or_else(|_damaged| State::default(), |(state, _)| state);
        self.journal(&data.join("journal"));
        if self.stopped {
            return Vec::new();
        }
        self.done(match MarksFile::open(&data.join("journal")) {
            Ok(_) => Check::ok("marks", "whole".to_owned()),
            Err(error) => Check::fail("marks", error.to_string()),
        });
        match memory::read(&data.join("journal")).map(|known| known?.loss) {
            Ok(None) => {}
            Ok(Some(loss)) => self.done(Check::warn("recovery", format!("unfinished; it began because {}", loss.why))),
            Err(error) => self.done(Check::fail("recovery", error.to_string())),
        }
        self.objects(&data.join("index"), &state)
    }

    fn journal(&mut self, dir: &Path) {
        self.begins("journal");
        let examined = recovery::examine(&FsDisk::new(dir.to_owned()), &mut |_, _| {
            self.read().map_err(|source| JournalError::Io { doing: "examining", source })
        });
        if !self.stopped {
            self.done(check_journal("journal", examined.as_ref().map(|(_, report)| report)));
        }
    }

    fn objects(&mut self, dir: &Path, state: &State) -> Vec<DamagedKey> {
        self.begins("index");
        let mut tally = Tally::new();
        let walked = salvage::walk(dir, &mut |key, object| {
            tally.object(state, key, object);
            self.read().map_err(|error| IndexError::Io { detail: error.to_string() })
        });
        match walked {
            Ok(unreadable) => tally.unreadable.extend(unreadable.in_words()),
            Err(_ended) if self.stopped => {}
            Err(error) => tally.unreadable.push(format!("all of it ({error})")),
        }
        let (objects, damaged) = tally.check();
        let is_whole = objects.verdict == Verdict::Ok;
        self.done(objects);

        // The walk reads no filters, and a damaged one fails reads of single keys.
        if is_whole && !self.stopped {
            let advice =
                "a file is damaged outside its objects; `ringfort doctor --accept-loss` rebuilds it and loses nothing";
            match salvage::has_damaged_table(dir) {
                Ok(false) => {}
                Ok(true) => self.done(Check::warn("tables", advice)),
                Err(error) => self.done(Check::fail("tables", error.to_string())),
            }
        }
        damaged
    }

    fn begins(&mut self, part: &'static str) {
        self.stopped |= (self.watch)(CheckStep::Begins(part)).is_break();
    }

    fn read(&mut self) -> std::io::Result<()> {
        self.stopped |= (self.watch)(CheckStep::Read).is_break();
        if self.stopped { Err(std::io::ErrorKind::Interrupted.into()) } else { Ok(()) }
    }

    fn done(&mut self, check: Check) {
        self.stopped |= (self.watch)(CheckStep::Done(&check)).is_break();
        self.checks.push(check);
    }
}

/// Takes the directory's lock. Fails on a directory without a node, rather than initialising it.
pub fn hold(data: &Path) -> Result<DataDir, OfflineError> {
    if !data.join("identity").exists() {
        return Err(OfflineError::Failed(format!("there is no node in {}", data.display())));
    }
    DataDir::open(data).map_err(|error| match error {
        DataDirError::InUse { .. } => OfflineError::InUse,
        other @ (DataDirError::NotOurs { .. } | DataDirError::Io { .. }) => failed(other),
    })
}

fn check_space(data: &Path) -> Check {
    match space::look(data) {
        Ok(space) if space.free < DISK_RESERVE_BYTES => {
            Check::fail("disk", format!("only {} MiB are free: writes are refused", space.free >> 20))
        }
        Ok(space) => match space.short_of_files() {
            Some(left) => {
                Check::fail("disk", format!("no room for more files (inodes), {left} are left: writes are refused"))
            }
            None => Check::ok("disk", format!("{} MiB free", space.free >> 20)),
        },
        Err(error) => Check::fail("disk", error.to_string()),
    }
}

fn check_journal(name: &'static str, report: Result<&Report, &JournalError>) -> Check {
    match report {
        Ok(report) if report.mended.is_empty() => {
            Check::ok(name, format!("{} groups to replay, all whole", report.groups))
        }
        Ok(report) => Check::warn(name, report.mended.join("; ")),
        Err(error) => Check::fail(name, error.to_string()),
    }
}

/// Gives up the lost data and returns a description of each loss. Damaged files are kept under other names.
pub async fn accept_loss(data: &Path, examination: &Examination) -> Result<Vec<String>, OfflineError> {
    let dir = hold(data)?;
    let identity = identity::read(&dir.sub("identity")).map_err(failed)?;
    let identity = identity.ok_or_else(|| failed("there is no node here"))?;
    let mut lost = Vec::new();
    let marks = dir.sub("journal");
    if matches!(MarksFile::open(&marks), Err(MarksError::Damaged { .. })) {
        let aside = MarksFile::set_aside(&marks).map_err(failed)?;
        lost.push(format!(
            "the marks of this node's part in the ring, kept as {}: it merges again what it had not reported, and does not \
             tell other nodes what they missed while they were silent",
            aside.display()
        ));
    }
    if recover::examine(&dir.sub("control")).is_err() {
        let aside = free_name(&dir.sub("control"));
        let birth = birth(&identity)?;
        lost.extend(recover::accept_loss(&dir.sub("control"), &aside, identity.node, birth).map_err(failed)?);
        // The marks may refer to layout changes that are lost, and the node would wait for those.
        let forget = |marks: &mut Marks| (marks.adopted, marks.synced) = (0, BTreeMap::new());
        MarksFile::open(&marks).map_err(failed)?.change(forget).map_err(failed)?;
        lost.push(format!("the damaged control journal is kept as {}", aside.display()));
    }

    // Before data is dropped, or an interruption would leave gaps, or lost rows under the old fences. A stopped member has
    // no control majority, so its refill ends the fences if it must.
    let refill = request_refill(&dir, identity.node, examination)?;
    if refill.is_none()
        && let Err(reason) = end_fences(&dir, identity.node).await
    {
        lost.push(format!("the fences of registers could not be ended: {reason}"));
    }

    lost.extend(salvage::accept_loss(&dir.sub("index")).map_err(failed)?);
    if recovery::examine(&FsDisk::new(dir.sub("journal")), &mut |_, _| Ok(())).is_err() {
        lost.extend(rebuild_journal(&dir, &identity)?);
    }
    lost.extend(remove_damaged(&dir)?);

    if let Some(memory) = refill {
        // The journal's directory may have been replaced.
        memory.write_again().and_then(|()| memory.accept_loss()).map_err(failed)?;
        lost.push("before it serves again, this node recovers what the other machines have".to_owned());
    } else if let Err(reason) = tell_audit(&dir, identity.node, lost.len()).await {
        lost.push(format!("the audit could not be told of it: {reason}"));
    }
    Ok(lost)
}

/// Records a loss of data, so that a member counts in no quorum until it is refilled. `None` if it needs no refill.
fn request_refill(dir: &DataDir, me: NodeId, examination: &Examination) -> Result<Option<MemoryFile>, OfflineError> {
    let (state, _) = recover::examine(&dir.sub("control")).map_err(failed)?;
    if state.layout.shares_with(me).is_empty() {
        return Ok(None);
    }

    let (memory, _) = MemoryFile::open(&dir.sub("journal")).map_err(failed)?;
    let is_loss = |check: &Check| check.verdict == Verdict::Fail && !matches!(check.name.as_str(), "disk" | "control");
    if examination.checks.iter().any(is_loss) {
        let loss = Loss { why: "`ringfort doctor` has dropped damaged data".to_owned(), begun: false };
        memory.change(|known| known.loss = Some(loss)).map_err(failed)?;
    }
    Ok(memory.read(|known| known.loss.is_some()).then_some(memory))
}

async fn open_group(dir: &DataDir, me: NodeId) -> Result<Group, String> {
    let on_poison = Box::new(|error: &JournalError| tracing::error!(%error, "the control journal failed"));
    let opened = Group::open(&dir.sub("control"), me, group::Birth::Known, Arc::new(Nobody), on_poison).await;
    Ok(opened.map_err(|error| error.to_string())?.0)
}

/// A register's row may revert to an earlier fence, and a fence would then be issued twice.
async fn end_fences(dir: &DataDir, me: NodeId) -> Result<(), String> {
    let group = open_group(dir, me).await?;
    let state = group.state();
    let mut ended = Ok(());
    for (name, _) in state.buckets.iter().filter(|(_, bucket)| bucket.definition.kind == Kind::Register) {
        ended = group.propose(Command::RaiseFences { register: name.clone(), floor: 0 }).await.map(drop);
        if ended.is_err() {
            break;
        }
    }
    group.close();
    ended.map_err(|error| error.to_string())
}

/// Records in the audit log why some of its entries may be missing. The control journal must be whole again.
async fn tell_audit(dir: &DataDir, me: NodeId, given_up: usize) -> Result<(), String> {
    let group = open_group(dir, me).await?;
    let by =
        Attribution { name: "local owner".to_owned(), via: Via::Local, from: None, at_ms: WallTime::now().as_millis() };
    let what = format!("accepts the loss of damaged data with `ringfort doctor`: {given_up} findings");
    // The loss may include changes of access rights.
    let order = Command::NoteAccess.with_audit(by, what, AuditAction::Recover.into(), group.state().level());
    let told = group.propose(order).await.map(|_noted| ()).map_err(|error| error.to_string());
    group.close();
    told
}

fn birth(identity: &Identity) -> Result<Birth, OfflineError> {
    let tag = rng::nonzero_u64().map_err(failed)?;
    Ok(Birth { cluster: identity.cluster, node: identity.node, generation: 0, tag })
}

/// An unused name beside `dir`.
pub(crate) fn free_name(dir: &Path) -> std::path::PathBuf {
    let name = |n: u32| dir.with_extension(format!("lost-{n}"));
    (1..).map(name).find(|path| !path.exists()).unwrap_or_else(|| name(0))
}

/// Applies every intact group to the index, then begins a new journal of the next generation.
pub fn rebuild_journal(dir: &DataDir, identity: &Identity) -> Result<Vec<String>, OfflineError> {
    let journal = dir.sub("journal");
    let salvaged = journal_salvage::read(&Arc::new(FsDisk::new(journal.clone()))).map_err(failed)?;
    let opened = salvage::open(&dir.sub("index")).map_err(failed)?;
    let mut objects = 0_u64;
    for records in salvaged.groups.values() {
        for bytes in records {
            if let Some((key, object)) = record::decode(bytes).as_ref().and_then(Record::change) {
                opened.index.apply(&[Change { key, object }]).map_err(failed)?;
                objects += u64::from(object.is_some());
            }
        }
    }
    opened.index.settle(time::mono() + SETTLE_TIMEOUT).map_err(failed)?;
    let aside = free_name(&journal);
    std::fs::rename(&journal, &aside).map_err(failed)?;
    std::fs::create_dir(&journal).map_err(failed)?;
    let generation = salvaged.superblock.map_or(0, |known| known.generation) + 1;
    let birth = Birth { generation, ..birth(identity)? };
    let (log, _) = recovery::open(Arc::new(FsDisk::new(journal.clone())), SIZES, Some(birth), &mut |_, _| Ok(()))
        .map_err(failed)?;
    log.close().map_err(failed)?;
    // Only after the journal is open, because a new journal needs an empty directory.
    MarksFile::carry_over(&aside, &journal).map_err(failed)?;
    let mut lost: Vec<String> = salvaged.missing.iter().map(|group| format!("journal group {group}")).collect();
    lost.push(format!("{objects} objects were read from the damaged journal, which is kept as {}", aside.display()));
    Ok(lost)
}

/// Removes the objects that answer `corrupt`, so that their keys are absent.
fn remove_damaged(dir: &DataDir) -> Result<Vec<String>, OfflineError> {
    let mut bad = Vec::new();
    salvage::walk(&dir.sub("index"), &mut |key, bytes| {
        let whole = IndexKey::parse(key).is_some_and(|parsed| Object::decode(&parsed, bytes).is_ok());
        if !whole {
            bad.push(key.to_vec());
        }
        Ok(())
    })
    .map_err(failed)?;
    let index = FjallIndex::open(&dir.sub("index").join("db")).map_err(failed)?;
    let removals: Vec<_> = bad.iter().map(|key| Change { key, object: None }).collect();
    index.apply(&removals).map_err(failed)?;
    index.settle(time::mono() + SETTLE_TIMEOUT).map_err(failed)?;
    Ok(bad.iter().map(|key| format!("object {}", key.escape_ascii())).collect())
}
