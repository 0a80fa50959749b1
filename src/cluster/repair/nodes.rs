//! Computes digests (hashes) of this node's data and of its control state (the cluster metadata
//! that Raft replicates), and collects the digests of its peers. By comparing them, any node can
//! show whether all nodes agree.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::repair::Repair;
use crate::repair::view::PartitionConvergence;
use ringfort_base::id::{NodeId, PartitionId};
use ringfort_base::release;
use ringfort_base::time::{self, MonotonicTime};
use ringfort_observe::agree;
use ringfort_observe::agree::{AgreementVerdict, Comparison, NodeStateReport, Part};
use ringfort_proto::alarm_code::Code;
use ringfort_proto::cluster::exchange::heals::RepairBacklog;
use ringfort_proto::cluster::exchange::ledger::UNCOMPARED_AFTER_MS;
use ringfort_proto::cluster::member::message::StateDigests;
use ringfort_proto::control::State;
use ringfort_proto::control::members::MemberState;
use ringfort_runtime::control::view::View;

/// A node's reported digests, and how they compare with those of the other nodes. An unreachable
/// node is shown with its last report; the values are null if it never reported.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct NodeConvergence {
    pub id: NodeId,
    pub name: String,
    pub verdict: AgreementVerdict,
    /// The parts of the node's state that disagree with other nodes. Stored data is compared with
    /// the copies of the other owners. The remaining parts are compared with the majority of the
    /// nodes that have the same `digested` index.
    pub differs_in: Vec<Part>,
    /// The number of Raft log entries by which the node lags behind the most advanced node.
    #[serde(rename = "behind")]
    pub log_entries_behind: u64,
    /// Seconds since the node's report last changed.
    #[serde(rename = "said_s")]
    pub report_age_s: Option<u64>,
    /// The index of the last Raft log entry that the node has applied.
    #[serde(rename = "applied")]
    pub applied_index: Option<u64>,
    /// The Raft log index at which the node computed its digests. Two nodes are comparable if they
    /// have the same index here.
    pub digested: Option<u64>,
    /// A digest of the control state.
    #[serde(rename = "control")]
    pub control_digest: Option<String>,
    pub layout_version: Option<u64>,
    /// A digest of the layout, which assigns partitions to nodes.
    #[serde(rename = "layout")]
    pub layout_digest: Option<String>,
    /// A digest of the member list, including which members the node sees as up.
    #[serde(rename = "members")]
    pub members_digest: Option<String>,
    /// A digest of all the data that the node owns. It is equal on nodes that own the same
    /// partitions and have identical copies.
    pub data: Option<String>,
    /// The number of (partition, other owner) pairs whose copy differs from the node's copy.
    pub differing: Option<u32>,
    /// Seconds since the oldest of these differences was found.
    pub oldest_s: Option<u64>,
    /// The number of the node's partitions that were written to in the last second, or have no
    /// Merkle tree yet.
    #[serde(rename = "unsettled")]
    pub unstable_partition_count: Option<u32>,
    /// The node's estimate of the seconds until all its differences are repaired.
    pub heals_s: Option<u64>,
    /// How long the node that serves this response has been unable to compare its data with the
    /// listed node, in seconds. Null if less than a minute. This does not affect `verdict`.
    #[serde(rename = "uncompared_s")]
    pub uncompared_for_s: Option<u64>,
    /// Whether the node has raised the alarm `scrub_failed`, which reports damaged data on its
    /// disk.
    #[serde(default)]
    pub scrub_failed: bool,
}

/// Digests that are cached until the control state changes.
#[derive(Debug)]
pub(super) struct ControlDigests {
    state: Arc<State>,
    control_digest: u64,
    layout_digest: u64,
}

struct NodeReport {
    is_live: bool,
    age_s: Option<u64>,
    release: String,
    applied_index: u64,
    layout_version: u64,
    digests: StateDigests,
}

pub(super) fn to_hex(digest: u64) -> String {
    format!("{digest:016x}")
}

fn saturating_u32(count: usize) -> u32 {
    u32::try_from(count).unwrap_or(u32::MAX)
}

