//! Divides the control state into the *shared* part, which a standby adopts from its primary, and
//! the *local* part, which each cluster keeps for itself.

use std::collections::BTreeMap;

use super::stored::Sections;
use super::{Bucket, Command, State};
use crate::cluster::ring::numbers::ReplicationParams;
use crate::control::settings::Settings;
use crate::refusal::Refused;
use crate::standby::{StateDigest, exchange};
use ringfort_base::checksum;
use ringfort_base::codec::Blob;

/// The settings that clients, users or the app depend on. All others are local: they concern the
/// machines, or servers at their location.
pub fn is_shared_setting(key: &str) -> bool {
    ["cluster_names", "site_name", "cors_origins", "call_ca"].contains(&key)
        || key.starts_with("web_")
        || key.starts_with("oidc_")
}

fn digest_of(part: &State) -> u64 {
    checksum::sha256_u64(&[&exchange::encode(part)])
}

/// Remembers the digest of the large part of the shared state. The comparison is cheap, because
/// sections that have not changed are the same allocation.
#[derive(Default)]
pub struct DigestCache(Option<(State, u64)>);

impl DigestCache {
    fn digest_of(&mut self, part: State) -> u64 {
        let cached = self
            .0
            .take()
            .filter(|(cached_part, _)| *cached_part == part);
        let digest = cached.map_or_else(|| digest_of(&part), |(_, digest)| digest);
        self.0 = Some((part, digest));
        digest
    }
}

impl State {
    /// A state that has only the shared part of this one, and its format level.
    #[must_use]
    pub(super) fn shared_part(&self) -> Self {
        let mut part = Self::default();
        part.replace_shared_part(self.clone());
        part.sections.format = self.sections.format.clone();
        part
    }

    /// Encodes what a standby with `known` lacks of the shared part: nothing, only the tasks and
    /// sources, or all of it.
    pub fn shared_part_update(
        &self,
        known: StateDigest,
        cache: &mut DigestCache,
    ) -> Option<(StateDigest, Blob)> {
        let whole = self.shared_part();
        let (mut rest, mut tasks_and_sources) = (whole.clone(), Self::default());
        tasks_and_sources.swap_tasks_and_sources(&mut rest);

        let digest = StateDigest {
            tasks_and_sources: digest_of(&tasks_and_sources),
            rest: cache.digest_of(rest),
        };
        let update = if digest.rest == known.rest {
            tasks_and_sources
        } else {
            whole
        };
        (digest != known).then(|| (digest, Blob(exchange::encode(&update).into())))
    }

    pub(super) fn swap_tasks_and_sources(&mut self, other: &mut Self) {
        std::mem::swap(&mut self.tasks, &mut other.tasks);
        std::mem::swap(&mut self.sections.sources, &mut other.sections.sources);
    }

    /// Begins the transitions for the primary's changes of `n`, `r` and `w`. One that this cluster's
    /// layout refuses, because an earlier one is unfinished, is left for a later call.
    pub(super) fn adopt_replication(&mut self) {
        let is_pending = |bucket: &Bucket| {
            bucket.replication.latest != ReplicationParams::from(&bucket.definition)
        };
        let pending_buckets = self.buckets.iter().filter(|(_, bucket)| is_pending(bucket));

        for (name, bucket) in
            Vec::from_iter(pending_buckets.map(|(name, bucket)| (name.clone(), bucket.clone())))
        {
            let mut layout = self.layout.clone();
            if let Ok(bucket) = bucket.with_definition(bucket.definition.clone(), &mut layout) {
                self.layout = layout;
                self.buckets.insert(name, bucket);
                self.reconcile_layout();
            }
        }
    }

    /// Replaces the shared part with the primary's. An error leaves the state unchanged.
    pub(super) fn adopt_shared_part(&mut self, mut primary: Self) -> Result<(), Refused> {
        self.check_level(primary.level())?;

        // The replication in force belongs to this cluster's own layout.
        let local_buckets: BTreeMap<_, &Bucket> =
            self.buckets.values().map(|it| (it.id, it)).collect();
        for bucket in primary.buckets.values_mut() {
            bucket.replication = match local_buckets.get(&bucket.id) {
                Some(local) => local.replication,
                None => ReplicationParams::from(&bucket.definition).into(),
            };
        }

        let password_of =
            |state: &Self, name: &str| Some(state.users.get(name)?.password_hash.clone());
        let mut sessions = self.sessions.clone();
        sessions.retain(|_, it| password_of(self, &it.user) == password_of(&primary, &it.user));
        self.sessions = sessions;

        self.replace_shared_part(primary);
        self.reconcile_layout();
        Ok(())
    }

