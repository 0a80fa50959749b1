//! Builds the audit log text of each control command. The texts contain names and numbers, never a
//! secret. Also decides which commands belong in the access audit log, a separate log for changes
//! to who has access.

use crate::access::scope;
use crate::control::members::{ClusterChange, LayoutCommit, machine_label};
use crate::control::part::{Drain, HandoffPause, NodeDeparture};
use crate::control::{Command, Token};
use crate::kv::bucket::{Class, Definition, Kind};
use crate::privacy::mark_private;
use ringfort_base::id::NodeId;
use ringfort_base::time;
use ringfort_base::units::exact_duration;

impl Command {
    /// Returns the audit text, a phrase that follows the author's name, such as "removes token 3".
    pub fn describe(&self) -> String {
        match self {
            Self::Bootstrap(identity) => format!("begins cluster {}", identity.cluster),
            Self::PutBucket { name, definition } => describe_bucket(name, definition),
            Self::RemoveBucket { name } => format!("removes bucket `{name}` with all its data"),
            Self::SetColumns { bucket, columns } => {
                format!(
                    "sets the {} columns of bucket `{bucket}` for CSV",
                    columns.len()
                )
            }
            Self::AddToken(token) => describe_new_token(token),
            Self::RemoveToken { id } => format!("removes token {id}"),
            Self::PutUser { name, user } => {
                let method = sign_in_method(user);
                format!(
                    "sets user `{name}` {method} for {}",
                    scope::describe(&user.scopes)
                )
            }
            Self::RemoveUser { name } => format!("removes user `{name}`"),
            Self::AddFirstUser { name, user } => {
                format!(
                    "creates the first user `{name}`, with the rights {}",
                    scope::describe(&user.scopes)
                )
            }
            Self::SetScopes { name, scopes } => {
                format!(
                    "sets what user `{name}` may do to {}",
                    scope::describe(scopes)
                )
            }
            Self::RestoreUserId { name, .. } => format!("gives user `{name}` its id from a backup"),
            Self::SetGroups { name, groups } if groups.is_empty() => {
                format!("removes user `{name}` from all groups")
            }
            Self::SetGroups { name, groups } => {
                let groups = Vec::from_iter(groups.iter().map(String::as_str)).join(", ");
                let groups = mark_private(&groups);
                format!("sets the groups of user `{name}` to {groups}")
            }
            Self::SetPassword { name, .. } => format!("gives user `{name}` another password"),
            Self::AddSession { session, .. } | Self::SignIn { session, .. } => {
                format!("signs in as `{}`", session.user)
            }
            Self::ChangePassword { .. } => {
                "changes their own password, which ends their other sessions".to_owned()
            }
            Self::RemoveSession { .. } => "signs out".to_owned(),
            Self::AuditOnly | Self::AccessAuditOnly | Self::Hub(_) => "notes something".to_owned(),
            Self::RaftGroupRebuilt { generation } => {
                format!(
                    "begins generation {generation} of the control plane, without the voters that are lost"
                )
            }
            Self::LegacyAudited { audit_text, .. } | Self::Audited { audit_text, .. } => {
                audit_text.clone()
            }
            Self::IfUnchanged { command, .. } => command.describe(),
            Self::Cluster(change) => change.describe(|node| machine_label(node, None)),
            Self::Upgrade(command) => command.describe(),
            Self::Task(command) => command.describe(),
            Self::RaiseFencingTokens { register, .. } => {
                format!("ends all fences of register `{register}`")
            }
            Self::RecordFullRestore { .. } => {
                "raises new fences and version numbers above those of the lost cluster".to_owned()
            }
            Self::RaiseTimestampFloor { bucket, .. } => {
                format!("raises new versions in `{bucket}` above the saved ones")
            }
            Self::UpdateRestore { .. } => "records the progress of a restore".to_owned(),
            Self::Restore(command) => command.describe(),
            Self::BeginBranch { .. } => "begins to lead the control group".to_owned(),
            Self::Standby(command) => command.describe(),
            Self::BackupChain(_) => "records the progress of automatic backups".to_owned(),
            Self::AddCacheInvalidationBucket => "starts the cache".to_owned(),
            Self::StopPresence { bucket } => {
                format!("stops presence in bucket `{bucket}`, where nobody is present")
            }
            Self::App(command) => command.describe(),
            Self::Trust(command) => command.describe(),
            Self::StartPresence { bucket } => format!("starts presence in bucket `{bucket}`"),
            Self::Document(command) => command.describe(),
            Self::Site(command) => command.describe(),
            Self::Source(command) => command.describe(),
            Self::Schema(command) => command.describe(),
            Self::ChangeSettings(changes) => format!(
                "changes the settings {}",
                super::restore::quoted_list(changes.keys())
            ),
            Self::Fleet(command) => command.describe(),
            Self::Sink(command) => command.describe(),
            Self::RaiseFormatLevel(format) => {
                format!(
                    "raises the format level to {}, which needs release {}",
                    format.level.0, format.release
                )
            }
        }
    }

