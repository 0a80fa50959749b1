//! Applies the commands that pair a cluster with a standby, and that change its role in the pair.
//! The module `standby` explains the terms.

use super::State;
use crate::applied::Applied;
use crate::kv::bucket::{self, Definition};
use crate::kv::increment::{Cursor, Position};
use crate::level::FormatLevel;
use crate::mutant::Mutant;
use crate::refusal::{Reason, Refused};
use crate::site::DialConfig;
use crate::standby::exchange::{self, SharedIdentity};
use crate::standby::{
    self, Commit, FollowPosition, Follower, Former, Pair, Primary, Report, Role, STAGING_BUCKET,
    StandbyCommand, Takeover,
};
use ringfort_base::codec::Blob;
use ringfort_base::id::{BucketId, ClusterId, NodeId};

mod authority;
#[cfg(test)]
mod tests;

/// A takeover raises the floors by this much if an earlier one has set them ahead of the clock.
const FLOOR_STEP_MS: u64 = 60_000;

fn conflict(text: &str) -> Refused {
    Reason::Conflict.because(text)
}

/// The refusal of a step that another node has overtaken.
fn outdated() -> Refused {
    Reason::VersionChanged.because("the standby's state has changed meanwhile")
}

impl State {
    /// Whether new versions of the bucket's keys may be created on this site.
    pub fn accepts_writes_to(&self, bucket: BucketId) -> bool {
        !self.sections.standby.is_closed() || self.staging_bucket_id() == Some(bucket)
    }

    pub fn staging_bucket_id(&self) -> Option<BucketId> {
        self.buckets.get(STAGING_BUCKET).map(|bucket| bucket.id)
    }

    /// A node's position in each cursor that holds back the purge of tombstones.
    pub fn retained_positions(&self, node: NodeId) -> impl Iterator<Item = Option<Position>> {
        let standby_cursor = self
            .sections
            .standby
            .primary()
            .and_then(|it| it.cursor.as_ref());
        let standby_position = standby_cursor.map(|cursor| cursor.get(&node).copied());
        // A former primary must keep the deletions that it has yet to save as unsent.
        let former = self
            .sections
            .standby
            .former()
            .filter(|_| !Mutant::PurgeUnsentDeletions.is_on());
        let former_position = former.map(|it| it.takeover.received_cursor.get(&node).copied());

        // A passive site makes no backups, so its chains do not advance.
        let is_active = !self.sections.standby.is_passive();
        let chain_positions = is_active.then(|| self.sections.backup_chains.positions_of(node));
        chain_positions
            .into_iter()
            .flatten()
            .chain(standby_position)
            .chain(former_position)
    }

    /// How this cluster calls its standby, its primary, or the other end of a two-way link.
    pub fn other_site_dial_config(&self) -> Option<&DialConfig> {
        let pair = self.sections.standby.pair.as_ref();
        pair.map(|pair| &pair.remote)
            .or_else(|| self.site_link()?.dial_config())
    }

    /// The identity that a standby of this cluster adopts.
    pub fn shared_identity(&self) -> Option<SharedIdentity> {
        let identity = self.cluster_identity.as_ref()?;
        Some(SharedIdentity {
            origin_cluster: self
                .sections
                .standby
                .origin_cluster
                .unwrap_or(identity.cluster),
            context_secret: identity.context_secret,
        })
    }

    pub(super) fn check_site_is_open(&self) -> Result<(), Refused> {
        if self.sections.standby.is_closed() {
            return Err(conflict(
                "this site is not the open primary; make the change there",
            ));
        }
        Ok(())
    }

    /// Fails if this cluster has a standby that could not follow it at `level`.
    pub(super) fn check_standby_reads(&self, level: FormatLevel) -> Result<(), Refused> {
        match self.sections.standby.primary() {
            Some(primary) if self.level() < level && primary.report.level < level => Err(Refused::FormatLevel(
                "the standby could not read the new format; update it first, and run `ringfort update finish` there".to_owned(),
            )),
            Some(_) | None => Ok(()),
        }
    }

