//! `ringfort doctor --accept-loss`: repairs the directory of a stopped node, and gives up what is
//! not readable. A member of a cluster then gets that back from its peers, as far as they have it.
//! Every step can be interrupted and repeated.

use std::io;
use std::path::Path;
use std::sync::Arc;

use crate::doctor::losses::{Loss, RepairLedger, RepairReport};
use crate::doctor::offline::{IDENTITY_ADVICE, OfflineError, failed, free_name, hold};
use crate::doctor::{Check, CheckVerdict, Examination};
use ringfort_base::id::NodeId;
use ringfort_base::rng;
use ringfort_control::consensus::{Consensus, ProposeError};
use ringfort_control::group::Group;
use ringfort_control::lane::NoPeers;
use ringfort_control::recover::Evidence;
use ringfort_control::{group, recover};
use ringfort_proto::access::audit::record::AuditAction;
use ringfort_proto::control::{Command, State};
use ringfort_proto::kv::bucket::Kind;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::worker;
use ringfort_store::data_dir::DataDir;
use ringfort_store::identity::{self, Identity};
use ringfort_store::journal::JournalError;
use ringfort_store::journal::recovery::JournalIdentity;
use ringfort_store::marks::{MarksError, MarksFile};
use ringfort_store::memory::{self, MemoryFile};
use ringfort_store::partition::open::Owner;
use ringfort_store::repair::journal::{self, JournalRepair};
use ringfort_store::repair::{self, LostKeys};

/// Repairs a data directory, and passes the report to `show`. Damaged files are kept under other
/// names.
pub async fn accept_loss<T>(
    data: &Path,
    examination: &Examination,
    show: impl FnOnce(&RepairReport) -> T,
) -> Result<T, OfflineError> {
    let dir = hold(data)?;
    let identity = identity::read(&dir.sub("identity")).map_err(failed)?;
    let identity = identity.ok_or_else(|| failed("there is no node here"))?;
    let mut ledger = RepairLedger::open(dir.path()).map_err(failed)?;

    // A node without a peer listener runs without these files, so the repair goes on.
    if let Err(error) = identity::peer::check(&dir.sub("identity")) {
        ledger.note(format!("this is not repaired: {error}. {IDENTITY_ADVICE}"));
    }

    journal::finish_replacement(&dir.sub("journal")).map_err(failed)?;
    repair_marks(&dir, &mut ledger)?;
    repair_control(&dir, &identity, &mut ledger)?;
    let (state, _) = recover::examine(&dir.sub("control")).map_err(failed)?;

    // Request the refill or raise the fences before any data is dropped. Otherwise an interruption
    // would leave gaps, or lost rows under the old fences. A stopped member has no control
    // majority, so its refill raises the fences if necessary.
    let is_member = !state.layout.shares_with(identity.node).is_empty();
    let has_lost_data = examination.checks.iter().any(is_loss_of_data);
    let needs_refill = is_member && request_refill(&dir, has_lost_data)?;
    if !is_member && has_lost_data {
        raise_fences(&dir, identity.node)
            .await
            .map_err(|reason| failed(format!("ending the fences: {reason}")))?;
    }

    let owner = Owner {
        cluster: identity.cluster,
        node: identity.node,
        is_first_start: false,
    };
    let (journal, index) = (dir.sub("journal"), dir.sub("index"));
    let repair =
        move || Ok(repair_store(&journal, &index, owner, &state, &mut ledger).map(|()| ledger));
    let mut ledger = worker::block("repairing the store", repair)
        .await
        .map_err(failed)??;

    if needs_refill {
        MemoryFile::open(&dir.sub("journal"))
            .and_then(|(memory, _)| memory.accept_loss())
            .map_err(failed)?;
        ledger.note(
            "before it serves again, this node recovers what the other machines have".to_owned(),
        );
    } else if !is_member
        && let Err(reason) = record_in_audit(&dir, identity.node, ledger.loss_count()).await
    {
        ledger.note(format!(
            "the audit has no entry about this repair: {reason}"
        ));
    }
    ledger.finish(show).map_err(failed)
}

fn is_loss_of_data(check: &Check) -> bool {
    check.verdict == CheckVerdict::Fail
        && !matches!(check.name.as_str(), "disk" | "control" | "identity")
}

fn repair_marks(dir: &DataDir, ledger: &mut RepairLedger) -> Result<(), OfflineError> {
    let journal = dir.sub("journal");
    if matches!(MarksFile::open(&journal), Err(MarksError::Damaged { .. })) {
        let aside = MarksFile::set_aside(&journal).map_err(failed)?;
        ledger.note(format!(
            "the damaged marks of this node's part in the ring are kept as {}",
            aside.display()
        ));
    }
    Ok(())
}

