//! Builds the [`AuditRecord`] of each control command. The record is the machine-readable part of
//! an audit entry, and names the action and the affected resources. Every `match` here is
//! exhaustive, so a new command does not compile until it has a record.

use super::fleets::FleetCommand;
use super::members::ClusterChange;
use super::part::NodeDeparture;
use super::schemas::SchemaCommand;
use super::trust::TrustCommand;
use super::update::UpdateCommand;
use super::{Command, State};
use crate::access::audit::Attribution;
use crate::access::audit::record::{AuditAction as Action, AuditRecord};
use crate::app::AppCommand;
use crate::change_log::sink::SinkCommand;
use crate::control::restore::RestoreCommand;
use crate::documents::DocumentCommand;
use crate::kv::bucket::Definition;
use crate::resource::Resource;
use crate::resource::ResourceKind::{
    Bucket, Document, Fleet, Index, Server, Sink, Source, Task, Token, User,
};
use crate::site::SiteCommand;
use crate::sources::state::SourceCommand;
use crate::standby::StandbyCommand;
use crate::tasks::state::{self as tasks, TaskCommand};

impl Command {
    /// Wraps this command so that applying it adds an audit entry.
    #[must_use]
    pub fn with_audit(self, author: Attribution, audit_text: String, record: AuditRecord) -> Self {
        Self::Audited {
            by: author,
            audit_text,
            record: Box::new(record),
            command: Box::new(self),
        }
    }

    /// The audit record that describes what this command would do to `state`.
    pub fn audit_record(&self, state: &State) -> AuditRecord {
        match self {
            Self::PutBucket { name, definition } => put_bucket_record(state, name, definition),
            Self::RemoveBucket { name } => Action::Remove.on_resource(Bucket, name),
            Self::RaiseFencingTokens { register, .. } => {
                Action::WriteData.on_resource(Bucket, register)
            }
            Self::SetColumns { bucket, .. }
            | Self::StartPresence { bucket }
            | Self::StopPresence { bucket }
            | Self::RaiseTimestampFloor { bucket, .. } => {
                Action::Internal.on_resource(Bucket, bucket)
            }

            Self::AddToken(token) => Action::Grant.on_resource(Token, &token.name),
            Self::RemoveToken { id } => AuditRecord::from(Action::Remove)
                .with_resources(state.tokens.get(id).map(|token| Token.named(&token.name))),
            Self::PutUser {
                name,
                user: super::User { scopes, .. },
            }
            | Self::SetScopes { name, scopes } => {
                let changes_rights = state
                    .users
                    .get(name)
                    .is_some_and(|old| old.scopes != *scopes);
                let action = if changes_rights {
                    Action::ChangeRights
                } else {
                    Action::Grant
                };
                action.on_resource(User, name)
            }
            Self::AddFirstUser { name, .. } | Self::SetPassword { name, .. } => {
                Action::Grant.on_resource(User, name)
            }
            Self::SetGroups { name, groups } if state.groups_of(name).is_subset(groups) => {
                Action::Grant.on_resource(User, name)
            }
            Self::SetGroups { name, .. } => Action::ChangeRights.on_resource(User, name),
            Self::RestoreUserId { name, .. } => Action::Grant.on_resource(User, name),
            Self::RemoveUser { name } => Action::Remove.on_resource(User, name),
            Self::ChangePassword { session, .. } => Action::Grant.on_resource(User, &session.user),
            Self::AddSession { session, .. } | Self::SignIn { session, .. } => {
                Action::Session.on_resource(User, &session.user)
            }
            Self::RemoveSession { .. } => Action::Session.into(),

            Self::ChangeSettings(changes) => {
                let affects_outgoing_calls = changes
                    .keys()
                    .any(|key| key == "may_call" || key.starts_with("call_"));
                AuditRecord::from(Action::Change).with_resources(
                    affects_outgoing_calls.then_some(Resource::OUTGOING_CALL_SETTINGS),
                )
            }
            Self::RaiseFormatLevel(_) => Action::RaiseLevel.into(),
            Self::RaftGroupRebuilt { .. } => Action::Recover.into(),
            Self::Trust(TrustCommand::BeginStep { .. }) => Action::ChangeCertificate.into(),
            Self::Trust(TrustCommand::Pin { node, .. } | TrustCommand::StepDone { node, .. }) => {
                Action::Internal.on_node(*node)
            }
            Self::Bootstrap(_)
            | Self::AuditOnly
            | Self::AccessAuditOnly
            | Self::RecordFullRestore { .. }
            | Self::AddCacheInvalidationBucket
            | Self::BeginBranch { .. }
            | Self::BackupChain(_)
            | Self::Hub(_)
            | Self::UpdateRestore { .. } => Action::Internal.into(),

            Self::Restore(RestoreCommand::MarkCopy(_)) => Action::Internal.into(),
            Self::Restore(RestoreCommand::Promote) => Action::Restore.into(),
            Self::Restore(RestoreCommand::ReplaceBucket(restore)) => {
                AuditRecord::from(Action::Restore)
                    .with_resources(restore.replaced_bucket().map(|name| Bucket.named(name)))
            }

            Self::Cluster(change) => cluster_record(change),
            Self::Upgrade(command) => upgrade_action(command).into(),
            Self::Task(command) => task_record(state, command),
            Self::Document(command) => document_record(command),
            Self::Source(command) => source_record(state, command),
            Self::Sink(command) => sink_record(state, command),
            Self::Site(command) => {
                AuditRecord::from(site_action(command)).with_resources([Resource::SITE])
            }
            Self::Standby(command) => standby_action(command).into(),
            Self::Schema(command) => schema_record(state, command),
            Self::Fleet(command) => fleet_record(state, command),
            Self::App(command @ AppCommand::SetServer { name, .. }) => app_action(command)
                .on_resource(Server, name)
                .with_resources([Resource::APP]),
            Self::App(command) => {
                AuditRecord::from(app_action(command)).with_resources([Resource::APP])
            }
            Self::LegacyAudited { command, .. } | Self::IfUnchanged { command, .. } => {
                command.audit_record(state)
            }
            Self::Audited { record, .. } => AuditRecord::clone(record),
        }
    }
}

