//! Machines that each look at the state alone: what comes out for the cluster, whoever stops
//! wherever.

use std::collections::{BTreeMap, BTreeSet};

use crate::access::audit::Attribution;
use crate::access::audit::record::AuditAction;
use crate::applied::Applied;
use crate::control::members::tests::begun;
use crate::control::members::{Announcement, ClusterChange};
use crate::control::tests::fixtures::{admit_two_nodes, begun_at};
use crate::control::update::{
    Action, CRASH_LOOP, Local, MachineProgress, Stage, Update, UpdateCommand,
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

/// A machine besides what the cluster knows of it.
#[derive(Clone, Default)]
struct Machine {
    running: String,
    has: Vec<String>,
    refused: Option<String>,
}

struct Site {
    state: State,
    machines: BTreeMap<NodeId, Machine>,
    /// Releases that fail on this machine.
    bad: Option<(NodeId, &'static str)>,
    away_at_most: usize,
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
    fn of_three() -> Self {
        let mut state = begun_at(Level::OLDEST);
        admit_two_nodes(&mut state);
        let machine = Machine {
            running: "1.2.0".to_owned(),
            has: vec!["1.2.0".to_owned()],
            refused: None,
        };
        let machines = [1, 2, 3].map(|node| (NodeId(node), machine.clone())).into();
        let mut site = Self {
            state,
            machines,
            bad: None,
            away_at_most: 0,
            down: BTreeSet::new(),
        };
        site.announce();
        site
    }

    fn announce(&mut self) {
        for (node, machine) in &self.machines {
            let known = self.state.members.get(node).unwrap();
            let addresses = known.addresses.clone();
            let url = known.url.clone();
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

    /// One machine does what comes next for it, unless it loses power before it is done.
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
        let away = |of: &NodeId| matches!(rollout.machines.get(of), Some(MachineProgress::Away));
        let others_are_well = self.down.is_empty()
            && !self
                .machines
                .keys()
                .any(|other| *other != node && away(other));
        let machine = self.machines.get_mut(&node).unwrap();
        let local = Local {
            running: &machine.running,
            on_probation: false,
            has_release: machine.has.contains(&rollout.release),
            refused: machine.refused.as_deref().filter(|_| !rollout.is_back),
            is_well: true,
            others_are_well,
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
            Action::Fetch => machine.has.push(rollout.release.clone()),
            // Refused where another one was faster.
            Action::Report(progress) => {
                machine
                    .refused
                    .take_if(|_| progress == MachineProgress::Ready);
                drop(apply(
                    &mut self.state,
                    UpdateCommand::Report {
                        node,
                        of_ms: rollout.begun_ms,
                        progress,
                    },
                ))
            }
            Action::Switch if self.bad == Some((node, rollout.release.as_str())) => {
                machine.refused = Some("bad".to_owned())
            }
            Action::Switch => machine.running.clone_from(&rollout.release),
            Action::FallBack { .. } => {
                (machine.running, machine.refused) =
                    (rollout.before.clone(), Some("with another".to_owned()))
            }
        }
        let away = self
            .state
            .update
            .rollout
            .iter()
            .flat_map(|rollout| rollout.machines.values());
        self.away_at_most = self.away_at_most.max(
            away.filter(|progress| **progress == MachineProgress::Away)
                .count(),
        );
    }

    /// In an order that this number draws, with a machine that loses power in between.
    fn run(&mut self, draw: u64) {
        for step in 0..80_u64 {
            let mixed = draw
                .wrapping_mul(0x9e37_79b9_7f4a_7c15)
                .rotate_left(u32::try_from(step % 64).unwrap())
                ^ step;
            self.step(NodeId(1 + mixed % 3), mixed % 5 == 0);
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
fn all_machines_are_updated_one_at_a_time_and_back_in_whatever_order_they_poll() {
    for draw in 1..rounds(11, 200) {
        let mut site = Site::of_three();
        assert_eq!(apply(&mut site.state, offer("1.3.0")), Ok(Applied::Made));
        assert_eq!(site.state.agreed_release(), "1.2.0");
        site.run(draw);
        assert_eq!(
            (site.running(), site.away_at_most),
            (vec!["1.3.0"; 3], 1),
            "{draw}"
        );
        assert_eq!(site.state.agreed_release(), "1.2.0", "there is a way back");
        apply(&mut site.state, UpdateCommand::RollBack { at_ms: 9 }).unwrap();
        assert_eq!(
            apply(&mut site.state, UpdateCommand::RollBack { at_ms: 10 }),
            Ok(Applied::Unchanged),
            "a second press"
        );
        site.run(draw);
        assert_eq!(
            (site.running(), site.away_at_most),
            (vec!["1.2.0"; 3], 1),
            "{draw}"
        );
        assert_eq!(
            apply(&mut site.state, offer("1.3.0")),
            Ok(Applied::Made),
            "once more"
        );
        site.run(draw);
        apply(&mut site.state, UpdateCommand::Finish).unwrap();
        assert_eq!(site.state.agreed_release(), "1.3.0");
        assert!(apply(&mut site.state, UpdateCommand::RollBack { at_ms: 9 }).is_err());
    }
}

#[test]
fn the_first_failure_stops_all_until_an_operator_resumes() {
    for draw in 1..rounds(6, 50) {
        let mut site = Site::of_three();
        site.bad = Some((NodeId(2), "1.3.0"));
        apply(&mut site.state, offer("1.3.0")).unwrap();
        site.run(draw);
        assert_eq!(site.running(), ["1.3.0", "1.2.0", "1.2.0"], "{draw}");
        assert!(
            apply(&mut site.state, offer("1.3.1")).is_err(),
            "the one before is not over"
        );
        apply(&mut site.state, UpdateCommand::RollBack { at_ms: 9 }).unwrap();
        site.run(draw);
        assert_eq!(site.running(), ["1.2.0"; 3], "{draw}");
        assert_eq!(
            site.state.update.rollout.as_ref().unwrap().stage,
            Stage::Finished
        );
        assert_eq!(apply(&mut site.state, offer("1.3.1")), Ok(Applied::Made));
    }
}

#[test]
fn nothing_older_than_the_running_release_is_taken() {
    let mut site = Site::of_three();
    let refused = |state: &mut State, release: &str, why: &str| {
        let reason = apply(state, offer(release)).unwrap_err().to_string();
        assert!(reason.contains(why), "{reason}");
    };
    refused(&mut site.state, "1.2.0", "no update");
    refused(&mut site.state, "1.1.9", "no update");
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
fn a_machine_that_was_installed_anew_by_hand_is_left_alone_and_an_old_one_is_updated() {
    let mut site = Site::of_three();
    apply(&mut site.state, offer("1.3.0")).unwrap();
    site.run(3);
    apply(&mut site.state, UpdateCommand::Finish).unwrap();
    site.machines.get_mut(&NodeId(1)).unwrap().running = "1.4.0".to_owned();
    site.machines.insert(
        NodeId(2),
        Machine {
            running: "1.2.0".to_owned(),
            has: Vec::new(),
            refused: None,
        },
    );
    site.announce();
    site.run(3);
    assert_eq!(site.running(), ["1.4.0", "1.3.0", "1.3.0"]);
}

#[test]
fn a_state_without_updates_is_stored_as_before_there_were_any() {
    let mut state = begun();
    let before = postcard::to_vec(&state).unwrap();
    assert_eq!(postcard::from_bytes::<State>(&before).unwrap(), state);
    state.update = Update {
        newest: "1.3.0".to_owned(),
        rollout: None,
    };
    let with = postcard::to_vec(&state).unwrap();
    assert_eq!(with.get(..before.len()), Some(&before[..]));
    assert_eq!(postcard::from_bytes::<State>(&with).unwrap(), state);
}

fn updated_site() -> Site {
    let mut site = Site::of_three();
    apply(&mut site.state, offer("1.3.0")).unwrap();
    site.run(1);
    assert_eq!(site.running(), ["1.3.0"; 3]);
    site
}

#[test]
fn a_crash_loop_on_one_machine_takes_the_others_back_one_at_a_time() {
    for draw in 0..rounds(5, 50) {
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
        site.run(draw);
        assert_eq!(site.running(), ["1.2.0"; 3]);
        let rollout = site.state.update.rollout.as_ref().unwrap();
        assert!(
            rollout
                .machines
                .values()
                .all(|progress| matches!(progress, MachineProgress::Failed { .. }))
        );
        apply(&mut site.state, UpdateCommand::Resume).unwrap();
        site.run(draw);
        assert_eq!(site.running(), ["1.3.0"; 3]);
    }
}

#[test]
fn a_rollback_goes_on_without_a_machine_that_is_down_and_takes_it_when_it_returns() {
    for draw in 0..rounds(5, 50) {
        let mut site = updated_site();
        site.down.insert(NodeId(1));
        apply(&mut site.state, UpdateCommand::RollBack { at_ms: 6 }).unwrap();
        site.run(draw);
        assert_eq!(site.running(), ["1.3.0", "1.2.0", "1.3.0"]);
        site.run(draw);
        assert_eq!(site.running(), ["1.3.0", "1.2.0", "1.2.0"]);
        site.down.clear();
        site.run(draw);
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
    let order = |state: &mut State, action, command: Command| {
        let by = Attribution::local("admin", 7);
        state
            .apply(command.with_audit(by, "any text".to_owned(), preview.audit_record(action)))
            .unwrap();
    };

    let mut state = updated_site().state;
    let update = state.update.clone();

    order(&mut state, AuditAction::CheckRelease, Command::Note);
    assert_eq!(
        state.waiting_release(),
        Some((preview.clone(), "1.3.0".to_owned(), 7))
    );
    order(&mut state, AuditAction::CancelRelease, Command::Note);
    assert_eq!((state.waiting_release(), &state.update), (None, &update));
    order(&mut state, AuditAction::CheckRelease, Command::Note);
    order(
        &mut state,
        AuditAction::BeginUpdate,
        Command::Update(offer("1.5.0")),
    );
    assert_eq!(state.waiting_release(), None);
}

#[test]
fn a_release_settles_only_when_the_way_back_from_it_closes() {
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
