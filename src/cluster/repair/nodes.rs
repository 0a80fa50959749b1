//! Computes this node's digests and collects those of its peers, so that any node can show whether
//! all nodes have the same data and the same control state (the cluster metadata that Raft
//! replicates).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::repair::Repair;
use crate::repair::view::PartitionConvergence;
use ringfort_base::id::{NodeId, PartitionId};
use ringfort_base::release;
use ringfort_base::time::{self, SteadyTime};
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
    /// The parts of the state in which the node differs from the majority of comparable nodes. The
    /// data counts as differing if it differs from that of any other owner.
    pub differs_in: Vec<Part>,
    /// The number of Raft log entries that another node has applied and this node has not.
    pub behind: u64,
    /// Seconds since the node's report last changed.
    pub said_s: Option<u64>,
    /// The index of the last Raft log entry that the node has applied.
    pub applied: Option<u64>,
    /// The index of the last Raft log entry that the node's digests cover. The digests of two nodes
    /// are comparable if this index is equal.
    pub digested: Option<u64>,
    /// A digest of the control state.
    pub control: Option<String>,
    pub layout_version: Option<u64>,
    /// A digest of the layout, which assigns partitions to nodes.
    pub layout: Option<String>,
    /// A digest of the members, and of which of them the node sees as up.
    pub members: Option<String>,
    /// A digest of all the data that the node owns. It is equal on nodes that own the same
    /// partitions and have identical copies.
    pub data: Option<String>,
    /// The number of the node's partitions that differ from another owner's copy. A partition
    /// counts once for each owner from which it differs.
    pub differing: Option<u32>,
    /// Seconds since the oldest of these differences was found.
    pub oldest_s: Option<u64>,
    /// The number of the node's partitions that were written to in the last second, or have no
    /// Merkle tree yet.
    pub unsettled: Option<u32>,
    /// The node's estimate of the seconds until all its differences are repaired.
    pub heals_s: Option<u64>,
    /// Seconds for which the reporting node has been unable to compare its data with this node's;
    /// null if that is less than a minute. This does not affect `verdict`.
    pub uncompared_s: Option<u64>,
    /// Whether the node has raised the alarm `scrub_failed`, which reports damaged data on its
    /// disk.
    #[serde(default)]
    pub scrub_failed: bool,
}

/// Digests that are cached until the control state changes.
#[derive(Debug)]
pub(super) struct ControlDigests {
    state: Arc<State>,
    control: u64,
    layout: u64,
}

struct NodeReport {
    is_live: bool,
    age_s: Option<u64>,
    release: String,
    applied: u64,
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
        let (control, layout) = self.control_and_layout_digests(&view);
        let other_copies = partitions.iter().flat_map(|partition| &partition.others);
        let difference_ages_s: Vec<u64> =
            other_copies.filter_map(|other| other.differs_s).collect();

