//! Rebuilds a damaged control directory (the Raft log and snapshot). The sources are the snapshot,
//! the backup [copy] of the Raft state machine, and the intact record groups in the log. A record
//! group is the set of records that one disk sync wrote.
//!
//! A *member* here is a node of a multi-node cluster. A member repairs itself at startup, because
//! the repair loses nothing: it keeps the entries that are certainly committed, and the leader
//! resends the rest. The member does not vote until then.
//!
//! In a single-node cluster, no peer can resend entries. The repair then applies every readable
//! entry, and runs only after an operator has accepted the loss.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::log::record::RaftRecord;
use crate::recover::{
    EvidenceReader, LossEvidence, corrupt_directory_error, finish_interrupted_replace, is_outdated,
    new_group_snapshot, read_state, replace_directory,
};
use crate::snapshot::Snapshot;
use crate::types::{
    Ballot, EntryContent, EntryId, LogEntry, Members, MembershipEntry, index_after,
};
use crate::{copy, snapshot};
use ringfort_base::id::NodeId;
use ringfort_base::rng;
use ringfort_base::time::{self, WallTime};
use ringfort_proto::access::audit::Attribution;
use ringfort_proto::control::copy::RestoredCopy;
use ringfort_proto::control::orphans::StoredBuckets;
use ringfort_proto::control::replay::LossyReplay;
use ringfort_proto::control::{ClusterIdentity, Command, State};
use ringfort_proto::kv::bucket::sequence_number_of;
use ringfort_store::disk::FsDisk;
use ringfort_store::journal::recovery::JournalIdentity;
use ringfort_store::journal::{JournalError, salvage};
use ringfort_store::marks::MarksFile;
use ringfort_store::memory::DurabilityFile;
use ringfort_store::{data_dir, memory};

/// The maximum number of losses listed in a repair's audit entry. `ringfort doctor` prints all of
/// them.
const AUDITED_LOSSES_MAX: usize = 20;
/// Advises the operator to check everything that a lost log entry may have changed.
const ADVICE_AFTER_LOSS: &str = "check buckets, tokens, users, fleets, documents and settings";

/// Replaces a member's control directory if it is damaged. Returns the corruption error and the new
/// path of the damaged files, or `None` if nothing is damaged. In a single-node cluster, fails with
/// the corruption error instead of repairing.
pub fn repair_member_if_damaged(
    dir: &Path,
    identity: JournalIdentity,
) -> Result<Option<(JournalError, PathBuf)>, JournalError> {
    finish_interrupted_replace(dir)?;
    let corruption = match read_state(dir) {
        Ok(_) => return Ok(None),
        Err(corruption @ JournalError::Corrupt { .. }) => corruption,
        Err(error) => return Err(error),
    };

    let damaged_dir = DamagedDirectory::read(dir, identity)?;
    let Some(start_snapshot) = damaged_dir.member_start_snapshot()? else {
        return Err(corruption);
    };

    let quarantine_dir = data_dir::unused_lost_path(dir);
    damaged_dir.repair_member(&quarantine_dir, &start_snapshot)?;
    Ok(Some((corruption, quarantine_dir)))
}

/// Returns the losses that an earlier repair recorded in the last audit entry of `state`. The list
/// has one element, the entry's text. For a node with peers it is empty, because the repair of
/// such a node loses nothing.
pub(super) fn recorded_losses(state: &State) -> Vec<String> {
    match state.audit.entries().next_back() {
        Some(entry) if members_except(state, None).len() <= 1 => vec![entry.description.clone()],
        Some(_) | None => Vec::new(),
    }
}

