//! Simulates rolling updates. Each machine chooses its steps from the replicated control state
//! alone, and may lose power at any step.

use std::collections::{BTreeMap, BTreeSet};

use crate::access::audit::Attribution;
use crate::access::audit::record::AuditAction;
use crate::applied::Applied;
use crate::control::members::tests::one_node_cluster;
use crate::control::members::{Announcement, ClusterChange};
use crate::control::tests::fixtures::{admit_two_nodes, one_node_cluster_at};
use crate::control::update::{
    CRASH_LOOP_PHRASE, LocalUpdateStatus, MachineProgress, RolloutAction, Stage, Update,
    UpdateCommand,
};
use crate::control::{Command, State};
use crate::level::FormatLevel;
use crate::refusal::Refused;
use crate::release_file::{PendingRelease, ReleaseFile};
use ringfort_base::id::NodeId;
use ringfort_test_deps::rounds;

const RELEASE_FILE: ReleaseFile = ReleaseFile {
    size_bytes: 9,
    sha256: [1; 32],
};

/// A machine's local state, which is not part of the control state.
#[derive(Clone, Default)]
struct Machine {
    running_release: String,
    installed_releases: Vec<String>,
    failure_reason: Option<String>,
}

struct SimulatedCluster {
    state: State,
    machines: BTreeMap<NodeId, Machine>,
    /// A machine, and a release that fails on it.
    failing_release: Option<(NodeId, &'static str)>,
    /// The highest number of machines that were restarting at the same time.
    max_concurrent_restarts: usize,
    down_nodes: BTreeSet<NodeId>,
}

fn apply(state: &mut State, command: UpdateCommand) -> Result<Applied, Refused> {
    state.apply(Command::Upgrade(command))
}

fn offer(release: &str) -> UpdateCommand {
    UpdateCommand::Offer {
        release: release.to_owned(),
        file: RELEASE_FILE,
        at_ms: 5,
        starts_paused: false,
    }
}

impl SimulatedCluster {
    fn with_three_machines() -> Self {
        let mut state = one_node_cluster_at(FormatLevel::OLDEST);
        admit_two_nodes(&mut state);
        let machine = Machine {
            running_release: "1.2.0".to_owned(),
            installed_releases: vec!["1.2.0".to_owned()],
            failure_reason: None,
        };
        let machines = [1, 2, 3].map(|node| (NodeId(node), machine.clone())).into();
        let mut cluster = Self {
            state,
            machines,
            failing_release: None,
            max_concurrent_restarts: 0,
            down_nodes: BTreeSet::new(),
        };
        cluster.announce_releases();
        cluster
    }

    fn announce_releases(&mut self) {
        for (node, machine) in &self.machines {
            let member = self.state.members.get(node).unwrap();
            let addresses = member.addresses.clone();
            let url = member.url.clone();
            let release = machine.running_release.clone();
            let announcement = Announcement {
                addresses,
                url,
                release,
                name: None,
            };
            self.state
                .apply(Command::Cluster(ClusterChange::Announce {
                    node: *node,
                    announcement,
                }))
                .unwrap();
        }
    }

