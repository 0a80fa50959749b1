//! Decides how to raise a cluster from an older data format level to [`FormatLevel::OLDEST`], the
//! oldest supported one. Every node runs the steps that `next_step` returns, which are idempotent.
//!
//! A peer may still run release 0.5.0, so the steps use only Raft commands that 0.5.0 and this
//! release apply identically.

use crate::control::members::{Announcement, ClusterChange, Member};
use crate::control::update::{MachineProgress, Rollout, UpdateCommand};
use crate::control::{Command, State};
use crate::level::FormatLevel;
use ringfort_base::id::NodeId;
use ringfort_base::release::{self, OLDEST_PEER};

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RaiseStep {
    Done,
    /// Wait for the given member. It last announced an unsupported release, but may be about to
    /// announce a supported one.
    WaitFor(NodeId),
    /// Do not end the rolling upgrade yet. The given member is live and runs an older release than
    /// this node, so an operator may still roll the upgrade back.
    RollbackStillPossible(NodeId),
    Propose(Command),
}

/// A member's status as seen from this node. `Up` and `Down` mean that the status has been stable
/// for a while.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Liveness {
    /// The member has just come up or gone down, or this node has just started.
    Undetermined,
    Up,
    Down,
}

/// Returns the next step towards [`FormatLevel::OLDEST`]. `state` must be up to date: a step based
/// on a stale state could wrongly finalize a rolling upgrade that has started since. The caller
/// must ensure that no live member runs an unsupported release.
pub fn next_step(state: &State, liveness: impl Fn(NodeId) -> Liveness) -> RaiseStep {
    let Some(target_level) = FormatLevel::OLDEST.to_stored() else {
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

    // If a member is still recorded with an unsupported release, announce a supported one on its
    // behalf. The member may be permanently down, and no node serves data until the level is
    // raised. If it returns with its old binary, the other nodes refuse it.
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

    match &state.upgrade.rollout {
        Some(rollout)
            if !state
                .upgrade
                .possible_target_releases()
                .all(release::is_supported) =>
        {
            end_unfinished_upgrade(state, rollout, liveness)
        }
        Some(_) | None => RaiseStep::Propose(Command::RaiseFormatLevel(target_level)),
    }
}

/// Ends a rolling upgrade that was still in progress when an operator installed this release
/// manually.
fn end_unfinished_upgrade(
    state: &State,
    rollout: &Rollout,
    liveness: impl Fn(NodeId) -> Liveness,
) -> RaiseStep {
    let propose = |command| RaiseStep::Propose(Command::Upgrade(command));
    let runs_older_release = |(node, member): &(NodeId, &Member)| {
        release::is_newer(release::own(), &member.release) && liveness(*node) != Liveness::Down
    };
    let older_live_member = state
        .current_members()
        .find(runs_older_release)
        .map(|(node, _)| node);

    // Roll back an upgrade to a release that is newer than this one. Finalizing it would
    // irreversibly install a release that has never run on this cluster.
    if !rollout.is_rollback && release::is_newer(&rollout.release, release::own()) {
        let rollback_command = UpdateCommand::RollBack {
            at_ms: rollout.started_at_ms + 1,
        };
        return match older_live_member {
            Some(node) => RaiseStep::RollbackStillPossible(node),
            None => propose(rollback_command),
        };
    }

    // `UpdateCommand::Finalize` needs every member to be reported as upgraded, so report on the
    // members' behalf. Skip live members with an older release, because they send their own
    // reports.
    let is_upgraded = |node| {
        matches!(
            rollout.machine_progress.get(&node),
            Some(MachineProgress::Updated { .. })
        )
    };
    if let Some((node, _)) = state
        .current_members()
        .find(|member| !is_upgraded(member.0) && !runs_older_release(member))
    {
        let progress = MachineProgress::Updated {
            downtime_ms: 0,
            failed_requests: 0,
        };
        return propose(UpdateCommand::Report {
            node,
            rollout_started_at_ms: rollout.started_at_ms,
            progress,
        });
    }

    match older_live_member {
        Some(node) => RaiseStep::RollbackStillPossible(node),
        None => propose(UpdateCommand::Finalize),
    }
}
