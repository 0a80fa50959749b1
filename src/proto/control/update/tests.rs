//! Simulates rolling updates in which each machine acts only on the control state and may lose
//! power at any step.

use std::collections::{BTreeMap, BTreeSet};

use crate::access::audit::Attribution;
use crate::access::audit::record::AuditAction;
use crate::applied::Applied;
use crate::control::members::tests::one_node_cluster;
use crate::control::members::{Announcement, ClusterChange};
use crate::control::tests::fixtures::{admit_two_nodes, one_node_cluster_at};
use crate::control::update::{
    Action, CRASH_LOOP, LocalUpdateStatus, MachineProgress, Stage, Update, UpdateCommand,
};
use crate::control::{Command, State};
use crate::level::Level;
use crate::refusal::Refused;
use crate::release_file::{Preview, ReleaseFile};
use ringfort_base::id::NodeId;
use ringfort_test_deps::rounds;

const FILE: ReleaseFile = ReleaseFile {
    bytes: 9,
    sha256: [1; 32],
};

/// A machine's local state, which is not part of the control state.
#[derive(Clone, Default)]
struct Machine {
    running: String,
    installed_releases: Vec<String>,
    refused: Option<String>,
}

struct Site {
    state: State,
    machines: BTreeMap<NodeId, Machine>,
    /// A machine, and a release that fails on it.
    failing_release: Option<(NodeId, &'static str)>,
    /// The highest number of machines that were restarting at the same time.
    max_restarting: usize,
    down: BTreeSet<NodeId>,
}

fn apply(state: &mut State, command: UpdateCommand) -> Result<Applied, Refused> {
    state.apply(Command::Update(command))
}

fn offer(release: &str) -> UpdateCommand {
    UpdateCommand::Offer {
        release: release.to_owned(),
        file: FILE,
        at_ms: 5,
        waits: false,
    }
}

impl Site {
    fn with_three_machines() -> Self {
        let mut state = one_node_cluster_at(Level::OLDEST);
        admit_two_nodes(&mut state);
        let machine = Machine {
            running: "1.2.0".to_owned(),
            installed_releases: vec!["1.2.0".to_owned()],
            refused: None,
        };
        let machines = [1, 2, 3].map(|node| (NodeId(node), machine.clone())).into();
        let mut site = Self {
            state,
            machines,
            failing_release: None,
            max_restarting: 0,
            down: BTreeSet::new(),
        };
        site.announce();
        site
    }

