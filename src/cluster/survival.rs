//! Reports which failures the cluster survives, and the steps that would let it survive more.

use std::collections::BTreeSet;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::ring::Ring;
use ringfort_base::id::NodeId;
use ringfort_proto::alarm_code::Code;
use ringfort_proto::cluster::ring::numbers::ReplicationParams;
use ringfort_proto::cluster::ring::survives;
use ringfort_proto::cluster::ring::survives::LimitingQuorum;
use ringfort_proto::control::State;
use ringfort_proto::control::members::{Member, MemberState};
use ringfort_runtime::cluster::status::are_all_partitions_synced;

/// How many machine failures this cluster survives.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Survives {
    /// The number of machines that may fail at once.
    pub machines: u32,
    /// Why the cluster does not survive more failures.
    pub reason: String,
    /// What the operator should do next so that the cluster survives more failures.
    #[serde(rename = "next")]
    pub next_step: String,
    /// The path of the console page for the step in `next`.
    pub page: String,
}

/// An action that the operator should take, and the path of the console page for it.
struct OperatorStep {
    text: String,
    page: String,
}

impl Ring {
    pub fn fault_tolerance(&self) -> Survives {
        let state = self.control.state();
        let live_nodes = self.cluster.reachable_nodes();
        let mut undamaged_live_nodes = live_nodes.clone();
        undamaged_live_nodes.retain(|node| !self.is_damaged(&state, *node));
        let tolerance = survives::fault_tolerance(
            &state.layout,
            &undamaged_live_nodes,
            &state.user_bucket_quorums(),
        );
        let data_tolerance = tolerance
            .strict
            .or(tolerance.weak)
            .map(|margins| margins.machines);

        let voters = self.control.raft.voters();
        let spare_voter_count = voters
            .iter()
            .filter(|voter| live_nodes.contains(voter))
            .count()
            .checked_sub(voters.len() / 2 + 1);

        let describe_data_limit = |cause: LimitingQuorum| {
            let LimitingQuorum {
                partition,
                live_owner_count,
                required_count,
                ..
            } = cause;
            format!(
                "part {partition} of the data has {live_owner_count} complete copies on machines that are up, and requests need {required_count}"
            )
        };

        let data_tolerance =
            data_tolerance.map(|margin| (margin.tolerated_failures, margin.limiting_quorum));
        let (machines, reason) = match (data_tolerance, spare_voter_count) {
            _ if state.layout.candidates.len() == 1 => (0, single_owner_reason(&state)),
            (Some((None | Some(0), _)), _) if undamaged_live_nodes != live_nodes => {
                (0, "a machine has lost some of its copies to damage".to_owned())
            }
            (Some((None, cause)), _) => (0, describe_data_limit(cause)),
            (Some((Some(0), _)), Some(_)) if let Some((name, 1)) = self.bucket_with_fewest_copies() => {
                (0, format!("bucket `{name}` has only one copy of each value"))
            }
            (Some((Some(0), _)), Some(_)) => {
                (0, "if one more machine fails, some requests are refused until it is back; nothing is lost".to_owned())
            }
            (_, None) => (
                0,
                "more than half of the machines that decide on settings are missing: settings cannot be changed"
                    .to_owned(),
            ),
            (Some((Some(tolerated), cause)), Some(spare)) if tolerated <= spare => (tolerated, describe_data_limit(cause)),
            (_, Some(spare)) => {
                (spare, format!("{} machines decide on settings, and more than half of them are needed", voters.len()))
            }
        };

        let OperatorStep { text, page } = self.next_step(&state, &live_nodes);
        Survives {
            machines: u32::try_from(machines).unwrap_or(u32::MAX),
            reason,
            next_step: text,
            page,
        }
    }

    /// The name and the replica count `n` of the user bucket with the fewest replicas.
    pub fn bucket_with_fewest_copies(&self) -> Option<(String, u8)> {
        let state = self.control.state();
        let (name, bucket) = state
            .user_buckets()
            .min_by_key(|(_, bucket)| bucket.definition.n)?;
        Some((name.clone(), bucket.definition.n))
    }