    /// The URLs that sinks, sources, tasks and the app call, each with what calls it.
    pub fn called_urls(&self) -> Vec<(&str, String)> {
        let sections = &self.sections;
        let sinks = sections.sinks.by_name.iter().filter_map(|(name, sink)| {
            Some((sink.definition.http_url()?, format!("sink `{name}`")))
        });
        let sources = sections
            .sources
            .iter()
            .map(|(name, source)| (&*source.definition.location, format!("source `{name}`")));
        let tasks = self.tasks.by_name.iter().filter_map(|(name, task)| {
            Some((
                task.definition.call_target.as_deref()?,
                format!("task `{name}`"),
            ))
        });
        let servers = sections
            .app
            .servers
            .iter()
            .map(|(name, server)| (&*server.url, format!("the app's server `{name}`")));
        sinks.chain(sources).chain(tasks).chain(servers).collect()
    }

    /// Fails unless this cluster may become a standby.
    pub fn check_may_become_standby(&self) -> Result<(), Refused> {
        if self.sections.standby.is_unused_link() {
            return Ok(());
        }
        self.check_may_pair()?;

        // A standby uses its primary's bucket ids, and the data of a removed bucket may still be on
        // disk under one of them.
        if self.next_bucket_id > 1 || self.tasks.was_ever_used() {
            return Err(conflict(
                "a standby must be a new cluster, and this one has or had buckets or tasks",
            ));
        }
        Ok(())
    }

    fn check_may_pair(&self) -> Result<(), Refused> {
        self.check_not_restored_copy()?;
        if self.sections.standby.pair.is_some() {
            return Err(conflict(
                "this cluster is paired already; `ringfort standby` shows with which",
            ));
        }
        if self.site_link().is_some() {
            return Err(conflict(
                "a cluster with a two-way link can have no standby; run `ringfort site rm` first",
            ));
        }
        Ok(())
    }

    pub(super) fn apply_standby_command(
        &mut self,
        command: StandbyCommand,
    ) -> Result<Applied, Refused> {
        match command {
            StandbyCommand::Invite(invite) => {
                self.check_may_pair()?;
                self.sections.standby.invite = Some(invite);
            }
            StandbyCommand::Accept {
                invite_hash,
                remote_cluster,
                remote,
                at_ms,
            } => self.accept_standby(invite_hash, remote_cluster, remote, at_ms)?,
            StandbyCommand::Link {
                remote_cluster,
                remote,
                own_addresses,
                term,
                identity,
            } => {
                self.check_may_become_standby()?;
                let role = Role::Standby(Follower::default());
                self.adopt_identity(&identity);
                self.sections.standby.invite = None;
                self.sections.standby.pair = Some(Pair {
                    remote_cluster,
                    remote,
                    own_addresses,
                    term,
                    role,
                });
            }
            StandbyCommand::Remove => return self.remove_pair(),
            StandbyCommand::UpdateContact(contact) => {
                let remote = &mut self.pair_mut()?.remote;
                (remote.addresses, remote.ca_certificate) =
                    (contact.addresses, contact.ca_certificate);
            }

            StandbyCommand::Confirm {
                cursor,
                report,
                at_ms,
            } => self.confirm_progress(cursor, report, at_ms)?,
            StandbyCommand::Abandon { reported_at_ms } => {
                let primary = self.primary_mut()?;
                if primary.reported_at_ms != reported_at_ms {
                    return Err(outdated());
                }
                primary.cursor = None;
            }
            StandbyCommand::Close { switch_id } => {
                self.primary_mut()?.switch_id = Some(switch_id);
                // A write that is in flight now either completes before its owners learn of this
                // command, or is refused.
                self.layout.raise_epochs();
            }
            StandbyCommand::Reopen { switch_id } => {
                let closed_for = &mut self.primary_mut()?.switch_id;
                if closed_for.take_if(|id| *id == switch_id).is_none() {
                    return Ok(Applied::Unchanged);
                }
            }
            StandbyCommand::StepDown { term, takeover } => return self.step_down(term, takeover),

            StandbyCommand::BeginRejoin => self.former_mut()?.is_rejoining = true,
            StandbyCommand::RecordChangedKeys(saved_keys) => {
                let changed_keys = &mut self.former_mut()?.changed_keys;
                if changed_keys.is_some() {
                    return Err(outdated());
                }
                *changed_keys = Some(saved_keys);
            }
            StandbyCommand::RaiseEpochs => {
                self.former_mut()?;
                self.layout.raise_epochs();
            }
            StandbyCommand::FinishRejoin { layout_version } => {
                self.finish_rejoin(layout_version)?
            }
            StandbyCommand::DropUnsent(pages) => self
                .sections
                .standby
                .unsent
                .retain(|saved_keys| saved_keys.pages != pages),

            StandbyCommand::AddStatePart {
                transfer_id,
                number,
                bytes,
            } => self.add_state_part(transfer_id, number, bytes)?,
            StandbyCommand::Commit(commit) => self.commit_transfer(*commit)?,
            StandbyCommand::Merged { revision } => self.follower_at(revision)?.unmerged = None,
            StandbyCommand::Promote {
                revision,
                switch_id,
                start_cursor,
                at_ms,
            } => self.promote_standby(revision, switch_id, start_cursor, at_ms)?,
            StandbyCommand::Resume { at_ms } => self.resume_former_primary(at_ms)?,
        }
        Ok(Applied::Changed)
    }

