//! The control state is the cluster's Raft-replicated state machine. It holds everything that must
//! be equal on all nodes: the cluster's identity, members, layout, buckets, tokens, users,
//! sessions, tasks and the audit log. The crate `control` runs the Raft group that orders its
//! commands.
//!
//! The state machine validates a command while applying it, so every node reaches the same result.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::access::audit::record::AuditAction;
use crate::access::audit::record::AuditRecord;
use crate::access::audit::{Attribution, AuditChain, AuditLog, AuditOutcome, Via};
use crate::access::rights::Rights;
use crate::access::scope::Scope;
use crate::app::AppCommand;
use crate::applied::Applied;
use crate::change_log::sink::SinkCommand;
use crate::cluster::ring::layout::Layout;
use crate::cluster::ring::numbers::BucketReplication;
use crate::control::layout::StagedPlan;
use crate::control::members::{ClusterChange, Invite, LayoutCommit, Member};
use crate::control::part::HandoffPause;
use crate::control::stored::Sections;
use crate::control::update::{Update, UpdateCommand};
use crate::documents::DocumentCommand;
use crate::hub::HubCommand;
use crate::kv::bucket::Definition;
use crate::level::{FormatLevel, StoredLevel};
use crate::refusal::Refused;
use crate::site::SiteCommand;
use crate::sources::state::SourceCommand;
use crate::standby::StandbyCommand;
use crate::tasks::state::{TaskCommand, Tasks};
use ringfort_base::checksum::HmacKey;
use ringfort_base::id::{BucketId, ClusterId, NodeId};
use ringfort_base::redact::Redacted;
use ringfort_base::shared::Shared;

pub mod access;
mod app;
mod audit_record;
mod audit_text;
mod buckets;
pub mod bytes;
pub mod chains;
pub mod copy;
pub mod credential;
pub mod difference;
mod documents;
pub mod editable;
pub mod election;
mod files;
pub mod fleets;
mod floors;
pub mod format;
pub mod history;
mod hub;
pub mod layout;
pub mod maker;
pub mod members;
mod migrate;
pub mod operations;
pub mod orphans;
pub mod part;
pub mod precondition;
pub mod recovery;
mod registers;
pub mod replace;
pub mod replay;
pub mod restore;
pub mod schemas;
pub mod settings;
pub mod shared_part;
pub mod sign_on;
mod sinks;
mod site;
mod sources;
mod standby;
pub mod stored;
mod tasks;
pub mod trust;
mod unmatched;
pub mod update;
pub mod voters;

#[cfg(test)]
pub(crate) mod tests;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Bucket {
    pub id: BucketId,
    pub definition: Definition,
    /// The bucket's replica count `n` and its read and write quorums `r` and `w`. While these
    /// values are being changed, both the previous and the new values apply.
    pub replication: BucketReplication,
    /// The column names of the last CSV import. A CSV export uses the same column order.
    pub csv_columns: Vec<String>,
}

/// An API token. Only the hash of its secret is stored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Token {
    /// The name, which is unique among tokens.
    pub name: String,
    /// SHA-256 of the secret.
    pub hash: [u8; 32],
    pub rights: Rights,
    /// The creation time, by the wall clock.
    #[serde(rename = "made_ms")]
    pub created_ms: u64,
    /// The wall time after which the token is refused.
    pub expires_ms: Option<u64>,
}

impl Token {
    fn is_valid_at(&self, now_ms: u64) -> bool {
        self.expires_ms.is_none_or(|expires_ms| now_ms < expires_ms)
    }
}

/// A person who signs in to the console.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct User {
    /// An Argon2id hash in PHC string format, or [`NO_PASSWORD`]. A single sign-on (OIDC) user has
    /// a hash of their identity here, which no password matches.
    pub password_hash: String,
    pub scopes: Vec<Scope>,
    /// The creation time, by the wall clock.
    #[serde(rename = "made_ms")]
    pub created_ms: u64,
}

/// The value of [`User::password_hash`] for a user who signs in only with one-time links.
pub const NO_PASSWORD: &str = "!";