/// The readable parts of a damaged control directory.
pub(super) struct DamagedDirectory {
    dir: PathBuf,
    /// The identity of the journal that will replace the damaged one.
    identity: JournalIdentity,
    /// The state to which `entries` are applied: the snapshot or the copy, whichever is newer. If
    /// neither is readable, it is the initial state.
    base_snapshot: Snapshot,
    /// The readable log entries, by index.
    entries: BTreeMap<u64, SalvagedEntry>,
    ballot: Option<Ballot>,
    /// The last entry that is known to have been committed.
    last_committed: Option<EntryId>,
    /// Whether the journal was closed cleanly, and its last record group is intact. False if the
    /// directory is marked as outdated.
    has_intact_end: bool,
}

struct SalvagedEntry {
    entry: LogEntry,
    /// The number of gaps (missing or unreadable parts) in the journal before this entry's record.
    /// A gap after the record may hide a truncation that removed the entry.
    gaps_before: u64,
    is_committed: bool,
}

impl DamagedDirectory {
    /// Reads all that is intact in `dir`, without changing anything.
    pub fn read(dir: &Path, identity: JournalIdentity) -> Result<Self, JournalError> {
        let snapshot = match snapshot::read(dir) {
            Err(JournalError::Corrupt { .. }) => None,
            Err(error) => return Err(error),
            Ok(snapshot) => Some(snapshot),
        };
        let newest_snapshot = snapshot
            .into_iter()
            .chain(copy::read(dir, identity.cluster))
            .max_by_key(next_index);

        let journal = salvage::read(&Arc::new(FsDisk::new(dir.to_owned())))?;
        let old_generation = journal
            .superblock
            .map_or(identity.generation, |superblock| superblock.generation);
        let generation = old_generation + 1;
        let last_group_number = journal.groups.keys().next_back().copied();
        let is_closed_cleanly = journal.superblock.is_some_and(|superblock| {
            superblock.is_closed_cleanly && last_group_number == Some(superblock.durable_group)
        });

        let mut damaged_dir = Self {
            dir: dir.to_owned(),
            identity: JournalIdentity {
                generation,
                ..identity
            },
            base_snapshot: newest_snapshot.unwrap_or_default(),
            entries: BTreeMap::new(),
            ballot: None,
            last_committed: None,
            has_intact_end: is_closed_cleanly && !is_outdated(dir)?,
        };

        // Replay the intact records, and count each missing record group or unreadable record as a
        // gap.
        let mut gaps_before = 0;
        for (group_number, records) in &journal.groups {
            if !journal.groups.contains_key(&group_number.saturating_sub(1)) {
                gaps_before += 1;
            }

            for bytes in records {
                let Ok(record) = RaftRecord::decode(bytes) else {
                    gaps_before += 1;
                    continue;
                };

                // Count a purge of old entries as a gap too. It may mean that a leader's snapshot
                // replaced the earlier entries, and those may never have been committed.
                if matches!(record, RaftRecord::PurgeCheckpoint(_)) {
                    gaps_before += 1;
                }
                damaged_dir.replay(record, gaps_before);
            }
        }
        Ok(damaged_dir)
    }

    fn replay(&mut self, record: RaftRecord, gaps_before: u64) {
        match record {
            RaftRecord::Entry(entry) => {
                self.entries.split_off(&entry.id.index);
                self.entries.insert(
                    entry.id.index,
                    SalvagedEntry {
                        entry,
                        gaps_before,
                        is_committed: false,
                    },
                );
            }
            RaftRecord::Truncate { from_index } => drop(self.entries.split_off(&from_index)),
            RaftRecord::Ballot(ballot) => self.ballot = Some(ballot),
            RaftRecord::PurgeCheckpoint(checkpoint) => {
                self.ballot = checkpoint.ballot;
                self.last_committed = self.last_committed.max(Some(checkpoint.last_purged));
            }
            RaftRecord::Committed(id) => {
                self.last_committed = self.last_committed.max(Some(id));

                // Mark the entries up to `id` as committed. An entry from before a gap is doubtful,
                // because a lost record may have replaced it. Mark it only if it has the same term
                // and leader as `id`: a leader never replaces its own entries.
                for (_, salvaged_entry) in self.entries.range_mut(..=id.index).rev() {
                    if salvaged_entry.is_committed {
                        break;
                    }

                    let has_same_leader =
                        (salvaged_entry.entry.id.term, salvaged_entry.entry.id.node)
                            == (id.term, id.node);
                    salvaged_entry.is_committed =
                        salvaged_entry.gaps_before == gaps_before || has_same_leader;
                }
            }
        }
    }