    fn pair_mut(&mut self) -> Result<&mut Pair, Refused> {
        let pair = self.sections.standby.pair.as_mut();
        pair.ok_or_else(|| Reason::NotFound.because("this cluster has no standby, and is none"))
    }

    fn primary_mut(&mut self) -> Result<&mut Primary, Refused> {
        match &mut self.pair_mut()?.role {
            Role::Primary(primary) => Ok(primary),
            Role::Former(_) | Role::Standby(_) => Err(conflict("this site is not the primary")),
        }
    }

    fn former_mut(&mut self) -> Result<&mut Former, Refused> {
        match &mut self.pair_mut()?.role {
            Role::Former(former) => Ok(former),
            Role::Primary(_) | Role::Standby(_) => Err(conflict(
                "only a former primary can rejoin, once it has learned of the takeover",
            )),
        }
    }

    fn follower_mut(&mut self) -> Result<&mut Follower, Refused> {
        match &mut self.pair_mut()?.role {
            Role::Standby(follower) => Ok(follower),
            Role::Primary(_) | Role::Former(_) => Err(conflict(
                "this site is not the standby; `ringfort standby` shows its role",
            )),
        }
    }

    fn follower_at(&mut self, revision: u64) -> Result<&mut Follower, Refused> {
        let follower = self.follower_mut()?;
        if follower.revision == revision || Mutant::CommitAnOutdatedTransfer.is_on() {
            Ok(follower)
        } else {
            Err(outdated())
        }
    }

    fn adopt_identity(&mut self, shared: &SharedIdentity) {
        self.sections.standby.origin_cluster = Some(shared.origin_cluster);
        if let Some(identity) = &mut self.cluster_identity {
            identity.context_secret = shared.context_secret;
        }
    }

    /// The invite stays valid for the same cluster until that has reported progress, so that it can
    /// repeat a link whose reply was lost.
    fn accept_standby(
        &mut self,
        invite_hash: [u8; 32],
        remote_cluster: ClusterId,
        remote: DialConfig,
        at_ms: u64,
    ) -> Result<(), Refused> {
        let standby = &self.sections.standby;
        let invite = standby
            .invite
            .as_ref()
            .filter(|it| it.secret_hash == invite_hash);
        let own_addresses = invite
            .ok_or_else(|| conflict("the invite has ended"))?
            .own_addresses
            .clone();
        if standby
            .pair
            .as_ref()
            .is_none_or(|it| it.remote_cluster != remote_cluster)
        {
            self.check_may_pair()?;
        }

        if self.staging_bucket_id().is_none() {
            self.add_bucket(STAGING_BUCKET.to_owned(), Definition::default());
        }
        let role = Role::Primary(Primary {
            cursor: Some(Cursor::new()),
            reported_at_ms: at_ms,
            report: Report::default(),
            switch_id: None,
            takeover: None,
        });
        self.sections.standby.pair = Some(Pair {
            remote_cluster,
            remote,
            own_addresses,
            term: 0,
            role,
        });
        Ok(())
    }