    /// Whether the command is recorded in the audit log. The only exception is a node's progress
    /// report during a layout change.
    pub(super) fn is_audited(&self) -> bool {
        !matches!(self, Self::Cluster(ClusterChange::ReportProgress { .. }))
    }

    /// Whether the command belongs in the access audit log, because it can change who has access or
    /// with which rights. Users' actions on their own accounts, such as sign-ins, are excluded,
    /// because they are frequent enough to evict the important entries.
    pub fn concerns_access(&self) -> bool {
        match self {
            Self::AddToken(_)
            | Self::RemoveToken { .. }
            | Self::PutUser { .. }
            | Self::RemoveUser { .. }
            | Self::AddFirstUser { .. }
            | Self::SetScopes { .. }
            | Self::SetGroups { .. }
            | Self::RestoreUserId { .. }
            | Self::SetPassword { .. }
            | Self::AccessAuditOnly
            | Self::Site(_)
            | Self::Standby(_)
            | Self::Fleet(_)
            | Self::App(_)
            | Self::Trust(_)
            | Self::RaftGroupRebuilt { .. } => true,
            Self::LegacyAudited { command, .. }
            | Self::Audited { command, .. }
            | Self::IfUnchanged { command, .. } => command.concerns_access(),
            Self::Cluster(change) => change.concerns_access(),
            Self::Bootstrap(_)
            | Self::PutBucket { .. }
            | Self::RemoveBucket { .. }
            | Self::SetColumns { .. }
            | Self::AddSession { .. }
            | Self::SignIn { .. }
            | Self::ChangePassword { .. }
            | Self::RemoveSession { .. }
            | Self::AuditOnly
            | Self::Upgrade(_)
            | Self::Task(_)
            | Self::RaiseFencingTokens { .. }
            | Self::StartPresence { .. }
            | Self::RecordFullRestore { .. }
            | Self::RaiseTimestampFloor { .. }
            | Self::UpdateRestore { .. }
            | Self::AddCacheInvalidationBucket
            | Self::BeginBranch { .. }
            | Self::BackupChain(_)
            | Self::Hub(_)
            | Self::Restore(_)
            | Self::StopPresence { .. }
            | Self::Document(_)
            | Self::Source(_)
            | Self::Sink(_)
            | Self::Schema(_)
            | Self::ChangeSettings(_)
            | Self::RaiseFormatLevel(_) => false,
        }
    }
}

impl ClusterChange {
    /// Returns the audit text. `label_of` returns the label for a node, such as "machine 2".
    #[expect(clippy::too_many_lines, reason = "a table")]
    pub(super) fn describe(&self, label_of: impl Fn(NodeId) -> String) -> String {
        match self {
            Self::Invite {
                expires_ms,
                replaces,
                ..
            } => {
                let replacement_suffix = replaces
                    .map(|old| format!(" in the place of {}", label_of(old)))
                    .unwrap_or_default();
                format!(
                    "makes an invite for one machine{replacement_suffix}, good until {}",
                    time::rfc3339(*expires_ms)
                )
            }
            Self::RemoveInvite { id } => format!("takes back invite {id}"),
            Self::Admit(admission) => format!(
                "lets machine `{}` in: zone {}, weight {}, at {}",
                admission.name,
                admission.zone,
                admission.weight,
                comma_list(&admission.addresses),
            ),
            Self::Announce { node, announcement } => {
                let name = announcement
                    .name
                    .as_deref()
                    .map_or_else(|| label_of(*node), |name| machine_label(*node, Some(name)));
                let addresses = comma_list(&announcement.addresses);
                format!(
                    "says where {name} is: at {addresses}, release {}",
                    announcement.release
                )
            }
            Self::SetZoneOrWeight { node, zone, weight } => {
                let zone = zone.as_ref().map(|zone| format!("zone {zone}"));
                let weight = weight.map(|weight| format!("weight {weight}"));
                let changes: Vec<_> = zone.into_iter().chain(weight).collect();
                format!("gives {} {}", label_of(*node), comma_list(&changes))
            }
            Self::Depart {
                departure: NodeDeparture::Leave { node },
                ..
            } => format!("lets {} leave", label_of(*node)),
            Self::Depart {
                departure: NodeDeparture::Remove { node, accept_loss },
                ..
            } => {
                let loss_suffix = if *accept_loss {
                    ", and gives up what only it had"
                } else {
                    ""
                };
                format!("removes {}{loss_suffix}", label_of(*node))
            }
            Self::Depart {
                departure: NodeDeparture::Replace { old, new },
                ..
            } => {
                format!("replaces {} by {}", label_of(*old), label_of(*new))
            }
            Self::Drain { node, drain: None } => {
                format!("sends devices to {} again", label_of(*node))
            }
            Self::Drain {
                node,
                drain: Some(Drain { reason, until_ms }),
            } => {
                let until_suffix = until_ms
                    .map(|until_ms| format!(" until {}", time::rfc3339(until_ms)))
                    .unwrap_or_default();
                format!(
                    "sends devices away from {}{until_suffix}: {}",
                    label_of(*node),
                    mark_private(reason)
                )
            }
            Self::PauseHandoff { pause: None } => "lets handoff go on".to_owned(),
            Self::PauseHandoff {
                pause:
                    Some(HandoffPause {
                        reason, until_ms, ..
                    }),
            } => {
                format!(
                    "pauses handoff on all machines until {}: {}",
                    time::rfc3339(*until_ms),
                    mark_private(reason)
                )
            }
            Self::StagePlan => "stages a plan for all machines".to_owned(),
            Self::ClearPlan => "drops the staged plan".to_owned(),
            Self::CommitPlan {
                version,
                accept_loss,
            } if accept_loss.is_empty() => format!("commits plan {version}"),
            Self::CommitPlan {
                version,
                accept_loss,
            } => {
                let lost_machines: Vec<_> =
                    accept_loss.iter().map(|node| label_of(*node)).collect();
                format!(
                    "commits plan {version}, and gives up what only {} had",
                    comma_list(&lost_machines)
                )
            }
            Self::SetLayoutCommit(LayoutCommit::Auto) => {
                "lets plans be committed by themselves".to_owned()
            }
            Self::SetLayoutCommit(LayoutCommit::Manual) => {
                "lets plans wait for an operator".to_owned()
            }
            Self::ReportProgress {
                node, synced_lists, ..
            } => {
                format!(
                    "reports {} lists of {}",
                    synced_lists.len(),
                    label_of(*node)
                )
            }
            Self::DataLost { node } => format!("says that {} lost what it had", label_of(*node)),
            Self::Recovered { generation } => {
                format!("recovers the control plane as generation {generation}")
            }
        }
    }