    /// The directory of the journal for user data. The repair uses two metadata files in it:
    ///
    /// - `memory` records this node's peers, and whether it has lost Raft state.
    /// - `marks` records the version of the partition layout that this node has adopted.
    fn journal_dir(&self) -> PathBuf {
        self.dir.with_file_name("journal")
    }

    /// Returns the snapshot from which a member restarts, or `None` in a single-node cluster. Fails
    /// if the node has peers, but the salvaged state lists none.
    pub fn member_start_snapshot(&self) -> Result<Option<Snapshot>, JournalError> {
        let local_node = self.identity.node;
        let mut start_snapshot = self.base_snapshot.clone();
        while let Some(salvaged_entry) = self.entries.get(&next_index(&start_snapshot))
            && salvaged_entry.is_committed
        {
            apply_entry(&mut start_snapshot, &salvaged_entry.entry);
        }

        let is_peer =
            |node: &NodeId| *node != local_node && !start_snapshot.state.was_removed(*node);
        let Members { voters, learners } = &start_snapshot.membership.members;
        let mut peers = members_except(&start_snapshot.state, Some(local_node));
        peers.extend(
            voters
                .iter()
                .flatten()
                .chain(learners)
                .copied()
                .map(NodeId)
                .filter(is_peer),
        );

        // The damage may have erased the peers from the salvaged state. Check the peers in
        // `journal/memory` to confirm that this is a single node.
        if peers.is_empty() {
            let durability_record = memory::read(&self.journal_dir())
                .map_err(JournalError::io("reading the known peers"))?;
            let mut known_peers = durability_record
                .map(|durability_record| durability_record.peer_positions)
                .unwrap_or_default();
            known_peers.retain(|node| is_peer(&node));
            return if known_peers.is_empty() {
                Ok(None)
            } else {
                Err(peers_unknown_error())
            };
        }

        // The salvaged membership may date from before the peers joined, and list this node as the
        // only voter. Make the peers the voters and this node a learner. Otherwise it would elect
        // itself at once, although it lacks entries that its peers have.
        if start_snapshot.membership.members.is_sole_voter(local_node) {
            let voters = vec![peers.iter().map(|node| node.0).collect()];
            start_snapshot.membership.members = Members {
                voters,
                learners: [local_node.0].into(),
            };
        }
        Ok(Some(start_snapshot))
    }

    /// Replaces the directory of a member with one that starts from `start_snapshot`.
    pub fn repair_member(
        &self,
        quarantine_dir: &Path,
        start_snapshot: &Snapshot,
    ) -> Result<(), JournalError> {
        // Record the loss of Raft state before replacing the directory. The new journal lacks this
        // node's earlier votes and the entries that it has acknowledged.
        DurabilityFile::open(&self.journal_dir())
            .and_then(|(durability_file, _)| {
                durability_file
                    .update(|durability_record| durability_record.has_lost_raft_state = true)
            })
            .map_err(JournalError::io(
                "recording the loss of the control journal",
            ))?;

        replace_directory(&self.dir, quarantine_dir, self.identity, start_snapshot)
    }