    fn remove_pair(&mut self) -> Result<Applied, Refused> {
        let standby = &mut self.sections.standby;
        if standby.is_unused_link() {
            standby.origin_cluster = None;
        } else if standby.is_closed() {
            return Err(conflict(
                "this site is not the open primary; run this there, and then erase this site's machines",
            ));
        }

        match (standby.invite.take(), standby.pair.take()) {
            (None, None) => Ok(Applied::Unchanged),
            _ => Ok(Applied::Removed),
        }
    }

    fn confirm_progress(
        &mut self,
        cursor: Cursor,
        report: Report,
        at_ms: u64,
    ) -> Result<(), Refused> {
        let primary = self.primary_mut()?;
        let Some(confirmed) = &mut primary.cursor else {
            return Err(conflict(standby::ABANDONED_TEXT));
        };
        if standby::is_behind(&cursor, confirmed) {
            return Err(outdated());
        }

        // An empty cursor belongs to a full copy, which needs the tombstones that are still there.
        if !cursor.is_empty() {
            *confirmed = cursor;
        }
        primary.report = report;
        primary.reported_at_ms = at_ms;
        primary.takeover = None;
        self.sections.standby.invite = None;
        Ok(())
    }

    fn step_down(&mut self, term: u64, takeover: Takeover) -> Result<Applied, Refused> {
        let pair = self.pair_mut()?;
        let Role::Primary(primary) = &pair.role else {
            return Ok(Applied::Unchanged);
        };
        if term <= pair.term {
            return Ok(Applied::Unchanged);
        }

        let was_switched = takeover.switch_id.is_some() && takeover.switch_id == primary.switch_id;
        let needs_full_copy = primary.cursor.is_none();
        pair.term = term;
        pair.role = Role::Former(Former {
            takeover,
            was_switched,
            needs_full_copy,
            is_rejoining: was_switched,
            changed_keys: None,
        });

        self.sections.backup_chains.by_id.clear();
        self.layout.raise_epochs();
        Ok(Applied::Changed)
    }

    fn finish_rejoin(&mut self, layout_version: u64) -> Result<(), Refused> {
        if layout_version != self.layout.version {
            return Err(outdated());
        }
        let Former {
            takeover,
            was_switched,
            needs_full_copy,
            changed_keys: Some(changed_keys),
            ..
        } = self.former_mut()?.clone()
        else {
            return Err(outdated());
        };

        self.pair_mut()?.role = Role::Standby(Follower {
            position: if needs_full_copy {
                FollowPosition::Start
            } else {
                FollowPosition::Changes(takeover.start_cursor)
            },
            ..Follower::default()
        });
        if !was_switched && changed_keys.visible_key_count > 0 {
            self.sections.standby.unsent.push(changed_keys);
        }
        Ok(())
    }

    fn add_state_part(
        &mut self,
        transfer_id: u64,
        number: u32,
        bytes: Blob,
    ) -> Result<(), Refused> {
        match &mut self.follower_mut()?.incoming_state {
            incoming if number == 0 => *incoming = Some((transfer_id, vec![bytes])),
            Some((id, parts)) if *id == transfer_id && parts.len() == number as usize => {
                parts.push(bytes)
            }
            Some(_) | None => return Err(outdated()),
        }
        Ok(())
    }