    /// Whether the change belongs in the access audit log. That covers invites, changes of
    /// membership, recoveries, and layout plans that accept data loss.
    fn concerns_access(&self) -> bool {
        match self {
            Self::Invite { .. }
            | Self::RemoveInvite { .. }
            | Self::Admit(_)
            | Self::Depart { .. }
            | Self::Recovered { .. } => true,
            Self::CommitPlan { accept_loss, .. } => !accept_loss.is_empty(),
            Self::Announce { .. }
            | Self::SetZoneOrWeight { .. }
            | Self::Drain { .. }
            | Self::PauseHandoff { .. }
            | Self::StagePlan
            | Self::ClearPlan
            | Self::SetLayoutCommit(_)
            | Self::ReportProgress { .. }
            | Self::DataLost { .. } => false,
        }
    }
}

pub(super) fn describe_bucket(name: &str, definition: &Definition) -> String {
    let Definition {
        kind,
        n,
        r,
        w,
        ttl_ms,
        class,
    } = *definition;
    let replication_text = if n == 1 {
        "1 copy".to_owned()
    } else {
        format!("{n} copies, {w} for a write, {r} for a read")
    };
    if kind == Kind::Queue {
        return format!("defines queue `{name}`: {replication_text}");
    }

    let conflict_rule = match kind {
        Kind::Lww => "the later of two writes stays",
        Kind::Siblings => "two writes at once are both kept",
        Kind::Map => "two writes at once are merged",
        Kind::File => "it holds files",
        Kind::Strong | Kind::Register | Kind::Queue => "all writes have one order",
    };
    let expiry_text = match ttl_ms {
        Some(ttl_ms) => format!("values are deleted after {}", exact_duration(ttl_ms)),
        None => "values stay".to_owned(),
    };
    let class_suffix = if class == Class::Normal {
        String::new()
    } else {
        format!("; {class:?}").to_lowercase()
    };

    format!(
        "defines bucket `{name}` of kind {}: {replication_text}; {conflict_rule}; {expiry_text}{class_suffix}",
        kind.name()
    )
}

fn describe_new_token(Token { name, rights, .. }: &Token) -> String {
    let areas: Vec<_> = rights
        .areas
        .iter()
        .map(|area| mark_private(&area.to_string()))
        .collect();
    let area_suffix = if areas.is_empty() {
        String::new()
    } else {
        format!(", only in {}", areas.join(", "))
    };
    format!(
        "makes token `{name}` for {}{area_suffix}",
        scope::describe(&rights.scopes)
    )
}

fn sign_in_method(user: &super::User) -> &'static str {
    if user.is_oidc_user() {
        "of single sign-on"
    } else if user.has_password() {
        "with a password"
    } else {
        "without a password"
    }
}

fn comma_list(items: &[String]) -> String {
    if items.is_empty() {
        "nothing".to_owned()
    } else {
        items.join(", ")
    }
}
