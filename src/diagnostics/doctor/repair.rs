//! Implements `ringfort doctor --accept-loss`, which repairs the data directory of a stopped node
//! and discards what is unreadable. Every step can be interrupted and repeated.
//!
//! A cluster member later resyncs the lost data from its peers, which is called a *refill*.

use std::io;
use std::path::Path;
use std::sync::Arc;

use crate::doctor::losses::{Loss, PendingRepairReport, RepairReport};
use crate::doctor::offline::{
    IDENTITY_ADVICE, OfflineError, lock_data_dir, to_offline_error, unused_sibling_path,
};
use crate::doctor::{Check, CheckVerdict, Examination};
use ringfort_base::id::NodeId;
use ringfort_base::rng;
use ringfort_control::consensus::{Consensus, ProposeError};
use ringfort_control::group::Group;
use ringfort_control::lane::NoPeers;
use ringfort_control::recover::LossEvidence;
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
use ringfort_store::memory::{self, DurabilityFile};
use ringfort_store::partition::open::StoreOwner;
use ringfort_store::repair::journal::{self, JournalRepair};
use ringfort_store::repair::{self, LostKeys};

/// Repairs a data directory, and passes the report to `show_report`. Damaged files are renamed, not
/// deleted.
pub async fn accept_loss<T>(
    data_dir: &Path,
    examination: &Examination,
    show_report: impl FnOnce(&RepairReport) -> T,
) -> Result<T, OfflineError> {
    let dir = lock_data_dir(data_dir)?;
    let identity = identity::read(&dir.subdir("identity")).map_err(to_offline_error)?;
    let identity = identity.ok_or_else(|| to_offline_error("there is no node here"))?;
    let mut pending_report = PendingRepairReport::open(dir.path()).map_err(to_offline_error)?;

    // Continue even if the peer certificate files are missing or damaged. A node needs them only if
    // it listens for peers.
    if let Err(error) = identity::peer::check_files(&dir.subdir("identity")) {
        pending_report.add_note(format!("this is not repaired: {error}. {IDENTITY_ADVICE}"));
    }

    journal::finish_replacement(&dir.subdir("journal")).map_err(to_offline_error)?;
    quarantine_damaged_progress_file(&dir, &mut pending_report)?;
    repair_control_journal(&dir, &identity, &mut pending_report)?;
    let (state, _) = recover::read_state(&dir.subdir("control")).map_err(to_offline_error)?;

    // `repair_store` may be interrupted after it has dropped data, so prepare for the loss first. A
    // cluster member records that it needs a refill.
    let is_cluster_member = !state.layout.co_owners_of(identity.node).is_empty();
    let has_lost_data = examination.checks.iter().any(indicates_data_loss);
    let needs_refill = is_cluster_member && request_refill(&dir, has_lost_data)?;
    // The lost data may include the latest fencing tokens, so the tokens must be invalidated. That
    // needs a Raft majority, which only a standalone node has while offline. A cluster member
    // invalidates them later, during its refill, if necessary.
    if !is_cluster_member && has_lost_data {
        invalidate_fencing_tokens(&dir, identity.node)
            .await
            .map_err(|reason| to_offline_error(format!("ending the fences: {reason}")))?;
    }

    let store_owner = StoreOwner {
        cluster: identity.cluster,
        node: identity.node,
        is_first_start: false,
    };
    let (journal_dir, index_dir) = (dir.subdir("journal"), dir.subdir("index"));
    let repair_job = move || {
        Ok(repair_store(
            &journal_dir,
            &index_dir,
            store_owner,
            &state,
            &mut pending_report,
        )
        .map(|()| pending_report))
    };
    let mut pending_report = worker::run_blocking("repairing the store", repair_job)
        .await
        .map_err(to_offline_error)??;

    if needs_refill {
        DurabilityFile::open(&dir.subdir("journal"))
            .and_then(|(metadata_file, _)| metadata_file.accept_loss())
            .map_err(to_offline_error)?;
        pending_report.add_note(
            "before it serves again, this node recovers what the other machines have".to_owned(),
        );
    } else if !is_cluster_member
        && let Err(reason) =
            record_in_audit_log(&dir, identity.node, pending_report.loss_count()).await
    {
        pending_report.add_note(format!(
            "the audit has no entry about this repair: {reason}"
        ));
    }
    pending_report.finish(show_report).map_err(to_offline_error)
}

fn indicates_data_loss(check: &Check) -> bool {
    check.verdict == CheckVerdict::Fail
        && !matches!(check.name.as_str(), "disk" | "control" | "identity")
}

/// Moves the file `journal/marks` aside if it is damaged. The file holds this node's replication
/// progress, such as the partitions that it has merged from other owners.
fn quarantine_damaged_progress_file(
    dir: &DataDir,
    pending_report: &mut PendingRepairReport,
) -> Result<(), OfflineError> {
    let journal_dir = dir.subdir("journal");
    if matches!(
        MarksFile::open(&journal_dir),
        Err(MarksError::Damaged { .. })
    ) {
        let backup_path = MarksFile::quarantine(&journal_dir).map_err(to_offline_error)?;
        pending_report.add_note(format!(
            "the damaged marks of this node's part in the ring are kept as {}",
            backup_path.display()
        ));
    }
    Ok(())
}