fn repair_control(
    dir: &DataDir,
    identity: &Identity,
    ledger: &mut RepairLedger,
) -> Result<(), OfflineError> {
    let control = dir.sub("control");
    if recover::examine(&control).is_ok() {
        return Ok(());
    }

    let tag = rng::nonzero_u64().map_err(failed)?;
    let journal_identity = JournalIdentity {
        cluster: identity.cluster,
        node: identity.node,
        generation: 0,
        tag,
    };
    let aside = free_name(&control);

    let find_evidence = || {
        let buckets = repair::stored_buckets(&dir.sub("journal"), &dir.sub("index"))
            .map_err(io::Error::other)?;
        Ok(Evidence {
            buckets,
            format: identity::level(&dir.sub("identity")).format(),
        })
    };
    let lost = recover::accept_loss(
        &control,
        &aside,
        identity.node,
        journal_identity,
        &find_evidence,
    )
    .map_err(failed)?;

    ledger.note(format!(
        "the damaged control journal is kept as {}",
        aside.display()
    ));
    ledger
        .record(lost.into_iter().map(|text| Loss::Control { text }))
        .map_err(failed)
}

/// Repairs the journal and the index, and records each loss first. This blocks on disk I/O.
fn repair_store(
    journal: &Path,
    index: &Path,
    owner: Owner,
    state: &State,
    ledger: &mut RepairLedger,
) -> Result<(), OfflineError> {
    repair::replace_missing_index(journal, index).map_err(failed)?;

    if let Some(repair) = JournalRepair::plan(journal, index).map_err(failed)? {
        let keys = repair.lost_keys.iter().map(|key| Loss::of_key(state, key));
        ledger
            .record(keys.chain(repair.lost_writes.iter().copied().map(Loss::of_writes)))
            .map_err(failed)?;

        let aside = repair.install(journal, index, owner).map_err(failed)?;
        ledger.note(format!(
            "the damaged journal is kept as {}",
            aside.display()
        ));
    }

    let lost = LostKeys::find(journal, index, owner).map_err(failed)?;
    let keys = lost.damaged.iter().map(|key| Loss::of_key(state, key));
    ledger
        .record(keys.chain(Loss::of_gaps(state, &lost.gaps)))
        .map_err(failed)?;
    lost.accept(index).map_err(failed)
}

/// Records a loss of data, so that a member counts in no quorum until it is refilled. Returns
/// whether it needs a refill.
fn request_refill(dir: &DataDir, has_lost_data: bool) -> Result<bool, OfflineError> {
    let (memory, _) = MemoryFile::open(&dir.sub("journal")).map_err(failed)?;
    if has_lost_data {
        let loss = memory::Loss {
            why: "`ringfort doctor` has dropped damaged data".to_owned(),
            begun: false,
        };
        memory
            .change(|known| known.loss = Some(loss))
            .map_err(failed)?;
    }
    Ok(memory.read(|known| known.loss.is_some()))
}

/// Why the control group of the stopped node takes no command.
#[derive(Debug, thiserror::Error)]
enum GroupError {
    #[error(transparent)]
    Open(#[from] JournalError),
    #[error(transparent)]
    Propose(#[from] ProposeError),
}

async fn open_group(dir: &DataDir, node: NodeId) -> Result<Group, GroupError> {
    let on_poison =
        Box::new(|error: &JournalError| tracing::error!(%error, "the control journal failed"));
    let opened = Group::open(
        &dir.sub("control"),
        node,
        group::StartMode::Known,
        Arc::new(NoPeers),
        on_poison,
    )
    .await;
    Ok(opened?.0)
}

/// Raises the fences of all registers. A register's row may revert to an earlier fence, and a fence
/// would then be issued twice.
async fn raise_fences(dir: &DataDir, node: NodeId) -> Result<(), GroupError> {
    let group = open_group(dir, node).await?;
    let state = group.state();

    let mut result = Ok(());
    for (name, bucket) in state.buckets.iter() {
        if bucket.definition.kind != Kind::Register {
            continue;
        }

        result = group
            .propose(Command::RaiseFences {
                register: name.clone(),
                floor: 0,
            })
            .await
            .map(drop);
        if result.is_err() {
            break;
        }
    }
    group.close();
    Ok(result?)
}

/// Records in the audit log why some of its entries may be missing. The control journal must be
/// whole again.
async fn record_in_audit(dir: &DataDir, node: NodeId, losses: usize) -> Result<(), GroupError> {
    let group = open_group(dir, node).await?;
    let by = Caller::local().by();
    let description =
        format!("accepts the loss of damaged data with `ringfort doctor`: {losses} findings");

    // The loss may include changes of access rights.
    let entry = ringfort_proto::migrate::with_audit(
        &group.state(),
        Command::NoteAccess,
        by,
        description,
        AuditAction::Recover.into(),
    );
    let recorded = group.propose(entry).await.map(drop);
    group.close();
    Ok(recorded?)
}