    fn announce(&mut self) {
        for (node, machine) in &self.machines {
            let member = self.state.members.get(node).unwrap();
            let addresses = member.addresses.clone();
            let url = member.url.clone();
            let release = machine.running.clone();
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
            .update
            .rollout
            .clone()
            .filter(|_| !self.down.contains(&node))
        else {
            return;
        };
        let away =
            |peer: &NodeId| matches!(rollout.machines.get(peer), Some(MachineProgress::Away));
        let others_are_well = self.down.is_empty()
            && !self
                .machines
                .keys()
                .any(|other| *other != node && away(other));
        let machine = self.machines.get_mut(&node).unwrap();
        let local = LocalUpdateStatus {
            running: &machine.running,
            on_probation: false,
            has_release: machine.installed_releases.contains(&rollout.release),
            failure_reason: machine.refused.as_deref().filter(|_| !rollout.is_rollback),
            is_healthy: true,
            others_are_healthy: others_are_well,
            down: &self.down,
            nobody_restarts: true,
            has_previous: true,
        };
        let action = rollout.next_action(node, &self.state.members, local);
        if loses_power {
            return;
        }
        match action {
            Action::Wait => {}
            Action::Fetch => machine.installed_releases.push(rollout.release.clone()),
            // The report is refused if another machine has reported first.
            Action::Report(progress) => {
                machine
                    .refused
                    .take_if(|_| progress == MachineProgress::Ready);
                drop(apply(
                    &mut self.state,
                    UpdateCommand::Report {
                        node,
                        rollout_begun_ms: rollout.begun_ms,
                        progress,
                    },
                ))
            }
            Action::Switch if self.failing_release == Some((node, rollout.release.as_str())) => {
                machine.refused = Some("bad".to_owned())
            }
            Action::Switch => machine.running.clone_from(&rollout.release),
            Action::FallBack { .. } => {
                (machine.running, machine.refused) = (
                    rollout.previous_release.clone(),
                    Some("with another".to_owned()),
                )
            }
        }
        let away = self
            .state
            .update
            .rollout
            .iter()
            .flat_map(|rollout| rollout.machines.values());
        self.max_restarting = self.max_restarting.max(
            away.filter(|progress| **progress == MachineProgress::Away)
                .count(),
        );
    }

    /// Runs 80 steps in a pseudo-random order that `seed` determines. In some steps the machine
    /// loses power.
    fn run(&mut self, seed: u64) {
        for step in 0..80_u64 {
            let random = seed
                .wrapping_mul(0x9e37_79b9_7f4a_7c15)
                .rotate_left(u32::try_from(step % 64).unwrap())
                ^ step;
            self.step(NodeId(1 + random % 3), random % 5 == 0);
        }
        self.announce();
    }

    fn running(&self) -> Vec<&str> {
        self.machines
            .values()
            .map(|machine| machine.running.as_str())
            .collect()
    }
}

#[test]
fn machines_update_and_roll_back_one_at_a_time_in_any_polling_order() {
    for seed in 1..rounds(11, 200) {
        let mut site = Site::with_three_machines();
        assert_eq!(apply(&mut site.state, offer("1.3.0")), Ok(Applied::Made));
        assert_eq!(site.state.agreed_release(), "1.2.0");
        site.run(seed);
        assert_eq!(
            (site.running(), site.max_restarting),
            (vec!["1.3.0"; 3], 1),
            "{seed}"
        );
        assert_eq!(site.state.agreed_release(), "1.2.0", "there is a way back");
        apply(&mut site.state, UpdateCommand::RollBack { at_ms: 9 }).unwrap();
        assert_eq!(
            apply(&mut site.state, UpdateCommand::RollBack { at_ms: 10 }),
            Ok(Applied::Unchanged),
            "a second press"
        );
        site.run(seed);
        assert_eq!(
            (site.running(), site.max_restarting),
            (vec!["1.2.0"; 3], 1),
            "{seed}"
        );
        assert_eq!(
            apply(&mut site.state, offer("1.3.0")),
            Ok(Applied::Made),
            "once more"
        );
        site.run(seed);
        apply(&mut site.state, UpdateCommand::Finish).unwrap();
        assert_eq!(site.state.agreed_release(), "1.3.0");
        assert!(apply(&mut site.state, UpdateCommand::RollBack { at_ms: 9 }).is_err());
    }
}

#[test]
fn the_first_failure_stops_the_rollout_and_a_rollback_ends_it() {
    for seed in 1..rounds(6, 50) {
        let mut site = Site::with_three_machines();
        site.failing_release = Some((NodeId(2), "1.3.0"));
        apply(&mut site.state, offer("1.3.0")).unwrap();
        site.run(seed);
        assert_eq!(site.running(), ["1.3.0", "1.2.0", "1.2.0"], "{seed}");
        assert!(
            apply(&mut site.state, offer("1.3.1")).is_err(),
            "the one before is not over"
        );
        apply(&mut site.state, UpdateCommand::RollBack { at_ms: 9 }).unwrap();
        site.run(seed);
        assert_eq!(site.running(), ["1.2.0"; 3], "{seed}");
        assert_eq!(
            site.state.update.rollout.as_ref().unwrap().stage,
            Stage::Finished
        );
        assert_eq!(apply(&mut site.state, offer("1.3.1")), Ok(Applied::Made));
    }
}

#[test]
fn only_a_release_newer_than_the_running_one_is_accepted() {
    let mut site = Site::with_three_machines();
    let assert_refused = |state: &mut State, release: &str, expected_text: &str| {
        let reason = apply(state, offer(release)).unwrap_err().to_string();
        assert!(reason.contains(expected_text), "{reason}");
    };
    assert_refused(&mut site.state, "1.2.0", "no update");
    assert_refused(&mut site.state, "1.1.9", "no update");
    apply(&mut site.state, offer("1.4.0")).unwrap();
    site.run(3);
    apply(&mut site.state, UpdateCommand::RollBack { at_ms: 9 }).unwrap();
    site.run(3);
    assert_eq!(
        apply(&mut site.state, offer("1.3.0")),
        Ok(Applied::Made),
        "a fix to the old line"
    );
}

#[test]
fn a_manually_upgraded_machine_is_left_alone_and_an_outdated_one_is_updated() {
    let mut site = Site::with_three_machines();
    apply(&mut site.state, offer("1.3.0")).unwrap();
    site.run(3);
    apply(&mut site.state, UpdateCommand::Finish).unwrap();
    site.machines.get_mut(&NodeId(1)).unwrap().running = "1.4.0".to_owned();
    site.machines.insert(
        NodeId(2),
        Machine {
            running: "1.2.0".to_owned(),
            installed_releases: Vec::new(),
            refused: None,
        },
    );
    site.announce();
    site.run(3);
    assert_eq!(site.running(), ["1.4.0", "1.3.0", "1.3.0"]);
}

#[test]
fn an_unused_update_state_adds_no_stored_bytes() {
    let mut state = one_node_cluster();
    let bytes_without_update = postcard::to_vec(&state).unwrap();
    assert_eq!(
        postcard::from_bytes::<State>(&bytes_without_update).unwrap(),
        state
    );
    state.update = Update {
        newest: "1.3.0".to_owned(),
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

fn updated_site() -> Site {
    let mut site = Site::with_three_machines();
    apply(&mut site.state, offer("1.3.0")).unwrap();
    site.run(1);
    assert_eq!(site.running(), ["1.3.0"; 3]);
    site
}

#[test]
fn a_crash_loop_on_one_machine_rolls_the_others_back_one_at_a_time() {
    for seed in 0..rounds(5, 50) {
        let mut site = updated_site();
        let machine = site.machines.get_mut(&NodeId(2)).unwrap();
        (machine.running, machine.refused) = ("1.2.0".to_owned(), Some(format!("it {CRASH_LOOP}")));
        site.announce();
        for node in [2, 3, 1, 3] {
            site.step(NodeId(node), false);
        }
        assert_eq!(
            site.running(),
            ["1.2.0", "1.2.0", "1.3.0"],
            "n3 waits until the cluster hears from n1 again"
        );
        site.run(seed);
        assert_eq!(site.running(), ["1.2.0"; 3]);
        let rollout = site.state.update.rollout.as_ref().unwrap();
        assert!(
            rollout
                .machines
                .values()
                .all(|progress| matches!(progress, MachineProgress::Failed { .. }))
        );
        apply(&mut site.state, UpdateCommand::Resume).unwrap();
        site.run(seed);
        assert_eq!(site.running(), ["1.3.0"; 3]);
    }
}

#[test]
fn a_rollback_skips_a_machine_that_is_down_and_includes_it_when_it_returns() {
    for seed in 0..rounds(5, 50) {
        let mut site = updated_site();
        site.down.insert(NodeId(1));
        apply(&mut site.state, UpdateCommand::RollBack { at_ms: 6 }).unwrap();
        site.run(seed);
        assert_eq!(site.running(), ["1.3.0", "1.2.0", "1.3.0"]);
        site.run(seed);
        assert_eq!(site.running(), ["1.3.0", "1.2.0", "1.2.0"]);
        site.down.clear();
        site.run(seed);
        assert_eq!(site.running(), ["1.2.0"; 3]);
        assert_eq!(site.state.update.rollout.unwrap().stage, Stage::Finished);
    }
}

#[test]
fn a_preview_waits_until_it_is_cancelled_or_begun_and_changes_no_rollout() {
    let preview = Preview {
        release: "1.5.0".to_owned(),
        file: FILE,
    };
    let apply_audited = |state: &mut State, action, command: Command| {
        let by = Attribution::local("admin", 7);
        state
            .apply(command.with_audit(by, "any text".to_owned(), preview.audit_record(action)))
            .unwrap();
    };

    let mut state = updated_site().state;
    let update = state.update.clone();

    apply_audited(&mut state, AuditAction::CheckRelease, Command::Note);
    assert_eq!(
        state.waiting_release(),
        Some((preview.clone(), "1.3.0".to_owned(), 7))
    );
    apply_audited(&mut state, AuditAction::CancelRelease, Command::Note);
    assert_eq!((state.waiting_release(), &state.update), (None, &update));
    apply_audited(&mut state, AuditAction::CheckRelease, Command::Note);
    apply_audited(
        &mut state,
        AuditAction::BeginUpdate,
        Command::Update(offer("1.5.0")),
    );
    assert_eq!(state.waiting_release(), None);
}

#[test]
fn a_release_is_settled_only_once_it_cannot_be_rolled_back() {
    let settled =
        |site: &Site| ["1.2.0", "1.3.0", "1.4.0"].map(|name| site.state.update.has_settled(name));
    assert_eq!(settled(&updated_site()), [true, false, false]);

    for (command, expected) in [
        (UpdateCommand::Finish, [true, true, false]),
        (offer("1.4.0"), [false, true, false]),
        (UpdateCommand::RollBack { at_ms: 9 }, [true, false, false]),
    ] {
        let mut site = updated_site();
        apply(&mut site.state, command).unwrap();
        assert_eq!(settled(&site), expected);

        site.run(1);
        assert_eq!(settled(&site), expected);
    }
}