    /// Runs the next action of `node`. If `loses_power` is set, the action has no effect.
    fn step(&mut self, node: NodeId, loses_power: bool) {
        let Some(rollout) = self
            .state
            .upgrade
            .rollout
            .clone()
            .filter(|_| !self.down_nodes.contains(&node))
        else {
            return;
        };
        let is_restarting = |peer: &NodeId| {
            matches!(
                rollout.machine_progress.get(peer),
                Some(MachineProgress::Updating)
            )
        };
        let others_are_healthy = self.down_nodes.is_empty()
            && !self
                .machines
                .keys()
                .any(|other| *other != node && is_restarting(other));
        let machine = self.machines.get_mut(&node).unwrap();
        let local_status = LocalUpdateStatus {
            running_release: &machine.running_release,
            on_probation: false,
            has_release: machine.installed_releases.contains(&rollout.release),
            failure_reason: machine
                .failure_reason
                .as_deref()
                .filter(|_| !rollout.is_rollback),
            is_healthy: true,
            others_are_healthy,
            down_nodes: &self.down_nodes,
            no_peer_is_restarting: true,
            has_previous_release: true,
        };
        let action = rollout.next_action(node, &self.state.members, local_status);
        if loses_power {
            return;
        }
        match action {
            RolloutAction::Wait => {}
            RolloutAction::Fetch => machine.installed_releases.push(rollout.release.clone()),
            // The result is ignored, because an `Updating` report is refused if it is not this
            // machine's turn.
            RolloutAction::Report(progress) => {
                machine
                    .failure_reason
                    .take_if(|_| progress == MachineProgress::Ready);
                drop(apply(
                    &mut self.state,
                    UpdateCommand::Report {
                        node,
                        rollout_started_at_ms: rollout.started_at_ms,
                        progress,
                    },
                ))
            }
            RolloutAction::Switch
                if self.failing_release == Some((node, rollout.release.as_str())) =>
            {
                machine.failure_reason = Some("bad".to_owned())
            }
            RolloutAction::Switch => machine.running_release.clone_from(&rollout.release),
            RolloutAction::FallBack { .. } => {
                (machine.running_release, machine.failure_reason) = (
                    rollout.previous_release.clone(),
                    Some("with another".to_owned()),
                )
            }
        }
        let progress_of_machines = self
            .state
            .upgrade
            .rollout
            .iter()
            .flat_map(|rollout| rollout.machine_progress.values());
        self.max_concurrent_restarts = self.max_concurrent_restarts.max(
            progress_of_machines
                .filter(|progress| **progress == MachineProgress::Updating)
                .count(),
        );
    }

    /// Runs 80 steps, then announces each machine's release. `seed` determines which machine takes
    /// each step, and whether that machine loses power.
    fn run(&mut self, seed: u64) {
        for step in 0..80_u64 {
            let random = seed
                .wrapping_mul(0x9e37_79b9_7f4a_7c15)
                .rotate_left(u32::try_from(step % 64).unwrap())
                ^ step;
            self.step(NodeId(1 + random % 3), random % 5 == 0);
        }
        self.announce_releases();
    }

