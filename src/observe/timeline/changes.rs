//! Classifies the operator actions in the audit log. Decides which actions the cluster's timeline
//! lists, and which events and problems each action can cause.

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
    /// The action only adds something, such as a new bucket, so it cannot be the cause of a
    /// failure.
    OnlyAdds,
    /// Any effect appears at once, as when data is written or an app is deployed.
    Immediate,
    /// The effect may appear much later, as when a TTL is changed or a change feed is paused.
    Delayed,
}

#[derive(Debug, Clone, Copy)]
pub struct ActionEffects {
    pub impact: Impact,
    /// Whether the action can delete data or revoke access. Removing a node does not count, because
    /// the diagnostic report lists node removals separately.
    pub is_destructive: bool,
    /// The events that the action causes directly.
    caused_events: &'static [Kind],
}

impl ActionEffects {
    pub fn of(action: Action) -> Self {
        let with_impact = |impact| Self {
            impact,
            is_destructive: false,
            caused_events: &[],
        };
        let destructive = |impact| Self {
            is_destructive: true,
            ..with_impact(impact)
        };
        let with_events = |caused_events| Self {
            caused_events,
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
                caused_events: &[Kind::MemberJoined],
                ..with_impact(Impact::OnlyAdds)
            },
            Action::ChangeNode => with_events(&[Kind::LayoutCommitted, Kind::PlanStaged]),
            Action::DrainNode => with_events(&[Kind::MemberDrained]),
            Action::UndrainNode => with_events(&[Kind::MemberUndrained]),
            Action::LeaveNode => with_events(&[Kind::MemberLeaving, Kind::PlanStaged]),
            Action::RemoveNode => with_events(&[Kind::MemberRemoved, Kind::PlanStaged]),
            Action::ReplaceNode => {
                with_events(&[Kind::MemberLeaving, Kind::MemberRemoved, Kind::PlanStaged])
            }
            Action::PauseHandoff => with_events(&[Kind::HandoffPaused]),
            Action::ResumeHandoff => with_events(&[Kind::HandoffResumed]),
            Action::StagePlan => with_events(&[Kind::PlanStaged]),
            Action::ClearPlan => with_events(&[Kind::PlanCleared]),
            Action::CommitPlan => with_events(&[Kind::LayoutCommitted]),
        }
    }

    /// Whether the action changes something that existed before.
    pub fn alters_existing(self) -> bool {
        matches!(self.impact, Impact::Immediate | Impact::Delayed)
    }
}

/// Finds a resource in `problem_resources` through which `change` may have caused the problem.
/// `code` is the problem's alarm code, if it has one.
pub fn find_implicated_resource(
    change: &EventFacts,
    problem_resources: &[Resource],
    code: Option<Code>,
) -> Option<Resource> {
    let action = change.action?;
    // An action that changes no existing resource cannot cause a problem. Blocking or unblocking a
    // device cannot cause an alarm.
    if !ActionEffects::of(action).alters_existing()
        || (code.is_some() && matches!(action, Action::Block | Action::Unblock))
    {
        return None;
    }

    // Only a change to a token or to a fleet of devices can cause the `AccessRefused` alarm.
    let is_relevant = |kind: &ResourceKind| {
        // `Action::Change` removes none of a fleet's signing keys or access rules, so it cannot
        // cause the fleet's devices to be refused.
        let changes_access = *kind == ResourceKind::Token
            || (*kind == ResourceKind::Fleet && action != Action::Change);
        code != Some(Code::AccessRefused) || changes_access
    };

    // When an external server's address changes, `change.resources` holds both the server and the
    // app that calls it. Match only the server, so that the change is not blamed for unrelated
    // problems of the app.
    let server_resource = change
        .resources
        .iter()
        .find(|resource| resource.kind == ResourceKind::Server);
    let changed_resources =
        server_resource.map_or(change.resources.as_slice(), std::slice::from_ref);
    changed_resources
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

    // The layout (the assignment of partitions to nodes) includes each bucket's replica count. So
    // creating or changing a bucket can cause a new layout.
    if matches!(action, Action::Create | Action::Change | Action::ChangeTtl) {
        let is_bucket_command = command
            .resources
            .first()
            .is_some_and(|subject| subject.kind == ResourceKind::Bucket);
        return is_bucket_command && kind == Kind::LayoutCommitted;
    }

    // `AdmitNode` matches any node: the joining node has no id yet, so the command cannot name it.
    let is_same_node =
        action == Action::AdmitNode || effect.node.is_none() || effect.node == command.node;
    is_same_node && ActionEffects::of(action).caused_events.contains(&kind)
}