impl State {
    /// Whether the audit log still has an entry for the removal of a bucket with this name.
    pub fn was_bucket_removed(&self, name: &str) -> bool {
        let removal_record = Action::Remove.on_resource(Bucket, name);
        self.audit
            .entries()
            .any(|entry| entry.record == removal_record)
    }
}

fn create_or_change(exists: bool) -> Action {
    if exists {
        Action::Change
    } else {
        Action::Create
    }
}

fn put_bucket_record(state: &State, name: &str, new_definition: &Definition) -> AuditRecord {
    let action = match state.buckets.get(name) {
        Some(old)
            if new_definition.ttl_ms.is_some()
                && new_definition.ttl_ms != old.definition.ttl_ms =>
        {
            Action::ChangeTtl
        }
        old => create_or_change(old.is_some()),
    };
    action.on_resource(Bucket, name)
}

fn cluster_record(change: &ClusterChange) -> AuditRecord {
    match change {
        ClusterChange::Invite { .. } => Action::InviteNode.into(),
        ClusterChange::RemoveInvite { .. } => Action::Remove.into(),
        ClusterChange::Admit(_) => Action::AdmitNode.into(),
        ClusterChange::SetZoneOrWeight { node, .. } => Action::ChangeNode.on_node(*node),
        ClusterChange::Depart {
            departure: NodeDeparture::Leave { node },
            ..
        } => Action::LeaveNode.on_node(*node),
        ClusterChange::Depart {
            departure: NodeDeparture::Remove { node, .. },
            ..
        } => Action::RemoveNode.on_node(*node),
        ClusterChange::Depart {
            departure: NodeDeparture::Replace { old, .. },
            ..
        } => Action::ReplaceNode.on_node(*old),
        ClusterChange::Drain {
            node,
            drain: Some(_),
        } => Action::DrainNode.on_node(*node),
        ClusterChange::Drain { node, drain: None } => Action::UndrainNode.on_node(*node),
        ClusterChange::PauseHandoff { pause: Some(_) } => Action::PauseHandoff.into(),
        ClusterChange::PauseHandoff { pause: None } => Action::ResumeHandoff.into(),
        ClusterChange::StagePlan => Action::StagePlan.into(),
        ClusterChange::ClearPlan => Action::ClearPlan.into(),
        ClusterChange::CommitPlan { .. } => Action::CommitPlan.into(),
        ClusterChange::SetLayoutCommit(_) => Action::Change.into(),
        ClusterChange::Recovered { .. } => Action::Recover.into(),
        ClusterChange::Announce { node, .. }
        | ClusterChange::ReportProgress { node, .. }
        | ClusterChange::DataLost { node } => Action::Internal.on_node(*node),
    }
}