    /// The patterns name every field, so that the author of a new field must classify it.
    fn replace_shared_part(&mut self, source: Self) {
        let Self {
            buckets,
            next_bucket_id,
            tokens,
            tokens_by_hash,
            next_token_id,
            users,
            mut tasks,
            sections,
            cluster_identity: _,
            sessions: _,
            audit: _,
            access_audit: _,
            members: _,
            next_node_id: _,
            generation: _,
            layout: _,
            staged_plan: _,
            next_plan_id: _,
            layout_commit: _,
            accepted_lost_nodes: _,
            invites: _,
            next_invite_id: _,
            departure_count: _,
            handoff_pause: _,
            upgrade: _,
        } = source;

        // Raft terms of two clusters cannot be compared.
        tasks.leader = None;

        self.buckets = buckets;
        self.next_bucket_id = next_bucket_id;
        self.tokens = tokens;
        self.tokens_by_hash = tokens_by_hash;
        self.next_token_id = next_token_id;
        self.users = users;
        self.tasks = tasks;
        self.sections.replace_shared_part(sections);
    }
}

impl Sections {
    fn replace_shared_part(&mut self, source: Self) {
        let local = std::mem::take(self);
        let local_settings = local
            .settings
            .iter()
            .filter(|(key, _)| !is_shared_setting(key));
        let shared_settings = source
            .settings
            .iter()
            .filter(|(key, _)| is_shared_setting(key));
        let settings: Settings = local_settings
            .chain(shared_settings)
            .map(|(key, value)| (key.clone(), value.clone()))
            .collect();

        *self = Self {
            settings: settings.into(),

            documents: source.documents,
            sources: source.sources,
            sinks: source.sinks,
            fence_floors: source.fence_floors,
            schemas: source.schemas,
            removed_tokens: source.removed_tokens,
            fleets: source.fleets,
            last_full_restore_ms: source.last_full_restore_ms,
            first_bucket_scoped_by_name: source.first_bucket_scoped_by_name,
            fleet_write_limits: source.fleet_write_limits,
            app: source.app,
            sink_authorizations: source.sink_authorizations,
            site_app_state: source.site_app_state,
            timestamp_floors: source.timestamp_floors,
            app_secrets: source.app_secrets,
            user_groups: source.user_groups,
            app_buckets: source.app_buckets,
            rolled_back_package: source.rolled_back_package,
            fleet_generations: source.fleet_generations,

            format: local.format,
            site: local.site,
            trust: local.trust,
            hub: local.hub,
            restored_copy: local.restored_copy,
            history: local.history,
            session_audit: local.session_audit,
            operations: local.operations,
            backup_chains: local.backup_chains,
            backup_histories: local.backup_histories,
            standby: local.standby,
        };
    }
}

impl Command {
    /// Whether a closed site must refuse this command. A wrapper is checked through the command that
    /// it wraps.
    pub(super) fn needs_open_site(&self) -> bool {
        match self {
            Self::ChangeSettings(changes) => changes.keys().any(|key| is_shared_setting(key)),
            Self::PutBucket { .. }
            | Self::RemoveBucket { .. }
            | Self::SetColumns { .. }
            | Self::AddToken(_)
            | Self::RemoveToken { .. }
            | Self::PutUser { .. }
            | Self::RemoveUser { .. }
            | Self::AddFirstUser { .. }
            | Self::SetScopes { .. }
            | Self::SetPassword { .. }
            | Self::ChangePassword { .. }
            | Self::SetGroups { .. }
            | Self::RestoreUserId { .. }
            | Self::Task(_)
            | Self::Document(_)
            | Self::Source(_)
            | Self::StartPresence { .. }
            | Self::StopPresence { .. }
            | Self::Sink(_)
            | Self::Site(_)
            | Self::Schema(_)
            | Self::Fleet(_)
            | Self::RecordFullRestore { .. }
            | Self::AddCacheInvalidationBucket
            | Self::App(_)
            | Self::RaiseTimestampFloor { .. }
            | Self::UpdateRestore { .. }
            | Self::Restore(_) => true,
            // A node that has lost data waits for this command before it serves again.
            Self::RaiseFencingTokens { .. }
            | Self::Bootstrap(_)
            | Self::AddSession { .. }
            | Self::RemoveSession { .. }
            | Self::SignIn { .. }
            | Self::AuditOnly
            | Self::AccessAuditOnly
            | Self::LegacyAudited { .. }
            | Self::Audited { .. }
            | Self::IfUnchanged { .. }
            | Self::Cluster(_)
            | Self::RaftGroupRebuilt { .. }
            | Self::Upgrade(_)
            | Self::RaiseFormatLevel(_)
            | Self::Trust(_)
            | Self::Hub(_)
            | Self::BeginBranch { .. }
            | Self::BackupChain(_)
            | Self::Standby(_) => false,
        }
    }
}