    /// Replaces the directory of a single node with one that is rebuilt from its readable parts.
    /// Returns a description of each loss.
    pub fn repair_single_node(
        self,
        quarantine_dir: &Path,
        read_evidence: &EvidenceReader<'_>,
    ) -> Result<Vec<String>, JournalError> {
        // Read the version of the partition layout that this node last adopted. If the backup copy
        // is missing, this version reveals earlier recoveries that the salvaged state lacks.
        //
        // If `journal/marks` is damaged, use 0. `ringfort doctor` reports that damage separately.
        let adopted_layout_version = MarksFile::open(&self.journal_dir())
            .map_or(0, |marks| marks.read(|marks| marks.adopted_layout_version));
        let mut repair = SingleNodeRepair {
            snapshot: self.base_snapshot.clone(),
            adopted_layout_version,
            skipped_bucket_numbers: None,
            losses: Vec::new(),
            lossy_replay: None,
        };

        // Apply the readable entries, and record each gap between them as a loss.
        for (_, SalvagedEntry { entry, .. }) in
            self.entries.range(next_index(&self.base_snapshot)..)
        {
            // `Command::Bootstrap` initializes the cluster, and is the first command. A gap before
            // it therefore contained no command, and is not a loss.
            let has_no_earlier_command = match &entry.content {
                EntryContent::Command(command) => matches!(**command, Command::Bootstrap(_)),
                EntryContent::Blank | EntryContent::Members(_) => {
                    repair.snapshot.state.cluster_identity.is_none()
                }
            };
            if !has_no_earlier_command {
                repair.record_loss_before(entry.id.index, self.identity)?;
            }
            repair.apply(entry);
        }

        // Entries may also be missing at the end of the log.
        repair.record_loss_before(index_after(self.last_committed), self.identity)?;
        if !self.has_intact_end || repair.snapshot.state.cluster_identity.is_none() {
            let last_change = repair.snapshot.state.describe_last_change();
            repair.losses.push(format!(
                "any change of the control state after {last_change}, if there was one: {ADVICE_AFTER_LOSS}"
            ));
            repair.compensate_for_gap(self.identity)?;
        }

        let SingleNodeRepair {
            snapshot:
                Snapshot {
                    last_entry,
                    mut state,
                    ..
                },
            skipped_bucket_numbers,
            mut losses,
            ..
        } = repair;

        // If entries are lost, infer their effects from the node's data: the buckets that they
        // created, and the format level (version of the data formats) that they set.
        if let Some(skipped_numbers) = skipped_bucket_numbers {
            let LossEvidence {
                buckets,
                highest_format,
            } = read_evidence().map_err(JournalError::io("reading the node's data"))?;
            if let Some(highest_format) = highest_format
                && highest_format.level > state.level()
            {
                state.sections.format = Some(highest_format);
            }
            losses.extend(adopt_orphaned_buckets(
                &mut state,
                &buckets,
                skipped_numbers,
            ));

            // Advance the id counters again. The entries applied after the first gap may have reset
            // the fencing token counters to values that were already issued.
            state.skip_lost_ids(adopted_layout_version);
        }

        // Record the repair in the audit log.
        let audited_losses = losses
            .iter()
            .take(AUDITED_LOSSES_MAX)
            .map(String::as_str)
            .collect::<Vec<_>>()
            .join("; ");
        let attribution = Attribution::local("local owner", WallTime::now().as_millis());
        let losses_text = if losses.is_empty() {
            "nothing"
        } else {
            &audited_losses
        };
        state.audit_recovery(
            attribution,
            format!("repairs the control journal, and loses {losses_text}"),
        );

        let start_snapshot = new_group_snapshot(
            self.identity.node,
            last_entry.max(self.last_committed),
            self.ballot,
            state,
        );
        replace_directory(&self.dir, quarantine_dir, self.identity, &start_snapshot)?;
        Ok(losses)
    }
}

/// Applies the readable entries of a single node.
struct SingleNodeRepair {
    snapshot: Snapshot,
    /// The last version of the partition layout that the node had adopted.
    adopted_layout_version: u64,
    /// The bucket numbers that lost entries may have issued. At the first gap, the repair advances
    /// the bucket counter past them, so that they are not reused. `None` until then.
    skipped_bucket_numbers: Option<Range<u32>>,
    /// A description of each loss.
    losses: Vec<String>,
    /// Adapts the commands that follow a lost entry. `None` until an entry is lost.
    lossy_replay: Option<LossyReplay>,
}