fn upgrade_action(command: &UpdateCommand) -> Action {
    match command {
        UpdateCommand::Offer {
            starts_paused: false,
            ..
        } => Action::BeginUpdate,
        UpdateCommand::Pause
        | UpdateCommand::Resume
        | UpdateCommand::RollBack { .. }
        | UpdateCommand::Finalize => Action::ControlUpdate,
        UpdateCommand::Offer {
            starts_paused: true,
            ..
        }
        | UpdateCommand::Report { .. } => Action::Internal,
    }
}

fn task_record(state: &State, command: &TaskCommand) -> AuditRecord {
    match command {
        TaskCommand::Put { name, .. } => {
            create_or_change(state.tasks.by_name.contains_key(name)).on_resource(Task, name)
        }
        TaskCommand::Remove { name } => Action::Remove.on_resource(Task, name),
        TaskCommand::Change { name, change } => {
            let action = match **change {
                tasks::TaskChange::Pause => Action::Pause,
                tasks::TaskChange::Resume { .. } => Action::Resume,
                tasks::TaskChange::RunNow { .. } => Action::Run,
                tasks::TaskChange::Report { .. }
                | tasks::TaskChange::TrimLedger { .. }
                | tasks::TaskChange::Decide { .. } => Action::Internal,
            };

            // A source (a scheduled import) is run by a task of the same name. Audit a change of
            // that task as a change of the source.
            let kind = if state.sections.sources.contains_key(name) {
                Source
            } else {
                Task
            };
            action.on_resource(kind, name)
        }
        TaskCommand::AnnounceLeader(_) | TaskCommand::Enrol { .. } | TaskCommand::Retire { .. } => {
            Action::Internal.into()
        }
    }
}

fn document_record(command: &DocumentCommand) -> AuditRecord {
    match command {
        DocumentCommand::Put { name, draft } => {
            let action = match (&draft.content, draft.from_ms) {
                (None, _) => Action::Remove,
                // A document version that takes effect at a later time is audited as `Create`,
                // because it does not replace the current content yet.
                (Some(_), Some(_)) => Action::Create,
                (Some(_), None) => Action::WriteData,
            };
            action.on_resource(Document, name)
        }
        DocumentCommand::Cancel { name, .. } => Action::WriteData.on_resource(Document, name),
        DocumentCommand::Archive { name, .. } | DocumentCommand::Restore { name, .. } => {
            Action::Internal.on_resource(Document, name)
        }
        DocumentCommand::ResetSeal { .. } => Action::Change.into(),
        DocumentCommand::Seal { .. } => Action::Internal.into(),
    }
}

fn source_record(state: &State, command: &SourceCommand) -> AuditRecord {
    match command {
        SourceCommand::Put { name, put } | SourceCommand::PutWithTableOptions { name, put, .. } => {
            create_or_change(state.sections.sources.contains_key(name))
                .on_resource(Source, name)
                .with_resources([Bucket.named(&put.definition.bucket)])
        }
        SourceCommand::Remove { name } => Action::Remove.on_resource(Source, name),
        SourceCommand::RunNow { name, .. } => Action::Run.on_resource(Source, name),
        SourceCommand::Approve { name, .. } => Action::WriteData.on_resource(Source, name),
        SourceCommand::Report { name, .. } => Action::Internal.on_resource(Source, name),
    }
}