impl Repair {
    pub fn current_digests(&self) -> StateDigests {
        self.digests_of(&self.partition_convergence())
    }

    pub(super) fn digests_of(&self, partitions: &[PartitionConvergence]) -> StateDigests {
        let view = self.control.view();
        let (control_digest, layout_digest) = self.control_and_layout_digests(&view);
        let other_copies = partitions
            .iter()
            .flat_map(|partition| &partition.other_owners);
        let difference_ages_s: Vec<u64> = other_copies
            .filter_map(|other_owner| other_owner.difference_age_s)
            .collect();

        StateDigests {
            applied_index: view.index,
            control_digest,
            layout_digest,
            members_digest: digest_of_members(&view.state, &self.cluster.live_nodes()),
            data_digest: self.combined_digest(partitions),
            differing_copy_count: saturating_u32(difference_ages_s.len()),
            oldest_difference_age_s: difference_ages_s.into_iter().max(),
            unstable_partition_count: saturating_u32(
                partitions
                    .iter()
                    .filter(|partition| !partition.is_stable)
                    .count(),
            ),
            repair_eta_s: self.repair_eta_s(),
        }
    }

    fn control_and_layout_digests(&self, view: &View) -> (u64, u64) {
        let mut cache = self.control_digests.lock();
        if let Some(cached) = &*cache
            && Arc::ptr_eq(&cached.state, &view.state)
        {
            return (cached.control_digest, cached.layout_digest);
        }

        let control_digest = agree::digest(&*view.state);
        let layout_digest = agree::digest(&view.state.layout);
        *cache = Some(ControlDigests {
            state: Arc::clone(&view.state),
            control_digest,
            layout_digest,
        });
        (control_digest, layout_digest)
    }

    /// Estimates the seconds until this node's differences are repaired. Returns `None` if there
    /// are none, or if an owner whose copy differs is down.
    pub(super) fn repair_eta_s(&self) -> Option<u64> {
        let now = MonotonicTime::now();
        let differing_copies: Vec<(PartitionId, NodeId, u64)> = self
            .comparison_ledger
            .lock()
            .copy_states()
            .filter_map(|(partition, other_owner, copy_state)| {
                Some((partition, other_owner, copy_state.differs_since_ms?))
            })
            .collect();
        let last_found_ms = differing_copies
            .iter()
            .map(|(.., differs_since_ms)| *differs_since_ms)
            .max()?;

        let live_nodes = self.cluster.live_nodes();
        if differing_copies
            .iter()
            .any(|(_, other_owner, _)| !live_nodes.contains(other_owner))
        {
            return None;
        }

        let view = self.control.view();
        let partition_size = |partition: &PartitionId| {
            self.partition_totals(&view, *partition)
                .map_or(0, |totals| totals.bytes)
        };
        let partitions: BTreeSet<PartitionId> = differing_copies
            .iter()
            .map(|(partition, ..)| *partition)
            .collect();
        let backlog = RepairBacklog {
            pair_count: differing_copies.len(),
            pair_bytes: differing_copies
                .iter()
                .map(|(partition, ..)| partition_size(partition))
                .sum(),
            partition_bytes: partitions.iter().map(partition_size).sum(),
            last_found_ms,
        };

        let time_to_next_round =
            MonotonicTime::from_millis(self.next_round_ms.load(Ordering::Relaxed)).since(now);
        let repair_eta_ms =
            backlog.time_to_repair_ms(now.as_millis(), time::millis(time_to_next_round));
        Some(repair_eta_ms.div_ceil(1000))
    }

    /// Compares the reports of all nodes.
    pub(super) fn compare_nodes(&self, local_digests: StateDigests) -> Vec<NodeConvergence> {
        let state = self.control.state();
        let reports: Vec<(NodeId, &str, Option<NodeReport>)> = current_members(&state)
            .map(|(id, name)| (id, name, self.report_of(id, local_digests)))
            .collect();
        let comparable_reports: Vec<Option<NodeStateReport<'_>>> = reports
            .iter()
            .map(|(.., report)| comparable_report(report.as_ref()))
            .collect();

        let comparisons = agree::compare_nodes(&comparable_reports);
        reports
            .iter()
            .zip(comparisons)
            .map(|((id, name, report), comparison)| {
                self.node_convergence(*id, name, report.as_ref(), comparison)
            })
            .collect()
    }

