//! Decides how a cluster reaches [`Level::OLDEST`] after it was stopped on an earlier release. Every node takes these steps,
//! and repeating one changes nothing. They are commands that release 0.5.0 applies in the same way, because a peer may run it.

use crate::control::format::Level;
use crate::control::members::{Announcement, Change};
use crate::control::update::{Progress, UpdateCommand};
use crate::control::{Command, State};
use ringfort_base::id::NodeId;
use ringfort_base::release::{self, OLDEST_PEER};

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RaiseStep {
    Done,
    /// This member has yet to announce a newer release.
    WaitFor(NodeId),
    Propose(Command),
}

/// `state` must be current, or this could finish a later update. `is_absent` says whether a member has stayed down for
/// so long that the others go on without it.
#[must_use]
pub fn next_step(state: &State, is_absent: impl Fn(NodeId) -> bool) -> RaiseStep {
    let Some(format) = Level::OLDEST.format().filter(|_| super::is_pending(state)) else { return RaiseStep::Done };
    let members = || state.members.keys().filter_map(|node| Some((*node, state.member(*node)?)));

    let older: Vec<_> = members().filter(|(_, member)| !release::is_supported(&member.release)).collect();
    if let Some((node, _)) = older.iter().find(|(node, _)| !is_absent(*node)) {
        return RaiseStep::WaitFor(*node);
    }

    // A machine that is gone for good must not lock the others out of their data. If it returns with its old program,
    // that stops at the entry that raises the level.
    if let Some((node, member)) = older.first() {
        let (addresses, url) = (member.addresses.clone(), member.url.clone());
        let announcement = Announcement { addresses, url, release: OLDEST_PEER.to_owned(), name: None };
        return RaiseStep::Propose(Command::Cluster(Change::Announce { node: *node, announcement }));
    }

    // The installation by hand has overtaken an update that was still open.
    if let Some(rollout) = &state.update.rollout
        && !state.update.open_releases().all(release::is_supported)
    {
        let is_updated = |node| matches!(rollout.machines.get(&node), Some(Progress::Updated { .. }));
        let command = match members().find(|(node, _)| !is_updated(*node)) {
            Some((node, _)) => {
                let progress = Progress::Updated { away_ms: 0, failed: 0 };
                UpdateCommand::Report { node, of_ms: rollout.begun_ms, progress }
            }
            None => UpdateCommand::Finish,
        };
        return RaiseStep::Propose(Command::Update(command));
    }

    RaiseStep::Propose(Command::RaiseLevel(format))
}