fn sink_record(state: &State, command: &SinkCommand) -> AuditRecord {
    match command {
        SinkCommand::Put { name, buckets, .. }
        | SinkCommand::PutWithAuthorization { name, buckets, .. } => {
            let old_sink = state.sections.sinks.by_name.get(name);
            let dropped_buckets = old_sink
                .into_iter()
                .flat_map(|sink| sink.feeds.keys())
                .filter(|bucket| !buckets.contains(bucket));

            create_or_change(old_sink.is_some())
                .on_resource(Sink, name)
                .with_resources(
                    buckets
                        .iter()
                        .chain(dropped_buckets)
                        .map(|bucket| Bucket.named(bucket)),
                )
        }
        SinkCommand::Remove { name } => Action::Remove.on_resource(Sink, name),
        SinkCommand::Pause { name, paused: true } => Action::Pause.on_resource(Sink, name),
        SinkCommand::Pause {
            name,
            paused: false,
        } => Action::Resume.on_resource(Sink, name),
        SinkCommand::StartFullCopy { name } => Action::Run.on_resource(Sink, name),
        SinkCommand::FullCopyProgress { .. } => Action::Internal.into(),
    }
}

fn site_action(command: &SiteCommand) -> Action {
    match command {
        SiteCommand::Invite(_) => Action::Grant,
        SiteCommand::Link { .. } => Action::Create,
        SiteCommand::Remove => Action::Remove,
        SiteCommand::SetClockOffset { .. } => Action::Change,
    }
}

fn schema_record(state: &State, command: &SchemaCommand) -> AuditRecord {
    match command {
        SchemaCommand::PutMap {
            name, definition, ..
        }
        | SchemaCommand::PutByPrefix {
            name, definition, ..
        } => put_bucket_record(state, name, definition),
        SchemaCommand::PutIndex { bucket, name, .. } => Action::Create
            .on_resource(Index, name)
            .with_resources([Bucket.named(bucket)]),
        SchemaCommand::RemoveIndex { bucket, name } => Action::Remove
            .on_resource(Index, name)
            .with_resources([Bucket.named(bucket)]),
    }
}

fn fleet_record(state: &State, command: &FleetCommand) -> AuditRecord {
    match command {
        FleetCommand::Put { name, definition }
        | FleetCommand::PutWithVolume {
            name, definition, ..
        } => {
            let action = match state.sections.fleets.get(name) {
                Some(old) if definition.is_stricter_than(&old.definition) => Action::ChangeRights,
                old => create_or_change(old.is_some()),
            };
            action.on_resource(Fleet, name)
        }
        FleetCommand::Remove { name } => Action::Remove.on_resource(Fleet, name),
        FleetCommand::Block { name, .. } => Action::Block.on_resource(Fleet, name),
        FleetCommand::Unblock { name, .. } => Action::Unblock.on_resource(Fleet, name),
        FleetCommand::SetVolume { name, .. } => Action::Change.on_resource(Fleet, name),
    }
}

fn standby_action(command: &StandbyCommand) -> Action {
    match command {
        StandbyCommand::Invite(_) => Action::Grant,
        StandbyCommand::Accept { .. } | StandbyCommand::Link { .. } => Action::Create,
        StandbyCommand::Remove | StandbyCommand::DropUnsent(_) => Action::Remove,
        StandbyCommand::Close { .. }
        | StandbyCommand::Reopen { .. }
        | StandbyCommand::StepDown { .. }
        | StandbyCommand::BeginRejoin
        | StandbyCommand::Promote { .. }
        | StandbyCommand::Resume { .. } => Action::Change,
        StandbyCommand::UpdateContact(_)
        | StandbyCommand::Confirm { .. }
        | StandbyCommand::Abandon { .. }
        | StandbyCommand::RecordChangedKeys(_)
        | StandbyCommand::RaiseEpochs
        | StandbyCommand::FinishRejoin { .. }
        | StandbyCommand::AddStatePart { .. }
        | StandbyCommand::Commit(_)
        | StandbyCommand::Merged { .. } => Action::Internal,
    }
}