impl SingleNodeRepair {
    /// Records the missing entries before `index` as lost, if there are any.
    fn record_loss_before(
        &mut self,
        index: u64,
        identity: JournalIdentity,
    ) -> Result<(), JournalError> {
        let first_missing_index = next_index(&self.snapshot);
        if index <= first_missing_index {
            return Ok(());
        }

        let last_change = self.snapshot.state.describe_last_change();
        self.losses.push(format!(
            "entries {first_missing_index} to {} of the control log, after {last_change}: {ADVICE_AFTER_LOSS}",
            index - 1
        ));
        self.compensate_for_gap(identity)
    }

    /// Skips the ids that lost entries may have issued. Also initializes the cluster again if the
    /// entry with `Command::Bootstrap` is lost.
    fn compensate_for_gap(&mut self, identity: JournalIdentity) -> Result<(), JournalError> {
        let state = &mut self.snapshot.state;
        if self.skipped_bucket_numbers.is_none() {
            self.lossy_replay = Some(LossyReplay::new(state));
            let first_skipped_number = state.next_bucket_id;
            state.skip_lost_ids(self.adopted_layout_version);
            self.skipped_bucket_numbers = Some(first_skipped_number..state.next_bucket_id);
        }

        if state.cluster_identity.is_some() {
            return Ok(());
        }

        // The secret for causal contexts (the version tokens that clients send back with a write)
        // is lost. Generate a new secret, which invalidates all existing contexts.
        let context_secret = rng::array().map_err(JournalError::io("asking for randomness"))?;
        let created_ms = WallTime::now().as_millis();
        let cluster_identity = ClusterIdentity {
            cluster: identity.cluster,
            first_node: identity.node,
            created_ms,
            context_secret,
        };
        state
            .apply(Command::Bootstrap(cluster_identity))
            .map_err(|refused| {
                JournalError::io("beginning the cluster again")(io::Error::other(refused))
            })?;

        self.losses.push("all earlier buckets, tokens, users and settings: the cluster begins again without them".into());
        Ok(())
    }

    /// Applies a readable entry. After a gap, a command is dropped if it fails, or if it assigns
    /// the id of a node, token or invite.
    fn apply(&mut self, entry: &LogEntry) {
        let (EntryContent::Command(command), Some(lossy_replay)) =
            (&entry.content, &self.lossy_replay)
        else {
            return apply_entry(&mut self.snapshot, entry);
        };
        self.snapshot.last_entry = Some(entry.id);

        let old_state = &self.snapshot.state;
        let mut new_state = old_state.clone();

        // First raise the format level (version of the data formats) to the level that the command
        // needs. The entry that originally raised the level may be lost.
        let raise_result = match command.level().to_stored() {
            Some(level) => new_state.apply(Command::RaiseFormatLevel(level)).map(drop),
            None => Ok(()),
        };

        let change_description = format!(
            "the change that {}",
            command.describe_with_old_values(old_state)
        );
        let adapted_command = lossy_replay.adapt(old_state, Command::clone(command));
        if let Err(refused) = raise_result.and_then(|()| new_state.apply(adapted_command)) {
            // Report only an operator's changes. The node's automatic changes, such as records of
            // task runs, are too numerous to report.
            let is_by_operator = matches!(
                **command,
                Command::LegacyAudited { .. } | Command::Audited { .. }
            );
            if is_by_operator {
                self.losses
                    .push(format!("{change_description} ({refused})"));
            }
            return;
        }

        // Drop a command that assigns the id of a node, token or invite. After a gap it would
        // assign a different id than it originally did, so a later revocation of the original id
        // would have no effect.
        if new_state.id_counters().node_token_invite_ids
            != old_state.id_counters().node_token_invite_ids
        {
            self.losses.push(format!(
                "{change_description}, because its number is unknown; make it again"
            ));
            return;
        }

        // A full restore from a backup first marks the cluster as a restored copy, which keeps it
        // from contacting the original cluster's external servers. If this entry completes such a
        // restore but the mark was lost, set the mark again.
        if new_state.sections.last_full_restore_ms > old_state.sections.last_full_restore_ms
            && !new_state.is_restored_copy()
        {
            let restored_at = time::rfc3339(new_state.sections.last_full_restore_ms);
            new_state.sections.restored_copy = Some(RestoredCopy {
                source_cluster_id: "unknown".to_owned(),
                made: restored_at,
            });
            self.losses.push(
                "whether this cluster is a restored copy; it is one until `ringfort promote`"
                    .to_owned(),
            );
        }

        self.snapshot.state = new_state;
    }
}