    fn running_releases(&self) -> Vec<&str> {
        self.machines
            .values()
            .map(|machine| machine.running_release.as_str())
            .collect()
    }
}

#[test]
fn machines_update_and_roll_back_one_at_a_time_in_any_polling_order() {
    for seed in 1..rounds(11, 200) {
        let mut cluster = SimulatedCluster::with_three_machines();
        assert_eq!(
            apply(&mut cluster.state, offer("1.3.0")),
            Ok(Applied::Created)
        );
        assert_eq!(cluster.state.oldest_possible_release(), "1.2.0");
        cluster.run(seed);
        assert_eq!(
            (cluster.running_releases(), cluster.max_concurrent_restarts),
            (vec!["1.3.0"; 3], 1),
            "{seed}"
        );
        assert_eq!(
            cluster.state.oldest_possible_release(),
            "1.2.0",
            "there is a way back"
        );
        apply(&mut cluster.state, UpdateCommand::RollBack { at_ms: 9 }).unwrap();
        assert_eq!(
            apply(&mut cluster.state, UpdateCommand::RollBack { at_ms: 10 }),
            Ok(Applied::Unchanged),
            "a second press"
        );
        cluster.run(seed);
        assert_eq!(
            (cluster.running_releases(), cluster.max_concurrent_restarts),
            (vec!["1.2.0"; 3], 1),
            "{seed}"
        );
        assert_eq!(
            apply(&mut cluster.state, offer("1.3.0")),
            Ok(Applied::Created),
            "once more"
        );
        cluster.run(seed);
        apply(&mut cluster.state, UpdateCommand::Finalize).unwrap();
        assert_eq!(cluster.state.oldest_possible_release(), "1.3.0");
        assert!(apply(&mut cluster.state, UpdateCommand::RollBack { at_ms: 9 }).is_err());
    }
}

#[test]
fn the_first_failure_stops_the_rollout_and_a_rollback_ends_it() {
    for seed in 1..rounds(6, 50) {
        let mut cluster = SimulatedCluster::with_three_machines();
        cluster.failing_release = Some((NodeId(2), "1.3.0"));
        apply(&mut cluster.state, offer("1.3.0")).unwrap();
        cluster.run(seed);
        assert_eq!(
            cluster.running_releases(),
            ["1.3.0", "1.2.0", "1.2.0"],
            "{seed}"
        );
        assert!(
            apply(&mut cluster.state, offer("1.3.1")).is_err(),
            "the one before is not over"
        );
        apply(&mut cluster.state, UpdateCommand::RollBack { at_ms: 9 }).unwrap();
        cluster.run(seed);
        assert_eq!(cluster.running_releases(), ["1.2.0"; 3], "{seed}");
        assert_eq!(
            cluster.state.upgrade.rollout.as_ref().unwrap().stage,
            Stage::Finalized
        );
        assert_eq!(
            apply(&mut cluster.state, offer("1.3.1")),
            Ok(Applied::Created)
        );
    }
}

#[test]
fn only_a_release_newer_than_the_running_one_is_accepted() {
    let mut cluster = SimulatedCluster::with_three_machines();
    let assert_refused = |state: &mut State, release: &str, expected_text: &str| {
        let reason = apply(state, offer(release)).unwrap_err().to_string();
        assert!(reason.contains(expected_text), "{reason}");
    };
    assert_refused(&mut cluster.state, "1.2.0", "no update");
    assert_refused(&mut cluster.state, "1.1.9", "no update");
    apply(&mut cluster.state, offer("1.4.0")).unwrap();
    cluster.run(3);
    apply(&mut cluster.state, UpdateCommand::RollBack { at_ms: 9 }).unwrap();
    cluster.run(3);
    assert_eq!(
        apply(&mut cluster.state, offer("1.3.0")),
        Ok(Applied::Created),
        "a fix to the old line"
    );
}

#[test]
fn a_finalized_rollout_updates_an_outdated_machine_but_not_a_newer_one() {
    let mut cluster = SimulatedCluster::with_three_machines();
    apply(&mut cluster.state, offer("1.3.0")).unwrap();
    cluster.run(3);
    apply(&mut cluster.state, UpdateCommand::Finalize).unwrap();
    cluster
        .machines
        .get_mut(&NodeId(1))
        .unwrap()
        .running_release = "1.4.0".to_owned();
    cluster.machines.insert(
        NodeId(2),
        Machine {
            running_release: "1.2.0".to_owned(),
            installed_releases: Vec::new(),
            failure_reason: None,
        },
    );
    cluster.announce_releases();
    cluster.run(3);
    assert_eq!(cluster.running_releases(), ["1.4.0", "1.3.0", "1.3.0"]);
}

#[test]
fn an_unused_update_state_adds_no_stored_bytes() {
    let mut state = one_node_cluster();
    let bytes_without_update = postcard::to_vec(&state).unwrap();
    assert_eq!(
        postcard::from_bytes::<State>(&bytes_without_update).unwrap(),
        state
    );
    state.upgrade = Update {
        newest_release: "1.3.0".to_owned(),
        rollout: None,
    };
    let bytes_with_update = postcard::to_vec(&state).unwrap();
    assert_eq!(
        bytes_with_update.get(..bytes_without_update.len()),
        Some(&bytes_without_update[..])
    );
    assert_eq!(
        postcard::from_bytes::<State>(&bytes_with_update).unwrap(),
        state
    );
}

fn updated_cluster() -> SimulatedCluster {
    let mut cluster = SimulatedCluster::with_three_machines();
    apply(&mut cluster.state, offer("1.3.0")).unwrap();
    cluster.run(1);
    assert_eq!(cluster.running_releases(), ["1.3.0"; 3]);
    cluster
}

#[test]
fn a_crash_loop_on_one_machine_rolls_the_others_back_one_at_a_time() {
    for seed in 0..rounds(5, 50) {
        let mut cluster = updated_cluster();
        let machine = cluster.machines.get_mut(&NodeId(2)).unwrap();
        (machine.running_release, machine.failure_reason) =
            ("1.2.0".to_owned(), Some(format!("it {CRASH_LOOP_PHRASE}")));
        cluster.announce_releases();
        for node in [2, 3, 1, 3] {
            cluster.step(NodeId(node), false);
        }
        assert_eq!(
            cluster.running_releases(),
            ["1.2.0", "1.2.0", "1.3.0"],
            "n3 waits until the cluster hears from n1 again"
        );
        cluster.run(seed);
        assert_eq!(cluster.running_releases(), ["1.2.0"; 3]);
        let rollout = cluster.state.upgrade.rollout.as_ref().unwrap();
        assert!(
            rollout
                .machine_progress
                .values()
                .all(|progress| matches!(progress, MachineProgress::Failed { .. }))
        );
        apply(&mut cluster.state, UpdateCommand::Resume).unwrap();
        cluster.run(seed);
        assert_eq!(cluster.running_releases(), ["1.3.0"; 3]);
    }
}

#[test]
fn a_rollback_skips_a_machine_that_is_down_and_includes_it_when_it_returns() {
    for seed in 0..rounds(5, 50) {
        let mut cluster = updated_cluster();
        cluster.down_nodes.insert(NodeId(1));
        apply(&mut cluster.state, UpdateCommand::RollBack { at_ms: 6 }).unwrap();
        cluster.run(seed);
        assert_eq!(cluster.running_releases(), ["1.3.0", "1.2.0", "1.3.0"]);
        cluster.run(seed);
        assert_eq!(cluster.running_releases(), ["1.3.0", "1.2.0", "1.2.0"]);
        cluster.down_nodes.clear();
        cluster.run(seed);
        assert_eq!(cluster.running_releases(), ["1.2.0"; 3]);
        assert_eq!(
            cluster.state.upgrade.rollout.unwrap().stage,
            Stage::Finalized
        );
    }
}

#[test]
fn a_checked_release_stays_pending_until_it_is_cancelled_or_rolled_out() {
    let pending_release = PendingRelease {
        release: "1.5.0".to_owned(),
        file: RELEASE_FILE,
    };
    let apply_audited = |state: &mut State, action, command: Command| {
        let attribution = Attribution::local("admin", 7);
        state
            .apply(command.with_audit(
                attribution,
                "any text".to_owned(),
                pending_release.audit_record(action),
            ))
            .unwrap();
    };

    let mut state = updated_cluster().state;
    let update_before = state.upgrade.clone();

    apply_audited(&mut state, AuditAction::CheckRelease, Command::AuditOnly);
    assert_eq!(
        state.pending_release(),
        Some((pending_release.clone(), "1.3.0".to_owned(), 7))
    );
    apply_audited(&mut state, AuditAction::CancelRelease, Command::AuditOnly);
    assert_eq!(
        (state.pending_release(), &state.upgrade),
        (None, &update_before)
    );
    apply_audited(&mut state, AuditAction::CheckRelease, Command::AuditOnly);
    apply_audited(
        &mut state,
        AuditAction::BeginUpdate,
        Command::Upgrade(offer("1.5.0")),
    );
    assert_eq!(state.pending_release(), None);
}

#[test]
fn a_release_is_settled_only_once_it_cannot_be_rolled_back() {
    let settled_flags = |cluster: &SimulatedCluster| {
        ["1.2.0", "1.3.0", "1.4.0"].map(|release| cluster.state.upgrade.has_settled(release))
    };
    assert_eq!(settled_flags(&updated_cluster()), [true, false, false]);

    for (command, expected) in [
        (UpdateCommand::Finalize, [true, true, false]),
        (offer("1.4.0"), [false, true, false]),
        (UpdateCommand::RollBack { at_ms: 9 }, [true, false, false]),
    ] {
        let mut cluster = updated_cluster();
        apply(&mut cluster.state, command).unwrap();
        assert_eq!(settled_flags(&cluster), expected);

        cluster.run(1);
        assert_eq!(settled_flags(&cluster), expected);
    }
}