    /// Whether a member has lost replicas to disk damage or missing files. Always false if the
    /// member is the only owner of some partition.
    ///
    /// Disk damage counts only while both `ScrubFailed` and `CorruptRecord` are raised, because
    /// either alarm alone can outlast the repair.
    fn is_damaged(&self, state: &State, node: NodeId) -> bool {
        let has_alarm = |code| self.cluster.has_alarm(node, code);
        state.layout.has_co_owners_everywhere(node)
            && ((has_alarm(Code::ScrubFailed) && has_alarm(Code::CorruptRecord))
                || has_alarm(Code::FilesGone))
    }

    /// Returns what the operator should do next so that the cluster survives more failures. The
    /// first case below that applies wins.
    fn next_step(&self, state: &State, live_nodes: &BTreeSet<NodeId>) -> OperatorStep {
        if self.control.check_membership().is_err() {
            return OperatorStep {
                text: "stop this machine, which is no longer a member".to_owned(),
                page: "/members".to_owned(),
            };
        }

        let is_not_removed =
            |(_, member): &(&NodeId, &Member)| member.state != MemberState::Removed;
        let joining_nodes = self.cluster.just_joined_nodes();
        let down_members: Vec<_> = state
            .members
            .iter()
            .filter(is_not_removed)
            .filter(|(id, _)| !live_nodes.contains(id) && !joining_nodes.contains(id))
            .collect();
        if let [(id, member)] = *down_members {
            let text = format!(
                "start machine `{}` again, or replace it if it is gone for good",
                member.name
            );
            return OperatorStep {
                text,
                page: format!("/members/{id}"),
            };
        }

        if !down_members.is_empty() {
            let text = format!("start the {} machines that are down", down_members.len());
            return OperatorStep {
                text,
                page: "/members?show=trouble".to_owned(),
            };
        }

        if let Some((id, member)) = state
            .members
            .iter()
            .filter(is_not_removed)
            .find(|(id, _)| self.is_damaged(state, **id))
        {
            return OperatorStep {
                text: format!("see the alarm about the disk of machine `{}`", member.name),
                page: format!("/members/{id}"),
            };
        }

        if let Some(staged_plan) = state.staged_plan.as_ref() {
            let text = format!(
                "look at plan {}, which waits, and start it",
                staged_plan.version
            );
            return OperatorStep {
                text,
                page: "/ring#plan".to_owned(),
            };
        }

        if !are_all_partitions_synced(state) {
            let is_paused = self.handoff.current_pause().is_some();
            let text = if is_paused {
                "let copying go on"
            } else {
                "wait until all data is copied"
            };
            return OperatorStep {
                text: text.to_owned(),
                page: "/ring#transfers".to_owned(),
            };
        }

        let needs_all_copies = |quorums: ReplicationParams| quorums.r.max(quorums.w) >= quorums.n;
        if state.layout.candidates.len() >= 3
            && let Some((name, _)) = state
                .user_buckets()
                .find(|(_, bucket)| needs_all_copies(bucket.replication.latest))
        {
            let text = format!("let bucket `{name}` keep more copies than a read or a write needs");
            return OperatorStep {
                text,
                page: format!("/data/{name}/about"),
            };
        }

        let page = "/members#invite".to_owned();
        let text = match state.layout.candidates.len() {
            1 if state.members.iter().filter(is_not_removed).count() == 1 => "add two machines",
            1 | 2 => "add a third machine",
            3 | 4 => "use five machines, and buckets with 5 copies",
            _ => "use buckets with more copies",
        };
        OperatorStep {
            text: text.to_owned(),
            page,
        }
    }
}

/// Explains why a cluster survives no failure while a single node owns all data.
fn single_owner_reason(state: &State) -> String {
    let member_count = state
        .members
        .values()
        .filter(|member| member.state != MemberState::Removed)
        .count();
    match member_count {
        1 => "this is the only machine; with two more, any one may fail".to_owned(),
        2 => "one of two machines has all data; with a third, any one may fail".to_owned(),
        _ => {
            "one machine has all data; it is still being copied to the others, see `ringfort ring`"
                .to_owned()
        }
    }
}