fn app_action(command: &AppCommand) -> Action {
    match command {
        AppCommand::Activate { .. } | AppCommand::RollBack { .. } | AppCommand::SetSuspended(_) => {
            Action::Deploy
        }
        AppCommand::Remove { .. } | AppCommand::SetServer { server: None, .. } => Action::Remove,
        AppCommand::SetServer {
            server: Some(_), ..
        } => Action::Change,
        AppCommand::SetSecret { value: Some(_), .. } => Action::Change,
        AppCommand::SetSecret { value: None, .. } => Action::Remove,
        AppCommand::CreatePackagesBucket
        | AppCommand::RecordDeclaredBuckets { .. }
        | AppCommand::AddWritableBuckets(_)
        | AppCommand::SetAlarms(_)
        | AppCommand::StartArchives(_) => Action::Internal,
    }
}

#[cfg(test)]
mod tests {
    use super::{Action, Attribution, Bucket, Command, FleetCommand, State};
    use crate::access::audit::record::Detail;
    use crate::access::fleet::{FleetDefinition, Pattern};
    use crate::control::fleets::Fleet;
    use crate::level::FormatLevel;

    fn add_audit_entry(state: &mut State, audit_text: &str) {
        let author = Attribution::local("admin", 7);
        let record = Action::EditValue
            .on_resource(Bucket, "b")
            .with_detail(Detail::KeyHash(9));
        state
            .apply(crate::migrate::with_audit(
                state,
                Command::AccessAuditOnly,
                author,
                audit_text.to_owned(),
                record,
            ))
            .unwrap();
    }

    #[test]
    fn only_a_restriction_of_a_fleet_counts_as_a_change_of_rights() {
        let definition = |read: &[&str], requests_per_second| FleetDefinition {
            public_keys: Vec::new(),
            read_patterns: read
                .iter()
                .map(|pattern| Pattern::parse(pattern).unwrap())
                .collect(),
            write_patterns: Vec::new(),
            requests_per_second,
        };
        let mut state = State::default();
        let fleet = Fleet {
            definition: definition(&["a"], 100).into(),
            blocked_ids: <_>::default(),
        };
        state.sections.fleets.insert("f".to_owned(), fleet);

        for (read, requests_per_second, action) in [
            (&["a"][..], 200, Action::Change),
            (&["a", "b"], 100, Action::Change),
            (&["a"], 50, Action::ChangeRights),
            (&["b"], 200, Action::ChangeRights),
        ] {
            let put_command = FleetCommand::Put {
                name: "f".to_owned(),
                definition: definition(read, requests_per_second),
            };
            assert_eq!(
                Command::Fleet(put_command).audit_record(&state),
                action.on_resource(super::Fleet, "f"),
                "{read:?} {requests_per_second}"
            );
        }
    }

    #[test]
    fn audit_records_match_golden_bytes_and_do_not_depend_on_the_audit_text() {
        let mut state = State::default();
        add_audit_entry(
            &mut state,
            "changes a value in bucket `b` by hand (key 0000000000000009)",
        );
        state.sections.format = FormatLevel::OLDEST.to_stored();
        add_audit_entry(&mut state, "any text");

        let bytes = postcard::to_vec(&state).unwrap();
        let record_bytes = [1, 2, 17, 1, 0, 1, b'b', 0, 1, 2, 9];
        assert!(
            bytes.ends_with(&[&[21, 22], &record_bytes[..], &record_bytes].concat()),
            "{bytes:?}"
        );

        let decoded_state: State = postcard::from_bytes(&bytes).unwrap();
        let records: Vec<_> = decoded_state
            .audit
            .entries()
            .map(|entry| &entry.record)
            .collect();
        assert_eq!(
            (&decoded_state, records[0], decoded_state.audit.verify()),
            (&state, records[1], Ok(()))
        );
    }
}