/// The session of a signed-in browser. Its secret is stored only as a hash, the [`SessionKey`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Session {
    /// The user's name. Each request is authorized with the user's current scopes.
    pub user: String,
    /// The creation time, by the cluster's wall clock. Adding a session removes all sessions that
    /// expired before its creation.
    pub created_ms: u64,
    /// The wall time after which the session is refused.
    pub expires_ms: u64,
}

impl Session {
    /// Whether the session has not expired. A session with more than twice `SESSION_TTL` left is
    /// invalid too, because the clock must have been far ahead when it was created.
    pub fn is_valid_at(&self, now_ms: u64) -> bool {
        let remaining_lifetime =
            std::time::Duration::from_millis(self.expires_ms.saturating_sub(now_ms));
        !remaining_lifetime.is_zero()
            && remaining_lifetime <= 2 * ringfort_base::limits::SESSION_TTL
    }
}

/// SHA-256 of a session's secret.
pub type SessionKey = [u8; 32];

/// The whole control state. Every node holds a copy and reads it locally. A clone is cheap, because
/// it shares the parts that a command leaves unchanged.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct State {
    /// The cluster's identity, which the first command sets. A standby takes over its primary's
    /// `context_secret`.
    pub cluster_identity: Option<ClusterIdentity>,
    pub buckets: Shared<BTreeMap<String, Bucket>>,
    /// The next bucket id. Ids are never reused, so a removed bucket's data cannot appear in a new
    /// bucket.
    pub next_bucket_id: u32,
    pub tokens: Shared<BTreeMap<u64, Token>>,
    /// Maps the hash of a token's secret to the token's id, to authenticate requests quickly.
    pub tokens_by_hash: Shared<BTreeMap<[u8; 32], u64>>,
    pub next_token_id: u64,
    pub users: Shared<BTreeMap<String, User>>,
    pub sessions: Shared<BTreeMap<SessionKey, Session>>,
    pub audit: AuditLog,
    /// A second audit log, with copies of only the entries that change who has access. It has its
    /// own hash chain and size limit, so unrelated activity cannot evict these entries.
    pub access_audit: AuditLog,
    /// The admitted nodes. Removed nodes stay in this map as tombstones, up to a limit.
    pub members: Shared<BTreeMap<NodeId, Member>>,
    /// The next node id. Ids are never reused.
    pub next_node_id: u64,
    /// Increases when the Raft group is rebuilt from a surviving voter. Nodes of an older
    /// generation are refused.
    pub generation: u64,
    pub layout: Shared<Layout>,
    /// A layout plan that waits for an operator to commit it.
    pub staged_plan: Shared<Option<StagedPlan>>,
    pub next_plan_id: u64,
    /// Whether a layout plan is committed automatically or waits for an operator.
    pub layout_commit: LayoutCommit,
    /// Removed nodes that the layout still lists as partition owners. An operator has accepted the
    /// loss of their data.
    pub accepted_lost_nodes: BTreeSet<NodeId>,
    pub invites: Shared<BTreeMap<u64, Invite>>,
    pub next_invite_id: u64,
    /// The number of node departures (leaves, removals and replacements) so far. A departure
    /// command carries the count that its proposer saw. It is refused if the count has changed
    /// since.
    pub departure_count: u64,
    /// Set while the copying of partitions to new owners (handoff) is paused on all nodes.
    pub handoff_pause: Option<HandoffPause>,
    /// The progress of the rolling upgrade to another release. This field and those below it are
    /// marked `serde(skip)`, because the module [`stored`] serializes them separately.
    #[serde(skip)]
    pub upgrade: Update,
    #[serde(skip)]
    pub tasks: Shared<Tasks>,
    /// The parts of the state that later releases added. Each is serialized under its own numeric
    /// tag. Add any new part here.
    #[serde(skip)]
    pub sections: Sections,
}

/// The identity that a cluster gets at bootstrap.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterIdentity {
    pub cluster: ClusterId,
    /// The cluster's first node.
    pub first_node: NodeId,
    /// The creation time, by the wall clock.
    pub created_ms: u64,
    /// The secret that authenticates causal contexts. A client sends a causal context with a write,
    /// to identify the versions that it has seen.
    pub context_secret: [u8; 32],
}

