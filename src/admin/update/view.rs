//! Builds the status of an update for the API and the console.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::update::Updates;
use ringfort_base::api_enum;
use ringfort_base::limits::PROBATION;
use ringfort_base::{release, schema, time};
use ringfort_proto::control::State;
use ringfort_proto::control::members::MemberState;
use ringfort_proto::control::update::{MachineProgress, Rollout, Stage};
use ringfort_proto::release_file::Preview;
use ringfort_runtime::cluster::status::is_synced;

/// The estimated time for one machine's restart, without the probation.
const RESTART_S: u64 = 5;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Update")]
pub struct UpdateView {
    /// The release of the machine that answers.
    pub release: String,
    /// Every machine that runs this release can read all that the cluster writes.
    pub formats: String,
    /// The format level of the cluster.
    #[serde(default)]
    pub level: u8,
    /// The release that `rollback` can still bring back.
    pub way_back: Option<String>,
    /// Whether a vendor is configured that can be asked for a newer release.
    pub asks_vendor: bool,
    pub update: Option<RolloutView>,
}

/// The last update.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RolloutView {
    pub release: String,
    pub before: String,
    #[schemars(transform = schema::time)]
    pub begun: String,
    /// Whether it goes back to an older release.
    #[serde(default)]
    pub is_rollback: bool,
    /// The release was only checked. `resume` begins the update, and `cancel` changes nothing.
    #[serde(default)]
    pub is_preview: bool,
    pub state: RolloutState,
    /// A phrase that names what the next machine waits for.
    pub waits_for: Option<String>,
    /// The estimated time until all machines are updated.
    pub seconds_left: u64,
    /// The machines, in the order in which they restart.
    pub machines: Vec<MachineView>,
}

api_enum! {
    pub enum RolloutState {
        Waiting = "waiting",
        Running = "going",
        Stopped = "stopped",
        Complete = "complete",
        Finished = "finished",
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct MachineView {
    pub id: u64,
    pub name: String,
    pub release: String,
    pub state: MachineState,
    /// How long it did not answer during its restart.
    pub away_ms: Option<u64>,
    /// Requests that it answered with an error after its restart.
    pub failed_requests: Option<u64>,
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

impl Updates {
    pub fn view(&self) -> UpdateView {
        let state = self.control.state();
        let last = state.update.rollout.as_ref();
        let update = match state.waiting_release() {
            Some((Preview { release, file }, before, begun_ms)) => {
                let file = Some(file);
                let stage = Stage::Paused;
                let machines = BTreeMap::new();
                let planned = Rollout {
                    release,
                    before,
                    file,
                    file_before: None,
                    is_back: false,
                    begun_ms,
                    stage,
                    machines,
                };
                Some(RolloutView {
                    is_preview: true,
                    ..view(&planned, &state)
                })
            }
            None => last.map(|rollout| view(rollout, &state)),
        };

        UpdateView {
            release: release::own().to_owned(),
            formats: state.agreed_release().to_owned(),
            level: state.level().0,
            way_back: last
                .filter(|last| !last.is_back)
                .and_then(|last| last.previous(&last.release))
                .map(str::to_owned),
            asks_vendor: self.configuration.now().vendor.is_some(),
            update: update.map(|update| RolloutView {
                waits_for: self.waits_for(&state),
                ..update
            }),
        }
    }

    fn waits_for(&self, state: &State) -> Option<String> {
        let reached = self.cluster.reached();
        let missing = state
            .members
            .iter()
            .find(|(node, member)| member.state != MemberState::Removed && !reached.contains(node));
        let copying = (!is_synced(state)).then(|| "data that is being copied".to_owned());
        missing
            .map(|(_, member)| format!("machine {}, which does not answer", member.name))
            .or(copying)
    }
}

fn view(rollout: &Rollout, state: &State) -> RolloutView {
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
            match rollout.machines.get(node) {
                None => {}
                Some(MachineProgress::Ready) => view.state = MachineState::Ready,
                Some(MachineProgress::Away) => view.state = MachineState::Restarting,
                Some(MachineProgress::Updated { away_ms, failed }) => {
                    (view.state, view.away_ms, view.failed_requests) =
                        (MachineState::Updated, Some(*away_ms), Some(*failed));
                }
                Some(MachineProgress::Failed { reason }) => {
                    (view.state, view.reason) = (MachineState::Failed, Some(reason.clone()))
                }
            }
            view
        })
        .collect();

    let remaining = machines
        .iter()
        .filter(|machine| machine.state != MachineState::Updated)
        .count() as u64;
    let state = match rollout.stage {
        _ if machines
            .iter()
            .any(|machine| machine.state == MachineState::Failed) =>
        {
            RolloutState::Stopped
        }
        Stage::Finished => RolloutState::Finished,
        _ if remaining == 0 => RolloutState::Complete,
        Stage::Paused => RolloutState::Waiting,
        Stage::Going => RolloutState::Running,
    };

    RolloutView {
        release: rollout.release.clone(),
        before: rollout.before.clone(),
        begun: time::rfc3339(rollout.begun_ms),
        is_rollback: rollout.is_back,
        is_preview: false,
        state,
        waits_for: None,
        seconds_left: remaining * (PROBATION.as_secs() + RESTART_S),
        machines,
    }
}