    fn commit_transfer(&mut self, commit: Commit) -> Result<(), Refused> {
        let follower = self.follower_at(commit.revision)?.clone();
        if follower.unmerged.is_some() {
            return Err(outdated());
        }
        let mut next = Follower {
            revision: commit.revision + 1,
            position: commit.position,
            unmerged: (commit.pages.count > 0).then_some(commit.pages),
            moment_ms: commit.moment_ms,
            switch_id: commit.switch_id,
            state_digest: commit.state_digest.unwrap_or(follower.state_digest),
            obstacles: commit.obstacles,
            incoming_state: None,
        };

        if let Some(state_digest) = commit.state_digest {
            let incoming = follower
                .incoming_state
                .filter(|(id, _)| *id == commit.pages.id);
            let (_, parts) = incoming.ok_or_else(outdated)?;
            let bytes = Vec::from_iter(parts.iter().flat_map(|part| part.0.iter().copied()));
            let mut update: Self = exchange::decode(&bytes).map_err(|_newer| {
                conflict("this release cannot read the primary's state; update this site")
            })?;

            if state_digest.rest == follower.state_digest.rest {
                self.swap_tasks_and_sources(&mut update);
            } else {
                if self.has_removed_a_bucket_of(&update) {
                    (next.position, next.moment_ms, next.switch_id) =
                        (FollowPosition::Start, None, None);
                }
                self.adopt_shared_part(update)?;
            }
        }

        self.adopt_replication();
        *self.follower_mut()? = next;
        Ok(())
    }

    /// Whether this cluster, while it was the primary, removed a bucket that the new primary still
    /// has. Only a full copy brings that data back.
    fn has_removed_a_bucket_of(&self, primary: &Self) -> bool {
        primary.buckets.values().any(|bucket| {
            bucket::sequence_number_of(bucket.id) < self.next_bucket_id
                && self.buckets.values().all(|local| local.id != bucket.id)
        })
    }

    fn promote_standby(
        &mut self,
        revision: u64,
        switch_id: Option<u64>,
        start_cursor: Cursor,
        at_ms: u64,
    ) -> Result<(), Refused> {
        let Follower {
            position: FollowPosition::Changes(received_cursor),
            moment_ms: Some(moment_ms),
            unmerged,
            switch_id: committed_switch_id,
            ..
        } = self.follower_at(revision)?.clone()
        else {
            return Err(conflict(
                "this site has no complete copy of the primary yet",
            ));
        };
        if unmerged.is_some() && !Mutant::PromoteBeforeTheMerge.is_on() {
            return Err(outdated());
        }
        if switch_id.is_some()
            && switch_id != committed_switch_id
            && !Mutant::SwitchWithoutTheLastIncrement.is_on()
        {
            return Err(conflict("the primary has opened again"));
        }

        let pair = self.pair_mut()?;
        pair.term += 1;
        pair.role = Role::Primary(Primary {
            cursor: Some(start_cursor.clone()),
            reported_at_ms: at_ms,
            report: Report::default(),
            switch_id: None,
            takeover: Some(Takeover {
                moment_ms,
                received_cursor,
                start_cursor,
                switch_id,
            }),
        });

        self.open_after_other_primary(at_ms, switch_id.is_some());
        Ok(())
    }

    fn resume_former_primary(&mut self, at_ms: u64) -> Result<(), Refused> {
        if self.former_mut()?.changed_keys.is_some() {
            return Err(conflict(
                "this site has begun to discard its writes, so it cannot serve again; restore a backup",
            ));
        }

        self.sections.standby.pair = None;
        self.open_after_other_primary(at_ms, false);
        Ok(())
    }

    fn open_after_other_primary(&mut self, at_ms: u64, is_switch: bool) {
        // The other site may have issued further ids and versions. That is so even after a switch,
        // if an admin has opened it again.
        self.skip_shared_ids();
        let floor_ms = self.sections.last_full_restore_ms;
        self.record_full_restore(if at_ms > floor_ms {
            at_ms
        } else {
            floor_ms + FLOOR_STEP_MS
        });
        if !is_switch {
            self.skip_fencing_tokens();
        }

        // Tombstones were purged without regard to the chains from before.
        self.sections.backup_chains.by_id.clear();
    }
}