        StateDigests {
            applied_index: view.index,
            control,
            layout,
            members: digest_of_members(&view.state, &self.cluster.live_nodes()),
            data: self.combined_digest(partitions),
            differing_copies: saturating_u32(difference_ages_s.len()),
            oldest_difference_age_s: difference_ages_s.into_iter().max(),
            unsettled_partitions: saturating_u32(
                partitions
                    .iter()
                    .filter(|partition| !partition.settled)
                    .count(),
            ),
            repair_eta_s: self.repair_eta_s(),
        }
    }

    fn control_and_layout_digests(&self, view: &View) -> (u64, u64) {
        let mut control_digests = self.control_digests.lock();
        if let Some(cached) = &*control_digests
            && Arc::ptr_eq(&cached.state, &view.state)
        {
            return (cached.control, cached.layout);
        }

        let control = agree::digest(&*view.state);
        let layout = agree::digest(&view.state.layout);
        *control_digests = Some(ControlDigests {
            state: Arc::clone(&view.state),
            control,
            layout,
        });
        (control, layout)
    }

    /// Estimates the seconds until this node's differences are repaired. Returns `None` if there
    /// are none, or if an owner whose copy differs is down.
    pub(super) fn repair_eta_s(&self) -> Option<u64> {
        let now = SteadyTime::now();
        let differing_copies: Vec<(PartitionId, NodeId, u64)> = self
            .ledger
            .lock()
            .copy_states()
            .filter_map(|(partition, other_owner, copy)| {
                Some((partition, other_owner, copy.differs_since_ms?))
            })
            .collect();
        let last_found_ms = differing_copies
            .iter()
            .map(|(.., last_found_ms)| *last_found_ms)
            .max()?;

        let live = self.cluster.live_nodes();
        if differing_copies
            .iter()
            .any(|(_, other_owner, _)| !live.contains(other_owner))
        {
            return None;
        }

        let view = self.control.view();
        let bytes_of = |partition: &PartitionId| {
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
                .map(|(partition, ..)| bytes_of(partition))
                .sum(),
            partition_bytes: partitions.iter().map(bytes_of).sum(),
            last_found_ms,
        };

        let time_to_next_round =
            SteadyTime::from_millis(self.next_round_ms.load(Ordering::Relaxed)).since(now);
        let repair_eta_ms =
            backlog.time_to_repair_ms(now.as_millis(), time::millis(time_to_next_round));
        Some(repair_eta_ms.div_ceil(1000))
    }

    /// Compares the reports of all nodes.
    pub(super) fn compare_nodes(&self, own_digests: StateDigests) -> Vec<NodeConvergence> {
        let state = self.control.state();
        let reports: Vec<(NodeId, &str, Option<NodeReport>)> = current_members(&state)
            .map(|(id, name)| (id, name, self.report_of(id, own_digests)))
            .collect();
        let claims: Vec<Option<NodeStateReport<'_>>> = reports
            .iter()
            .map(|(.., report)| comparable_report(report.as_ref()))
            .collect();

        let verdicts = agree::compare_nodes(&claims);
        reports
            .iter()
            .zip(verdicts)
            .map(|((id, name, report), verdict)| {
                self.node_convergence(*id, name, report.as_ref(), verdict)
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
            differs_in,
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
            differs_in,
            behind: commands_behind,
            said_s: report.and_then(|report| report.age_s),
            applied: report.map(|report| report.applied),
            digested: digests.map(|digests| digests.applied_index),
            control: digests.map(|digests| to_hex(digests.control)),
            layout_version: report.map(|report| report.layout_version),
            layout: digests.map(|digests| to_hex(digests.layout)),
            members: digests.map(|digests| to_hex(digests.members)),
            data: digests.and_then(|digests| digests.data).map(to_hex),
            differing: digests.map(|digests| digests.differing_copies),
            oldest_s: digests.and_then(|digests| digests.oldest_difference_age_s),
            unsettled: digests.map(|digests| digests.unsettled_partitions),
            heals_s: digests.and_then(|digests| digests.repair_eta_s),
            uncompared_s: uncompared_ms
                .filter(|ms| *ms >= UNCOMPARED_AFTER_MS)
                .map(|ms| ms / 1000),
            scrub_failed: self.cluster.has_alarm(id, Code::ScrubFailed),
        }
    }

    fn report_of(&self, id: NodeId, own_digests: StateDigests) -> Option<NodeReport> {
        if id == self.cluster.identity.node {
            let view = self.control.view();
            return Some(NodeReport {
                is_live: true,
                age_s: Some(0),
                release: release::own().to_owned(),
                applied: view.index,
                layout_version: view.state.layout.version,
                digests: own_digests,
            });
        }

        let peer_status = self.cluster.peer_status();
        let peer_state = peer_status.get(&id)?;
        let news = peer_state.report.as_ref()?;
        Some(NodeReport {
            is_live: self.cluster.live_nodes().contains(&id),
            age_s: peer_state
                .reported_ms
                .map(|at_ms| SteadyTime::from_millis(at_ms).elapsed().as_secs()),
            release: news.release.clone(),
            applied: news.applied_index,
            layout_version: news.layout_version,
            digests: news.digests?,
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
        applied_index: report.applied,
        digests: report.digests,
    })
}

/// A digest of the members, and of whether this node sees each as up.
pub(crate) fn digest_of_members(state: &State, live: &BTreeSet<NodeId>) -> u64 {
    let members: Vec<(NodeId, bool)> = current_members(state)
        .map(|(id, _)| (id, live.contains(&id)))
        .collect();
    agree::digest(&members)
}
