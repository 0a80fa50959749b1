//! Builds the status of a software update for the API and the console.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::update::UpgradeService;
use ringfort_base::api_enum;
use ringfort_base::limits::RELEASE_PROBATION;
use ringfort_base::{release, schema, time};
use ringfort_proto::control::State;
use ringfort_proto::control::members::MemberState;
use ringfort_proto::control::update::{MachineProgress, Rollout, Stage};
use ringfort_proto::release_file::PendingRelease;
use ringfort_runtime::cluster::status::are_all_partitions_synced;

/// The estimated duration of one machine's restart, in seconds. It excludes the probation (trial
/// period) that follows the restart.
const RESTART_ESTIMATE_S: u64 = 5;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Update")]
pub struct UpdateView {
    /// The release of the machine that responds to this request.
    pub release: String,
    /// The release whose data formats the cluster uses. That release can read all of the cluster's
    /// data.
    #[serde(rename = "formats")]
    pub format_release: String,
    /// The cluster's format level: the version of its data formats. It determines which releases
    /// can read the data.
    #[serde(default)]
    pub level: u8,
    /// The release that a rollback would return to. Null if a rollback is not possible.
    pub way_back: Option<String>,
    /// Whether the vendor's update server is configured, so that this machine can check for newer
    /// releases.
    pub asks_vendor: bool,
    pub update: Option<RolloutView>,
}

/// The status of the most recent update.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RolloutView {
    pub release: String,
    /// The release that ran before this update.
    pub before: String,
    /// When the update started.
    #[schemars(transform = schema::time)]
    #[serde(rename = "begun")]
    pub started_at: String,
    /// Whether the update returns to an older release.
    #[serde(default)]
    pub is_rollback: bool,
    /// Whether the release is verified and awaits confirmation. If so, `resume` starts the update,
    /// and `cancel` discards the release.
    #[serde(default)]
    pub is_preview: bool,
    pub state: RolloutState,
    /// What delays the next machine's restart, as a phrase for display.
    pub waits_for: Option<String>,
    /// The estimated time until all machines are updated.
    pub seconds_left: u64,
    /// The machines, in the order in which they restart.
    pub machines: Vec<MachineView>,
}

api_enum! {
    pub enum RolloutState {
        /// The update is paused, or awaits confirmation.
        Waiting = "waiting",
        Running = "going",
        /// The update has failed on a machine.
        Stopped = "stopped",
        /// All machines are updated, but the update is not finalized yet.
        Complete = "complete",
        /// The update is finalized, and can no longer be rolled back.
        Finished = "finished",
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct MachineView {
    pub id: u64,
    pub name: String,
    pub release: String,
    pub state: MachineState,
    /// How long the machine was unavailable during its restart.
    pub away_ms: Option<u64>,
    /// The number of requests that the machine answered with a 5xx status after its restart.
    pub failed_requests: Option<u64>,
    /// Why the update failed on this machine.
    pub reason: Option<String>,
}

api_enum! {
    pub enum MachineState {
        Preparing = "preparing",
        Ready = "ready",
        Restarting = "restarting",
        Updated = "updated",
        Failed = "failed",
    }
}

impl UpgradeService {
    pub fn view(&self) -> UpdateView {
        let state = self.control.state();
        let last_rollout = state.upgrade.rollout.as_ref();
        let update = match state.pending_release() {
            Some((PendingRelease { release, file }, previous_release, started_at_ms)) => {
                let file = Some(file);
                let stage = Stage::Paused;
                let machine_progress = BTreeMap::new();
                let planned_rollout = Rollout {
                    release,
                    previous_release,
                    file,
                    previous_file: None,
                    is_rollback: false,
                    started_at_ms,
                    stage,
                    machine_progress,
                };
                Some(RolloutView {
                    is_preview: true,
                    ..rollout_view(&planned_rollout, &state)
                })
            }
            None => last_rollout.map(|rollout| rollout_view(rollout, &state)),
        };

        UpdateView {
            release: release::own().to_owned(),
            format_release: state.oldest_possible_release().to_owned(),
            level: state.level().0,
            way_back: last_rollout
                .filter(|last_rollout| !last_rollout.is_rollback)
                .and_then(|last_rollout| last_rollout.rollback_target(&last_rollout.release))
                .map(str::to_owned),
            asks_vendor: self.configuration.current().release_server.is_some(),
            update: update.map(|update| RolloutView {
                waits_for: self.wait_reason(&state),
                ..update
            }),
        }
    }

    fn wait_reason(&self, state: &State) -> Option<String> {
        let reachable_nodes = self.cluster.reachable_nodes();
        let unreachable_member = state.members.iter().find(|(node, member)| {
            member.state != MemberState::Removed && !reachable_nodes.contains(node)
        });
        let copying_reason =
            (!are_all_partitions_synced(state)).then(|| "data that is being copied".to_owned());
        unreachable_member
            .map(|(_, member)| format!("machine {}, which does not answer", member.name))
            .or(copying_reason)
    }
}

fn rollout_view(rollout: &Rollout, state: &State) -> RolloutView {
    let members = state
        .members
        .iter()
        .filter(|(_, member)| member.state != MemberState::Removed);
    let machines: Vec<_> = members
        .map(|(node, member)| {
            let mut view = MachineView {
                id: node.0,
                name: member.name.clone(),
                release: member.release.clone(),
                state: MachineState::Preparing,
                away_ms: None,
                failed_requests: None,
                reason: None,
            };
            match rollout.machine_progress.get(node) {
                None => {}
                Some(MachineProgress::Ready) => view.state = MachineState::Ready,
                Some(MachineProgress::Updating) => view.state = MachineState::Restarting,
                Some(MachineProgress::Updated {
                    downtime_ms,
                    failed_requests,
                }) => {
                    (view.state, view.away_ms, view.failed_requests) = (
                        MachineState::Updated,
                        Some(*downtime_ms),
                        Some(*failed_requests),
                    );
                }
                Some(MachineProgress::Failed { reason }) => {
                    (view.state, view.reason) = (MachineState::Failed, Some(reason.clone()))
                }
            }
            view
        })
        .collect();

    let remaining_machine_count = machines
        .iter()
        .filter(|machine| machine.state != MachineState::Updated)
        .count() as u64;
    let rollout_state = match rollout.stage {
        _ if machines
            .iter()
            .any(|machine| machine.state == MachineState::Failed) =>
        {
            RolloutState::Stopped
        }
        Stage::Finalized => RolloutState::Finished,
        _ if remaining_machine_count == 0 => RolloutState::Complete,
        Stage::Paused => RolloutState::Waiting,
        Stage::InProgress => RolloutState::Running,
    };

    RolloutView {
        release: rollout.release.clone(),
        before: rollout.previous_release.clone(),
        started_at: time::rfc3339(rollout.started_at_ms),
        is_rollback: rollout.is_rollback,
        is_preview: false,
        state: rollout_state,
        waits_for: None,
        seconds_left: remaining_machine_count * (RELEASE_PROBATION.as_secs() + RESTART_ESTIMATE_S),
        machines,
    }
}