fn repair_control_journal(
    dir: &DataDir,
    identity: &Identity,
    pending_report: &mut PendingRepairReport,
) -> Result<(), OfflineError> {
    let control_dir = dir.subdir("control");
    if recover::read_state(&control_dir).is_ok() {
        return Ok(());
    }

    let journal_id = rng::nonzero_u64().map_err(to_offline_error)?;
    let journal_identity = JournalIdentity {
        cluster: identity.cluster,
        node: identity.node,
        generation: 0,
        journal_id,
    };
    let backup_path = unused_sibling_path(&control_dir);

    let find_evidence = || {
        let buckets = repair::stored_buckets(&dir.subdir("journal"), &dir.subdir("index"))
            .map_err(io::Error::other)?;
        Ok(LossEvidence {
            buckets,
            highest_format: identity::format_level(&dir.subdir("identity")).to_stored(),
        })
    };
    let loss_descriptions = recover::repair_accepting_loss(
        &control_dir,
        &backup_path,
        identity.node,
        journal_identity,
        &find_evidence,
    )
    .map_err(to_offline_error)?;

    pending_report.add_note(format!(
        "the damaged control journal is kept as {}",
        backup_path.display()
    ));
    pending_report
        .record(
            loss_descriptions
                .into_iter()
                .map(|text| Loss::Control { text }),
        )
        .map_err(to_offline_error)
}

/// Repairs the journal and the index, and records each loss in `pending_report` before dropping the
/// data. This blocks on disk I/O.
fn repair_store(
    journal_dir: &Path,
    index_dir: &Path,
    owner: StoreOwner,
    state: &State,
    pending_report: &mut PendingRepairReport,
) -> Result<(), OfflineError> {
    repair::replace_missing_index(journal_dir, index_dir).map_err(to_offline_error)?;

    if let Some(journal_repair) =
        JournalRepair::plan(journal_dir, index_dir).map_err(to_offline_error)?
    {
        let key_losses = journal_repair
            .lost_keys
            .iter()
            .map(|key| Loss::of_key(state, key));
        pending_report
            .record(
                key_losses.chain(
                    journal_repair
                        .loss_intervals
                        .iter()
                        .copied()
                        .map(Loss::of_writes),
                ),
            )
            .map_err(to_offline_error)?;

        let backup_path = journal_repair
            .install(journal_dir, index_dir, owner)
            .map_err(to_offline_error)?;
        pending_report.add_note(format!(
            "the damaged journal is kept as {}",
            backup_path.display()
        ));
    }

    let lost_keys = LostKeys::find(journal_dir, index_dir, owner).map_err(to_offline_error)?;
    let key_losses = lost_keys
        .damaged_keys
        .iter()
        .map(|key| Loss::of_key(state, key));
    pending_report
        .record(key_losses.chain(Loss::of_gaps(state, &lost_keys.gaps)))
        .map_err(to_offline_error)?;
    lost_keys.accept(index_dir).map_err(to_offline_error)
}

/// If `has_lost_data`, records that this member needs a refill. Until the refill ends, the member
/// does not count toward any quorum. Returns whether a refill is pending, possibly from an earlier
/// loss.
fn request_refill(dir: &DataDir, has_lost_data: bool) -> Result<bool, OfflineError> {
    let (metadata_file, _) =
        DurabilityFile::open(&dir.subdir("journal")).map_err(to_offline_error)?;
    if has_lost_data {
        let loss = memory::Loss {
            description: "`ringfort doctor` has dropped damaged data".to_owned(),
            has_refill_begun: false,
        };
        metadata_file
            .update(|metadata| metadata.loss = Some(loss))
            .map_err(to_offline_error)?;
    }
    Ok(metadata_file.read(|metadata| metadata.loss.is_some()))
}

/// Why a command could not be committed to the Raft group of the stopped node.
#[derive(Debug, thiserror::Error)]
enum RaftGroupError {
    #[error(transparent)]
    Open(#[from] JournalError),
    #[error(transparent)]
    Propose(#[from] ProposeError),
}

async fn open_raft_group(dir: &DataDir, node: NodeId) -> Result<Group, RaftGroupError> {
    let on_journal_failure =
        Box::new(|error: &JournalError| tracing::error!(%error, "the control journal failed"));
    let open_result = Group::open(
        &dir.subdir("control"),
        node,
        group::StartMode::Existing,
        Arc::new(NoPeers),
        on_journal_failure,
    )
    .await;
    Ok(open_result?.0)
}

/// Invalidates the fencing tokens of all register buckets, which hold locks. Otherwise, if the
/// repair drops a lock's latest token, the same token could be issued again to another holder.
async fn invalidate_fencing_tokens(dir: &DataDir, node: NodeId) -> Result<(), RaftGroupError> {
    let group = open_raft_group(dir, node).await?;
    let state = group.state();

    let mut result = Ok(());
    for (name, bucket) in state.buckets.iter() {
        if bucket.definition.kind != Kind::Register {
            continue;
        }

        result = group
            .propose(Command::RaiseFencingTokens {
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

/// Records the repair in the audit log, to explain why audit entries may be missing. The control
/// journal (the Raft log) must already be repaired.
async fn record_in_audit_log(
    dir: &DataDir,
    node: NodeId,
    loss_count: usize,
) -> Result<(), RaftGroupError> {
    let group = open_raft_group(dir, node).await?;
    let author = Caller::local().attribution();
    let description =
        format!("accepts the loss of damaged data with `ringfort doctor`: {loss_count} findings");

    // Record the repair as an access change, because the lost audit entries may include changes of
    // access rights.
    let audit_command = ringfort_proto::migrate::with_audit(
        &group.state(),
        Command::AccessAuditOnly,
        author,
        description,
        AuditAction::Recover.into(),
    );
    let propose_result = group.propose(audit_command).await.map(drop);
    group.close();
    Ok(propose_result?)
}