/// Recreates each orphan: a bucket whose data is still stored, but whose definition and name are
/// lost. Each orphan gets a new name. `skipped_numbers` holds the bucket numbers that the lost
/// entries may have issued. Returns a description of each loss.
fn adopt_orphaned_buckets(
    state: &mut State,
    stored_buckets: &StoredBuckets,
    skipped_numbers: Range<u32>,
) -> Vec<String> {
    // Report the buckets that were created after the first lost entry. The repair gave them new
    // ids, so they are now empty: their data is stored under the old ids.
    //
    // Identify these buckets by id, not by name. A restore into an existing bucket keeps the name,
    // but also assigns a new id.
    let recreated_buckets = state
        .user_buckets()
        .filter(|(_, bucket)| sequence_number_of(bucket.id) >= skipped_numbers.end);
    let mut losses: Vec<_> = recreated_buckets
        .map(|(name, _)| format!("the id of bucket `{name}`, which is therefore empty"))
        .collect();

    let adopted_buckets = state.adopt_orphans(stored_buckets, skipped_numbers);
    losses.extend(adopted_buckets.iter().map(|(name, kind)| {
        format!(
            "the name and settings of a bucket, whose values are now in `{name}` (kind {})",
            kind.name()
        )
    }));

    // Suspend the deployed app (the customer's program that the cluster runs), because its stateful
    // objects may be in an orphan. The app would not find them under the orphan's new name, and
    // would restart every object with an empty state.
    if !adopted_buckets.is_empty() && state.sections.app.active_version().is_some() {
        state.sections.site_app_state.is_suspended = true;
    }
    losses
}

fn next_index(snapshot: &Snapshot) -> u64 {
    index_after(snapshot.last_entry)
}

/// Applies an entry as the state machine does.
pub(super) fn apply_entry(snapshot: &mut Snapshot, entry: &LogEntry) {
    snapshot.last_entry = Some(entry.id);
    match &entry.content {
        EntryContent::Blank => {}
        EntryContent::Members(members) => {
            snapshot.membership = MembershipEntry {
                id: Some(entry.id),
                members: members.clone(),
            };
            snapshot.state.add_to_history(entry.id.index, None);
        }
        // A refused command changes nothing, as when it was first applied.
        EntryContent::Command(command) => drop(
            snapshot
                .state
                .apply_entry(entry.id.index, Command::clone(command)),
        ),
    }
}

fn members_except(state: &State, excluded_node: Option<NodeId>) -> BTreeSet<NodeId> {
    let members = state.current_members().map(|(node, _)| node);
    members
        .filter(|node| Some(*node) != excluded_node)
        .collect()
}

fn peers_unknown_error() -> JournalError {
    let reason = "it is damaged, and `control.copy` does not name the other machines, which have the control state; \
                  `ringfort remove` this machine there, and let it join again with an empty data directory";
    corrupt_directory_error(reason)
}