impl std::fmt::Debug for ClusterIdentity {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "ClusterIdentity {{ cluster: {}, node: {}, at_ms: {} }}",
            self.cluster, self.first_node, self.created_ms
        )
    }
}

impl ClusterIdentity {
    /// The HMAC key that authenticates the `Ringfort-Context` header.
    pub fn context_secret(&self) -> Redacted<HmacKey> {
        Redacted::new(HmacKey::new(&self.context_secret))
    }
}

/// A change of the control state. Commands are stored in the Raft log, so variants are appended,
/// never reordered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// Bootstraps the cluster. It is the first command.
    Bootstrap(ClusterIdentity),
    /// Creates or changes a bucket. Repeating the same definition changes nothing.
    PutBucket {
        name: String,
        definition: Definition,
    },
    /// Removes a bucket and with it all its data.
    RemoveBucket {
        name: String,
    },
    /// Stores the column names of a CSV import.
    SetColumns {
        bucket: String,
        columns: Vec<String>,
    },
    AddToken(Token),
    RemoveToken {
        id: u64,
    },
    /// Adds a user, or replaces its password and scopes. A new password ends the user's sessions.
    PutUser {
        name: String,
        user: User,
    },
    /// Removes a user with all its sessions.
    RemoveUser {
        name: String,
    },
    /// Adds the first user. It is refused if any user exists, so only one of two racing attempts
    /// succeeds.
    AddFirstUser {
        name: String,
        user: User,
    },
    /// Replaces a user's scopes. The user's sessions stay valid.
    SetScopes {
        name: String,
        scopes: Vec<Scope>,
    },
    /// Signs a user in. Also removes expired sessions, and the user's oldest session if the user
    /// has too many.
    AddSession {
        key: SessionKey,
        session: Session,
    },
    RemoveSession {
        key: SessionKey,
    },
    /// Changes nothing, but leaves an audit entry.
    AuditOnly,
    /// The legacy form of [`Command::Audited`], without the structured record. It occurs only in
    /// old logs.
    LegacyAudited {
        by: Attribution,
        /// The text of the audit entry. It is stored in the command, so that every release computes
        /// the same hash chain for the audit log.
        audit_text: String,
        command: Box<Self>,
    },
    /// Replaces a user's password and ends the user's sessions. The scopes are unchanged.
    SetPassword {
        name: String,
        /// The new password's Argon2id hash, in PHC string format.
        password_hash: String,
    },
    /// Like [`Command::AddSession`], after a password check. It is refused if the password has
    /// changed since the check.
    SignIn {
        key: SessionKey,
        session: Session,
        /// The hash that the password was checked against.
        password_hash: String,
    },
    /// Changes a user's password after the old password was verified. Ends all the user's sessions,
    /// and starts `session`. It is refused if the password has changed since the verification.
    ChangePassword {
        /// Hash of the new session's secret.
        key: SessionKey,
        session: Session,
        /// The hash that the old password was checked against.
        verified_old_hash: String,
        /// The new password's Argon2id hash, in PHC string format.
        password_hash: String,
    },
    /// Like [`Command::AuditOnly`], but the entry also goes into [`State::access_audit`].
    AccessAuditOnly,
    /// Changes the members or the layout.
    Cluster(ClusterChange),
    /// Records that the Raft group was rebuilt without its permanently lost voters.
    RaftGroupRebuilt {
        generation: u64,
    },
    /// Controls the rolling upgrade to another release.
    Upgrade(UpdateCommand),
    Task(TaskCommand),
    /// Raises the format level, the cluster-wide version of the data formats. Some commands require
    /// a minimum level: see [`Command::level`].
    RaiseFormatLevel(StoredLevel),
    Document(DocumentCommand),
    Source(SourceCommand),
    /// Enables presence (tracking of which devices are online) for `bucket`. Adds the internal
    /// bucket that stores the presence records.
    StartPresence {
        bucket: String,
    },
    Sink(SinkCommand),
    Site(SiteCommand),
    /// Invalidates the fencing tokens of a register (a bucket of locks), and ends the sessions that
    /// hold its locks. Used after a restore or a data loss. New fencing tokens start far above
    /// `floor`.
    RaiseFencingTokens {
        register: String,
        floor: u64,
    },
    Schema(schemas::SchemaCommand),
    /// Changes the cluster's settings.
    ChangeSettings(settings::SettingChanges),
    Fleet(fleets::FleetCommand),
    /// Records that a full backup was restored at `at_ms`. New fencing tokens and document version
    /// numbers then exceed all those that the original cluster issued. See the module `floors`.
    RecordFullRestore {
        at_ms: u64,
    },
    /// Adds the internal bucket that records invalidated cache entries.
    AddCacheInvalidationBucket,
    /// Removes the internal bucket that [`Command::StartPresence`] added. Only a limited number of
    /// buckets can have presence, so this makes room for another.
    StopPresence {
        bucket: String,
    },
    App(AppCommand),
    Trust(trust::TrustCommand),
    /// Sets a lower bound for the timestamps of new writes to a bucket, so that new writes are
    /// ordered after restored values. See [`State::timestamp_floor`].
    RaiseTimestampFloor {
        bucket: String,
        floor_ms: u64,
    },
    /// Updates the progress record of a restore by compare-and-set.
    UpdateRestore {
        old: Box<restore::UnfinishedRestore>,
        new: Box<restore::UnfinishedRestore>,
    },
    /// Applies `command` on behalf of the author `by`, and adds an audit entry unless the command
    /// had no effect. `record` is the entry's machine-readable part.
    ///
    /// A command that removes or demotes the last admin is refused, unless it came through the
    /// local control socket.
    Audited {
        by: Attribution,
        audit_text: String,
        record: Box<AuditRecord>,
        command: Box<Self>,
    },
    /// Replaces a user's groups. Group names have a meaning only to the deployed app.
    SetGroups {
        name: String,
        groups: BTreeSet<String>,
    },
    /// Restores a user's creation time from a backup. This also restores [`User::id`], which is
    /// derived from the creation time.
    RestoreUserId {
        name: String,
        created_ms: u64,
    },
    Hub(HubCommand),
    Restore(restore::RestoreCommand),
    /// The first log entry of a new leader. If log entries were lost, new entries can get the same
    /// term and index as the lost entries. The random `id` tells them apart: see [`history`]. Only
    /// [`State::apply_entry`] acts on this command.
    BeginBranch {
        id: u64,
    },
    /// A compare-and-set: applies `command` only if the value that `command` replaces still hashes
    /// to `digest`. See [`Command::if_unchanged_since`].
    IfUnchanged {
        digest: u64,
        command: Box<Self>,
    },
    BackupChain(chains::ChainCommand),
    Standby(StandbyCommand),
}