    fn node_convergence(
        &self,
        id: NodeId,
        name: &str,
        report: Option<&NodeReport>,
        comparison: Comparison,
    ) -> NodeConvergence {
        let digests = report.map(|report| report.digests);
        let Comparison {
            verdict,
            differing_parts,
            commands_behind,
        } = comparison;
        let uncompared_ms = self
            .uncompared_since
            .lock()
            .get(&id)
            .map(|since| time::millis(since.elapsed()));

        NodeConvergence {
            id,
            name: name.to_owned(),
            verdict,
            differs_in: differing_parts,
            log_entries_behind: commands_behind,
            report_age_s: report.and_then(|report| report.age_s),
            applied_index: report.map(|report| report.applied_index),
            digested: digests.map(|digests| digests.applied_index),
            control_digest: digests.map(|digests| to_hex(digests.control_digest)),
            layout_version: report.map(|report| report.layout_version),
            layout_digest: digests.map(|digests| to_hex(digests.layout_digest)),
            members_digest: digests.map(|digests| to_hex(digests.members_digest)),
            data: digests.and_then(|digests| digests.data_digest).map(to_hex),
            differing: digests.map(|digests| digests.differing_copy_count),
            oldest_s: digests.and_then(|digests| digests.oldest_difference_age_s),
            unstable_partition_count: digests.map(|digests| digests.unstable_partition_count),
            heals_s: digests.and_then(|digests| digests.repair_eta_s),
            uncompared_for_s: uncompared_ms
                .filter(|duration_ms| *duration_ms >= UNCOMPARED_AFTER_MS)
                .map(|duration_ms| duration_ms / 1000),
            scrub_failed: self.cluster.has_alarm(id, Code::ScrubFailed),
        }
    }

    fn report_of(&self, id: NodeId, local_digests: StateDigests) -> Option<NodeReport> {
        if id == self.cluster.identity.node {
            let view = self.control.view();
            return Some(NodeReport {
                is_live: true,
                age_s: Some(0),
                release: release::own().to_owned(),
                applied_index: view.index,
                layout_version: view.state.layout.version,
                digests: local_digests,
            });
        }

        let peer_status = self.cluster.peer_status();
        let peer_state = peer_status.get(&id)?;
        let peer_report = peer_state.report.as_ref()?;
        Some(NodeReport {
            is_live: self.cluster.live_nodes().contains(&id),
            age_s: peer_state.reported_at_ms.map(|reported_at_ms| {
                MonotonicTime::from_millis(reported_at_ms)
                    .elapsed()
                    .as_secs()
            }),
            release: peer_report.release.clone(),
            applied_index: peer_report.applied_index,
            layout_version: peer_report.layout_version,
            digests: peer_report.digests?,
        })
    }
}

/// The members that are not removed, sorted by id, with their names.
fn current_members(state: &State) -> impl Iterator<Item = (NodeId, &str)> {
    state
        .members
        .iter()
        .filter(|(_, member)| member.state != MemberState::Removed)
        .map(|(id, member)| (*id, member.name.as_str()))
}

fn comparable_report(report: Option<&NodeReport>) -> Option<NodeStateReport<'_>> {
    let report = report.filter(|report| report.is_live)?;
    Some(NodeStateReport {
        release: &report.release,
        applied_index: report.applied_index,
        digests: report.digests,
    })
}

/// Returns a digest of the member list, including which members are in `live_nodes`.
pub(crate) fn digest_of_members(state: &State, live_nodes: &BTreeSet<NodeId>) -> u64 {
    let members: Vec<(NodeId, bool)> = current_members(state)
        .map(|(id, _)| (id, live_nodes.contains(&id)))
        .collect();
    agree::digest(&members)
}
