//! Decides how a cluster raises its data format level to [`Level::OLDEST`], the oldest supported
//! level, after the cluster was stopped on an earlier release. Every node runs these steps, which
//! are idempotent. They use only commands that release 0.5.0 applies in the same way, because a
//! peer may still run 0.5.0.

use crate::control::members::{Announcement, ClusterChange, Member};
use crate::control::update::{MachineProgress, Rollout, UpdateCommand};
use crate::control::{Command, State};
use crate::level::Level;
use ringfort_base::id::NodeId;
use ringfort_base::release::{self, OLDEST_PEER};

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RaiseStep {
    Done,
    /// Wait for the given member, which may still announce a supported release.
    WaitFor(NodeId),
    /// The given member still serves requests with an older release than this node's, so an
    /// operator may still roll the update back.
    RollbackStillPossible(NodeId),
    Propose(Command),
}

/// Whether a member has been steadily up or down, as seen from this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Liveness {
    /// The member has just come up or gone down, or this node has just started.
    Undetermined,
    Up,
    Absent,
}

/// Returns the next step towards [`Level::OLDEST`]. `state` must be current, or the step could
/// finish a later update by mistake. The caller must ensure that no live member runs an unsupported
/// release.
pub fn next_step(state: &State, liveness: impl Fn(NodeId) -> Liveness) -> RaiseStep {
    let Some(format) = Level::OLDEST.to_format() else {
        return RaiseStep::Done;
    };
    if !super::is_pending(state) {
        return RaiseStep::Done;
    }

    let unsupported_members: Vec<_> = state
        .current_members()
        .filter(|(_, member)| !release::is_supported(&member.release))
        .collect();
    if let Some((node, _)) = unsupported_members
        .iter()
        .find(|(node, _)| liveness(*node) == Liveness::Undetermined)
    {
        return RaiseStep::WaitFor(*node);
    }

    // Announce a supported release on the member's behalf: a machine that is gone for good, or
    // cannot announce itself, must not lock the other nodes out of their data. If it returns with
    // its old binary, the other nodes refuse it.
    if let Some((node, member)) = unsupported_members.first() {
        let (addresses, url) = (member.addresses.clone(), member.url.clone());
        let announcement = Announcement {
            addresses,
            url,
            release: OLDEST_PEER.to_owned(),
            name: None,
        };
        return RaiseStep::Propose(Command::Cluster(ClusterChange::Announce {
            node: *node,
            announcement,
        }));
    }

    match &state.update.rollout {
        Some(rollout)
            if !state
                .update
                .possible_target_releases()
                .all(release::is_supported) =>
        {
            end_unfinished_update(state, rollout, liveness)
        }
        Some(_) | None => RaiseStep::Propose(Command::RaiseFormatLevel(format)),
    }
}

/// Ends a rolling update that was unfinished when this release was installed manually.
fn end_unfinished_update(
    state: &State,
    rollout: &Rollout,
    liveness: impl Fn(NodeId) -> Liveness,
) -> RaiseStep {
    let propose = |command| RaiseStep::Propose(Command::Update(command));
    let serves_older_release = |(node, member): &(NodeId, &Member)| {
        release::is_newer(release::own(), &member.release) && liveness(*node) != Liveness::Absent
    };
    let serving_member = state
        .current_members()
        .find(serves_older_release)
        .map(|(node, _)| node);

    // Finishing an update to a newer release would install that release, which has never run here,
    // with no possibility of a rollback.
    if !rollout.is_rollback && release::is_newer(&rollout.release, release::own()) {
        let roll_back = UpdateCommand::RollBack {
            at_ms: rollout.begun_ms + 1,
        };
        return match serving_member {
            Some(node) => RaiseStep::RollbackStillPossible(node),
            None => propose(roll_back),
        };
    }

    // Report progress on behalf of each member that is not still serving with an older release,
    // because `update finish` needs all reports. A member that is still serving sends its own
    // report.
    let is_updated = |node| {
        matches!(
            rollout.machines.get(&node),
            Some(MachineProgress::Updated { .. })
        )
    };
    if let Some((node, _)) = state
        .current_members()
        .find(|member| !is_updated(member.0) && !serves_older_release(member))
    {
        let progress = MachineProgress::Updated {
            downtime_ms: 0,
            failed_requests: 0,
        };
        return propose(UpdateCommand::Report {
            node,
            rollout_begun_ms: rollout.begun_ms,
            progress,
        });
    }

    match serving_member {
        Some(node) => RaiseStep::RollbackStillPossible(node),
        None => propose(UpdateCommand::Finish),
    }
}