impl Command {
    /// Returns the wrapped command, if this command is a wrapper.
    pub fn wrapped_command(&self) -> Option<&Self> {
        if let Self::LegacyAudited { command, .. }
        | Self::Audited { command, .. }
        | Self::IfUnchanged { command, .. } = self
        {
            Some(command)
        } else {
            None
        }
    }

    /// This command without its wrappers.
    pub fn innermost(&self) -> &Self {
        self.wrapped_command().map_or(self, Self::innermost)
    }
}

impl Applied {
    fn audit_outcome(self) -> Option<AuditOutcome> {
        match self {
            Self::Created
            | Self::TokenAdded(_)
            | Self::InviteAdded(_)
            | Self::Admitted(_)
            | Self::VersionAdded(_) => Some(AuditOutcome::Made),
            Self::Changed => Some(AuditOutcome::Changed),
            Self::Unchanged | Self::AlreadyAdmitted(_) => None,
            Self::Removed => Some(AuditOutcome::Removed),
            Self::AuditOnly => Some(AuditOutcome::Noted),
        }
    }
}

/// In older audit texts, this marker precedes the list of buckets and key prefixes to which a token
/// is limited. Support bundles use it to find and redact that list. Newer texts do not contain the
/// marker, because they put the names in curly quotes instead of backticks.
pub const TOKEN_AREAS_MARKER: &str = ", only in `";

