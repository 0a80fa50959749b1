//! Decides when to log a change in another machine's liveness (`PresenceChange`): it went down,
//! came back, or left as planned. A machine is logged as down only when the alarm `member_down` is
//! raised. So nothing is logged for a machine that is merely slow, or that starts at the same time
//! as this machine.

use std::collections::BTreeMap;

use crate::alarm::{AlarmKey, Subject};
use crate::event::{ClusterSnapshot, MemberSnapshot};
use ringfort_base::id::NodeId;
use ringfort_proto::alarm_code::Code;
use ringfort_proto::cluster::member::view::Status;
use ringfort_proto::control::members::MemberState;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PresenceChange {
    /// The machine failed. The string is a sentence that gives the cause.
    Down(String),
    UpAgain,
    /// The machine announced a stop or a restart. The text is a verb phrase such as "announced a
    /// restart".
    Stopping(&'static str),
    /// The machine is leaving the cluster, and hands its data to the other members.
    Leaving,
    /// The machine was removed from the cluster.
    Removed,
}

/// The last logged state of each machine.
#[derive(Debug, Clone, Default)]
pub struct PresenceTracker {
    logged_by_node: BTreeMap<NodeId, LoggedState>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct LoggedState {
    presence: PresenceState,
    membership: MemberState,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum PresenceState {
    Up,
    Down,
    Stopping,
}

impl PresenceTracker {
    /// The changes since the last call, each with the machine's name.
    pub fn update(&mut self, snapshot: &ClusterSnapshot) -> Vec<(String, PresenceChange)> {
        self.logged_by_node
            .retain(|node, _| snapshot.members.contains_key(node));
        let mut changes = Vec::new();
        for (node, member) in &snapshot.members {
            // A new machine is assumed to be up, so nothing is logged for it.
            let logged_state = self.logged_by_node.entry(*node).or_insert(LoggedState {
                presence: PresenceState::Up,
                membership: member.state,
            });
            let alarm = snapshot.alarms.get(&AlarmKey {
                code: Code::MemberDown,
                subject: Subject::Node(*node),
            });
            let current_state = LoggedState {
                presence: presence_of(member, alarm.is_some()).unwrap_or(logged_state.presence),
                membership: member.state,
            };

            let mut emit = |change| changes.push((member.name.clone(), change));
            match (logged_state.membership, current_state.membership) {
                (previous_membership, MemberState::Leaving)
                    if previous_membership != MemberState::Leaving =>
                {
                    emit(PresenceChange::Leaving)
                }
                (previous_membership, MemberState::Removed)
                    if previous_membership != MemberState::Removed =>
                {
                    emit(PresenceChange::Removed)
                }
                (_, _) => {}
            }
            if current_state.membership != MemberState::Removed
                && logged_state.presence != current_state.presence
            {
                emit(match current_state.presence {
                    PresenceState::Up => PresenceChange::UpAgain,
                    PresenceState::Down => PresenceChange::Down(
                        alarm.map(|alarm| alarm.cause.clone()).unwrap_or_default(),
                    ),
                    PresenceState::Stopping => PresenceChange::Stopping(member.status_reason),
                });
            }
            *logged_state = current_state;
        }
        changes
    }
}

/// The machine's presence. `None` if the machine is unresponsive but has no `member_down` alarm
/// yet.
fn presence_of(member: &MemberSnapshot, has_alarm: bool) -> Option<PresenceState> {
    match (member.status, has_alarm) {
        (Status::Gone, _) | (Status::Leaving, false) => Some(PresenceState::Stopping),
        (Status::Up | Status::Suspect | Status::Down | Status::Leaving, true) => {
            Some(PresenceState::Down)
        }
        (Status::Up, false) => Some(PresenceState::Up),
        (Status::Suspect | Status::Down, false) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::{PresenceChange, PresenceTracker};
    use crate::alarm::{AlarmKey, Subject};
    use crate::event::{AlarmSnapshot, ClusterSnapshot, MemberSnapshot};
    use ringfort_base::id::NodeId;
    use ringfort_proto::alarm_code::Code;
    use ringfort_proto::cluster::member::view::Status;
    use ringfort_proto::control::members::MemberState;

    // An observation is `(status, status_reason, has_alarm)`.
    const UP: (Status, &str, bool) = (Status::Up, "answers", false);
    const DOWN: (Status, &str, bool) = (Status::Down, "gave no answer", true);

    fn snapshot(
        (status, status_reason, has_alarm): (Status, &'static str, bool),
        state: MemberState,
    ) -> ClusterSnapshot {
        let node = NodeId(2);
        let member = MemberSnapshot {
            name: "n2".to_owned(),
            state,
            addresses: Vec::new(),
            status,
            status_reason,
            drain_reason: None,
        };
        let alarm = AlarmSnapshot {
            resources: Vec::new(),
            since_ms: 1,
            cause: "It failed.".to_owned(),
            to_do: String::new(),
        };
        let key = AlarmKey {
            code: Code::MemberDown,
            subject: Subject::Node(node),
        };
        let alarms = has_alarm.then_some((key, alarm)).into_iter().collect();
        ClusterSnapshot {
            members: [(node, member)].into(),
            alarms,
            ..ClusterSnapshot::default()
        }
    }

    fn changes_of(observations: &[(Status, &'static str, bool)]) -> Vec<PresenceChange> {
        let mut tracker = PresenceTracker::default();
        let changes = observations
            .iter()
            .flat_map(|observation| tracker.update(&snapshot(*observation, MemberState::Member)));
        changes
            .map(|(name, change)| (name == "n2").then_some(change).unwrap())
            .collect()
    }

    #[test]
    fn a_failure_and_a_return_are_each_logged_once() {
        let suspect = (Status::Suspect, "did not answer one probe", false);
        // The alarm stays raised briefly after the machine returns, in case the machine fails
        // again.
        let flapping = (Status::Up, "answers", true);
        let observations = [
            UP, suspect, DOWN, DOWN, flapping, DOWN, flapping, UP, suspect, UP,
        ];
        assert_eq!(
            changes_of(&observations),
            [
                PresenceChange::Down("It failed.".to_owned()),
                PresenceChange::UpAgain
            ]
        );
    }

    #[test]
    fn a_peer_not_seen_since_startup_is_logged_as_down_only_once_the_alarm_is_raised() {
        let never_seen = (
            Status::Down,
            "has had no contact with this node since its start",
            false,
        );
        assert_eq!(changes_of(&[never_seen, never_seen, UP]), []);
        assert_eq!(
            changes_of(&[never_seen, DOWN, UP]),
            [
                PresenceChange::Down("It failed.".to_owned()),
                PresenceChange::UpAgain
            ]
        );
    }

    #[test]
    fn a_planned_restart_is_logged_as_a_failure_only_if_the_machine_stays_down() {
        let restarting = (Status::Leaving, "announced a restart", false);
        let never_seen = (
            Status::Down,
            "has had no contact with this node since its start",
            false,
        );
        assert_eq!(
            changes_of(&[UP, restarting, restarting, never_seen, UP]),
            [
                PresenceChange::Stopping("announced a restart"),
                PresenceChange::UpAgain
            ]
        );
        let changes_without_return = changes_of(&[UP, restarting, DOWN]);
        assert_eq!(
            changes_without_return,
            [
                PresenceChange::Stopping("announced a restart"),
                PresenceChange::Down("It failed.".to_owned())
            ]
        );
        // A machine that announced a stop and has stopped is logged only as stopping, although its
        // alarm is raised.
        let stopping = (Status::Leaving, "announced a stop", false);
        let stopped = (Status::Gone, "announced a stop, and has stopped", true);
        assert_eq!(
            changes_of(&[UP, stopping, stopped, stopped]),
            [PresenceChange::Stopping("announced a stop")]
        );
    }

    #[test]
    fn a_machine_that_leaves_is_not_logged_as_down() {
        let mut tracker = PresenceTracker::default();
        let mut changes_after = |observation, state| {
            let changes = tracker.update(&snapshot(observation, state));
            changes
                .into_iter()
                .map(|(_, change)| change)
                .collect::<Vec<_>>()
        };
        assert_eq!(changes_after(UP, MemberState::Member), []);
        assert_eq!(
            changes_after(UP, MemberState::Leaving),
            [PresenceChange::Leaving]
        );
        assert_eq!(changes_after(UP, MemberState::Leaving), []);
        assert_eq!(
            changes_after(DOWN, MemberState::Removed),
            [PresenceChange::Removed]
        );
        assert_eq!(changes_after(DOWN, MemberState::Removed), []);
    }
}
