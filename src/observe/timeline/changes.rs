//! Decides which operator actions from the audit log are listed in the cluster's timeline, and
//! which events and problems each action can cause.

use super::TimelineEntry;
use crate::event::Kind;
use ringfort_proto::access::audit::record::AuditAction as Action;
use ringfort_proto::alarm_code::Code;
use ringfort_proto::diagnostics::facts::EventFacts;
use ringfort_proto::resource::{Resource, ResourceKind};

/// How an action affects the users of a cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Impact {
    /// The action is not listed in the timeline.
    Unlisted,
    /// The action only adds something, so it explains no failure.
    OnlyAdds,
    /// Any effect shows at once, as with new content.
    Immediate,
    /// The effect may show much later, as with a new TTL or a paused sink.
    Delayed,
}

#[derive(Debug, Clone, Copy)]
pub struct ActionEffects {
    pub impact: Impact,
    /// The action can remove data or access. Removing a machine does not count, because the report
    /// in a support bundle lists that separately.
    pub is_destructive: bool,
    /// The events that the action causes directly.
    events: &'static [Kind],
}

impl ActionEffects {
    pub fn of(action: Action) -> Self {
        let with_impact = |impact| Self {
            impact,
            is_destructive: false,
            events: &[],
        };
        let destructive = |impact| Self {
            is_destructive: true,
            ..with_impact(impact)
        };
        let causing = |events| Self {
            events,
            ..with_impact(Impact::Immediate)
        };

        match action {
            Action::Internal
            | Action::Session
            | Action::Grant
            | Action::Inspect
            | Action::ShareBundle
            | Action::ReadBundleFile
            | Action::Run
            | Action::CheckRelease
            | Action::InviteNode => with_impact(Impact::Unlisted),
            Action::Create | Action::Resume => with_impact(Impact::OnlyAdds),
            Action::Change | Action::Pause | Action::ChangeColumns => with_impact(Impact::Delayed),
            Action::ChangeTtl | Action::ChangeRights | Action::Remove => {
                destructive(Impact::Delayed)
            }
            Action::Block | Action::DeleteData => destructive(Impact::Immediate),
            Action::Unblock
            | Action::WriteData
            | Action::EditValue
            | Action::Deploy
            | Action::Restore
            | Action::ChangeCertificate
            | Action::RaiseLevel
            | Action::CancelRelease
            | Action::BeginUpdate
            | Action::ControlUpdate
            | Action::RestartNode
            | Action::Recover => with_impact(Impact::Immediate),

            Action::AdmitNode => Self {
                events: &[Kind::MemberJoined],
                ..with_impact(Impact::OnlyAdds)
            },
            Action::ChangeNode => causing(&[Kind::LayoutCommitted, Kind::PlanStaged]),
            Action::DrainNode => causing(&[Kind::MemberDrained]),
            Action::UndrainNode => causing(&[Kind::MemberUndrained]),
            Action::LeaveNode => causing(&[Kind::MemberLeaving, Kind::PlanStaged]),
            Action::RemoveNode => causing(&[Kind::MemberRemoved, Kind::PlanStaged]),
            Action::ReplaceNode => {
                causing(&[Kind::MemberLeaving, Kind::MemberRemoved, Kind::PlanStaged])
            }
            Action::PauseHandoff => causing(&[Kind::HandoffPaused]),
            Action::ResumeHandoff => causing(&[Kind::HandoffResumed]),
            Action::StagePlan => causing(&[Kind::PlanStaged]),
            Action::ClearPlan => causing(&[Kind::PlanCleared]),
            Action::CommitPlan => causing(&[Kind::LayoutCommitted]),
        }
    }

    /// Whether the action changes something that existed before.
    pub fn alters_existing(self) -> bool {
        matches!(self.impact, Impact::Immediate | Impact::Delayed)
    }
}

/// Finds a resource that `change` has altered and that is among `problem_resources`, the resources
/// that a problem concerns. `code` is the problem's alarm code, if there is an alarm.
pub fn find_implicated_resource(
    change: &EventFacts,
    problem_resources: &[Resource],
    code: Option<Code>,
) -> Option<Resource> {
    let action = change.action?;
    // Blocking a device raises no alarm, so it cannot explain one.
    if !ActionEffects::of(action).alters_existing()
        || (code.is_some() && matches!(action, Action::Block | Action::Unblock))
    {
        return None;
    }

    // Only a change to a token or a fleet explains refused tokens. A change to a bucket does not.
    let is_relevant = |kind: &ResourceKind| {
        // `Action::Change` on a fleet (a group of devices) removes no signing key and no access
        // pattern, so it cannot make a token fail.
        let changes_access = *kind == ResourceKind::Token
            || (*kind == ResourceKind::Fleet && action != Action::Change);
        code != Some(Code::AccessRefused) || changes_access
    };

    // A change of an external server's address also lists the app as a resource, but affects only
    // the calls to that server.
    let server = change
        .resources
        .iter()
        .find(|resource| resource.kind == ResourceKind::Server);
    let changed = server.map_or(change.resources.as_slice(), std::slice::from_ref);
    changed
        .iter()
        .find(|resource| problem_resources.contains(resource) && is_relevant(&resource.kind))
        .cloned()
}

/// Whether an operator's command has caused `effect`.
pub(super) fn has_caused(command: &EventFacts, effect: &TimelineEntry) -> bool {
    let Some((action, kind)) = command.action.zip(effect.kind()) else {
        return false;
    };
    if kind == Kind::AlarmRaised {
        return find_implicated_resource(command, &effect.facts.resources, effect.code()).is_some();
    }

    // A bucket's number of replicas is part of the layout (the assignment of partitions to nodes),
    // so defining or changing a bucket can cause a new layout.
    if matches!(action, Action::Create | Action::Change | Action::ChangeTtl) {
        let is_of_bucket = command
            .resources
            .first()
            .is_some_and(|subject| subject.kind == ResourceKind::Bucket);
        return is_of_bucket && kind == Kind::LayoutCommitted;
    }

    // A node that is being admitted has no id yet, so the command cannot name it.
    let is_same_node =
        action == Action::AdmitNode || effect.node.is_none() || effect.node == command.node;
    is_same_node && ActionEffects::of(action).events.contains(&kind)
}