impl State {
    /// Validates and applies a command. An error leaves the state unchanged.
    pub fn apply(&mut self, command: Command) -> Result<Applied, Refused> {
        self.check_level(command.level())?;
        if command.needs_open_site() {
            self.check_site_is_open()?;
        }

        match command {
            Command::Bootstrap(identity) => self.bootstrap(identity),
            Command::PutBucket { name, definition } => self.put_bucket(name, definition),
            Command::RemoveBucket { name } => self.remove_bucket(name),
            Command::SetColumns { bucket, columns } => self.set_columns(bucket, columns),
            Command::AddToken(token) => self.add_token(token),
            Command::RemoveToken { id } => self.remove_token(id),
            Command::PutUser { name, user } => self.put_user(name, user),
            Command::RemoveUser { name } => self.remove_user(name),
            Command::AddFirstUser { name, user } => {
                if self.users.is_empty() {
                    self.put_user(name, user)
                } else {
                    Err(Refused::FirstUserExists)
                }
            }
            Command::SetScopes { name, scopes } => self.set_scopes(name, scopes),
            Command::SetGroups { name, groups } => self.set_groups(name, groups),
            Command::RestoreUserId { name, created_ms } => self.restore_user_id(name, created_ms),
            Command::AddSession { key, session } => self.add_session(key, session),
            Command::SetPassword {
                name,
                password_hash,
            } => self.set_password(name, password_hash),
            Command::SignIn {
                key,
                session,
                password_hash,
            } => {
                self.check_password_unchanged(&session.user, &password_hash)?;
                self.add_session(key, session)
            }
            Command::ChangePassword {
                key,
                session,
                verified_old_hash,
                password_hash,
            } => {
                self.check_password_unchanged(&session.user, &verified_old_hash)?;
                self.set_password(session.user.clone(), password_hash)?;
                self.add_session(key, session)?;
                Ok(Applied::Changed)
            }
            Command::RemoveSession { key } => match self.sessions.remove(&key) {
                Some(_) => Ok(Applied::Removed),
                None => Ok(Applied::Unchanged),
            },
            Command::AuditOnly | Command::AccessAuditOnly => Ok(Applied::AuditOnly),
            Command::Cluster(change) => self.apply_cluster_change(change),
            Command::RaftGroupRebuilt { generation } if generation > self.generation => {
                self.generation = generation;
                Ok(Applied::Changed)
            }
            Command::RaftGroupRebuilt { .. } | Command::BeginBranch { .. } => {
                Ok(Applied::Unchanged)
            }
            Command::Upgrade(command) => self.apply_update_command(command),
            Command::Task(command) => self.apply_to_tasks(command),
            Command::RaiseFormatLevel(format) => self.raise_level(format),
            Command::Document(command) => self.apply_document_command(command),
            Command::Site(command) => self.apply_to_site(command),
            Command::Source(command) => self.apply_to_sources(command),
            Command::Sink(command) => self.apply_to_sinks(command),
            Command::Schema(command) => self.apply_to_schemas(command),
            Command::Fleet(command) => self.apply_fleet_command(command),
            Command::ChangeSettings(changes) => self.change_settings(changes),
            Command::StartPresence { bucket } => self.start_presence(bucket),
            Command::RaiseFencingTokens { register, floor } => {
                self.raise_fencing_tokens(register, floor)
            }
            Command::RaiseTimestampFloor { bucket, floor_ms } => {
                self.raise_timestamp_floor(bucket, floor_ms)
            }
            Command::UpdateRestore { old, new } => self.update_restore(&old, &new),
            Command::RecordFullRestore { at_ms } => Ok(self.record_full_restore(at_ms)),
            Command::StopPresence { bucket } => Ok(self.stop_presence(&bucket)),
            Command::AddCacheInvalidationBucket => Ok(self.add_cache_invalidations_bucket()),
            Command::App(command) => self.apply_to_app(command),
            Command::Restore(command) => self.apply_restore_command(command),
            Command::BackupChain(command) => self.apply_to_chains(command),
            Command::Standby(command) => self.apply_standby_command(command),
            Command::Hub(command) => Ok(self.apply_hub_command(command)),
            Command::Trust(command) => self.apply_to_trust(command),
            Command::IfUnchanged { digest, command } => self.apply_if_unchanged(digest, *command),
            Command::LegacyAudited {
                by,
                audit_text,
                command,
            } => self.apply_audited(by, audit_text, None, *command),
            Command::Audited {
                by,
                audit_text,
                record,
                command,
            } => self.apply_audited(by, audit_text, Some(*record), *command),
        }
    }

    /// Applies a command on behalf of `author`, and adds an audit entry if it had an effect.
    fn apply_audited(
        &mut self,
        author: Attribution,
        audit_text: String,
        record: Option<AuditRecord>,
        command: Command,
    ) -> Result<Applied, Refused> {
        if author.via != Via::Local
            && let Some(name) = self.last_admin_removed_by(&command)
        {
            return Err(Refused::LastAdmin(name.to_owned()));
        }

        let concerns_access = command.concerns_access();
        let is_audited = command.is_audited();
        let uses_session_audit = self.level() >= FormatLevel::FOUR
            && !concerns_access
            && (record
                .as_ref()
                .is_some_and(|record| record.action == AuditAction::Session)
                || self.is_read_only_author(&author));
        let applied = self.apply(command)?;

        if is_audited && let Some(outcome) = applied.audit_outcome() {
            let anchors_before = (self.audit.anchor(), self.access_audit.anchor());
            if concerns_access {
                let entry = self.access_audit.push(
                    author.clone(),
                    audit_text.clone(),
                    record.clone(),
                    outcome,
                );
                self.sections
                    .operations
                    .apply_access_audit_entry(&entry, &self.invites);
            }
            if uses_session_audit {
                self.sections
                    .session_audit
                    .push(author, audit_text, record, outcome);
            } else {
                let entry = self.audit.push(author, audit_text, record, outcome);
                self.sections.operations.apply_audit_entry(&entry);
            }

            // Below format level 4, `sections.operations` is not stored: a restarted node rebuilds
            // it from the audit logs. So that all nodes have the same state, rebuild it here too
            // whenever a log has evicted entries. An eviction shows as a changed anchor.
            if self.level() < FormatLevel::FOUR
                && anchors_before != (self.audit.anchor(), self.access_audit.anchor())
            {
                self.derive_operations();
            }
        }
        Ok(applied)
    }

    /// Whether the author is a read-only user or token: one without the scopes `Admin`, `Operate`,
    /// `Data` and `Routes`.
    fn is_read_only_author(&self, author: &Attribution) -> bool {
        let scopes = match author.via {
            Via::Session => self.users.get(&author.name).map(|user| &user.scopes),
            Via::Token => self
                .tokens
                .values()
                .find(|token| token.name == author.name)
                .map(|token| &token.rights.scopes),
            Via::Local | Via::Anonymous => None,
        };
        let allows_changes = |scope: &Scope| {
            matches!(
                scope,
                Scope::Admin | Scope::Operate | Scope::Data | Scope::Routes
            )
        };
        scopes.is_some_and(|scopes| !scopes.iter().any(allows_changes))
    }

    fn bootstrap(&mut self, identity: ClusterIdentity) -> Result<Applied, Refused> {
        if self.cluster_identity.is_some() {
            return Err(Refused::AlreadyBootstrapped);
        }

        self.cluster_identity = Some(identity);
        // Do not lower the id counters. If this bootstrap is part of a recovery, they are already
        // above every id that the lost control state may have issued.
        self.next_bucket_id = self.next_bucket_id.max(1);
        self.next_token_id = self.next_token_id.max(1);
        self.add_first_member();
        Ok(Applied::Created)
    }

    pub fn audit_chain(&self, chain: AuditChain) -> &AuditLog {
        match chain {
            AuditChain::All => &self.audit,
            AuditChain::Access => &self.access_audit,
            AuditChain::Sessions => &self.sections.session_audit,
        }
    }
}
