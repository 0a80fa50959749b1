//! Verifies the files of backup chains against their checksums, at a limited rate. A *chain* is a
//! full backup (its *base*) followed by incremental backups. A damaged or missing file raises an
//! alarm. If its chain is still being extended (the *active* chain), a new base is made.
//!
//! New files are verified soon after they are written. All files are verified again once per backup
//! interval. In S3, where downloads cost money, that happens only every seventh interval.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::catalog::{BackupPlace, Base, ChainFault, ChainFile};
use crate::Backups;
use crate::digest::FileDigest;
use ringfort_base::{sort, time};
use ringfort_proto::control::State;
use ringfort_proto::control::chains::history::Damage;
use ringfort_proto::control::chains::{ChainCommand, Destination, Tip};
use ringfort_runtime::error::NodeError;
use ringfort_runtime::worker::{self, Stop, Wake, Worker};

/// The checks run in rounds. This is the time between two rounds, as a multiple of the time between
/// two incremental backups.
const INCREMENTS_PER_ROUND: u32 = 10;
/// In S3, all files are verified again once in this many backup intervals.
const S3_INTERVALS_PER_FULL_CHECK: u32 = 7;
/// The check pauses after each MiB, so that it reads at most 16 MiB a second.
const PAUSE_PER_MIB: Duration = Duration::from_micros(62_500);
/// How long the alarm stays after the damage was last found.
const ALARM_DURATION: Duration = Duration::from_hours(24);

/// The progress of the checks, for each backup destination.
#[derive(Default)]
pub struct CheckProgress(BTreeMap<Destination, DestinationProgress>);

struct DestinationProgress {
    /// The files of the active chain up to this time are verified.
    verified_until_ms: u64,
    /// The base of the chain to which `verified_until_ms` applies. `None` before the first check.
    base_name: Option<String>,
    last_round_ms: u64,
}

impl Backups {
    /// Describes the damage that was found within `ALARM_DURATION`, the newest first.
    pub(crate) fn recent_damage(&self) -> Option<String> {
        const DESCRIPTIONS_MAX: usize = 3;

        let state = self.control.state();
        let histories = state.sections.backup_histories.values();
        let mut damage = Vec::from_iter(histories.flat_map(|history| &history.damage));
        damage.retain(|recorded| self.is_recent(recorded));
        sort::by_key(&mut damage, |recorded| Reverse(recorded.found_at_ms));

        let newest_damage = damage.iter().take(DESCRIPTIONS_MAX);
        let descriptions = Vec::from_iter(newest_damage.map(|recorded| &*recorded.description));
        (!descriptions.is_empty()).then(|| descriptions.join("; "))
    }

    fn is_recent(&self, damage: &Damage) -> bool {
        self.cluster.latest_time_ms().abs_diff(damage.found_at_ms) < time::millis(ALARM_DURATION)
    }

    /// Raises the alarm, and ends the damaged chain if it is active.
    pub(crate) async fn report_damage(
        &self,
        destination: Destination,
        base_name: &str,
        fault: ChainFault,
    ) -> Result<(), NodeError> {
        tracing::error!(description = fault.description, "a backup is damaged");
        let damage = Damage {
            base_name: base_name.to_owned(),
            intact_until_ms: fault.intact_until_ms,
            found_at_ms: self.cluster.latest_time_ms(),
            description: fault.description,
        };

        self.propose_chain_command(ChainCommand::ReportDamage {
            destination,
            damage,
        })
        .await?;
        self.coverage.backup_needed.notify_one();
        Ok(())
    }

    /// Handles a chain that was found intact up to `until_ms`. If damage is recorded within that
    /// part of the chain, the record is cleared. This happens when an admin puts the files back.
    async fn report_intact(&self, base: &Base, until_ms: u64) -> Result<(), NodeError> {
        let (destination, base_name) = (base.place().destination(), base.file.name.clone());
        let state = self.control.state();
        let history = state.sections.backup_histories.get(&destination);
        let damage =
            history.and_then(|destination_history| destination_history.damage_of(&base_name));
        if damage.is_none_or(|recorded| recorded.intact_until_ms >= until_ms) {
            return Ok(());
        }
        self.propose_chain_command(ChainCommand::ClearDamage {
            destination,
            base_name,
        })
        .await
    }

    /// Reads the recently damaged increments again, to clear the alarm soon after an admin has put
    /// them back. A damaged base is too large for that, and waits for the next full check.
    async fn recheck_damaged_increments(
        self: &Arc<Self>,
        destination: Destination,
        state: &State,
    ) -> Result<(), NodeError> {
        let Some(history) = state.sections.backup_histories.get(&destination) else {
            return Ok(());
        };
        let is_due = |damage: &Damage| damage.intact_until_ms > 0 && self.is_recent(damage);
        if !history.damage.iter().any(is_due) {
            return Ok(());
        }

        for base in self.own_bases(destination).await? {
            let name = &base.file.name;
            if let Some(damage) = history.damage_of(name).filter(|it| is_due(it))
                && let Some(newest_ms) = history.newest_file_until(name, u64::MAX)
                && let Some(chain) = self.list_chain(&base).await?
                && let Ok(files) = base.files_for(&chain, newest_ms)
                && self
                    .first_damaged_file(&base, &files, damage.intact_until_ms)
                    .await?
                    .is_none()
            {
                self.report_intact(&base, newest_ms).await?;
            }
        }
        Ok(())
    }

    async fn check_destination(
        self: &Arc<Self>,
        destination: Destination,
        progress: &mut DestinationProgress,
    ) -> Result<(), NodeError> {
        let state = self.control.state();
        let active_chain = state.sections.backup_chains.active(destination);
        let locally_written_tip = active_chain
            .filter(|(_, chain, _)| chain.writer == self.cluster.identity.node)
            .map(|(_, _, tip)| tip);

        let interval = self.configuration.current().backup_interval;
        let (full_check_period, checks_old_chains) = match destination {
            Destination::Directory => (interval, true),
            Destination::S3 => (
                interval * S3_INTERVALS_PER_FULL_CHECK,
                locally_written_tip.is_some(),
            ),
        };
        let now_ms = self.cluster.latest_time_ms();
        let period_number = |at_ms: u64| at_ms.checked_div(time::millis(full_check_period));
        let is_full_check =
            checks_old_chains && period_number(now_ms) != period_number(progress.last_round_ms);

        if locally_written_tip.is_some_and(|tip| {
            progress
                .base_name
                .as_ref()
                .is_some_and(|name| *name != tip.base_name)
        }) {
            progress.verified_until_ms = 0;
        }
        let has_new_files =
            locally_written_tip.is_some_and(|tip| tip.newest_ms > progress.verified_until_ms);
        if is_full_check || has_new_files {
            let since_ms = if is_full_check {
                0
            } else {
                progress.verified_until_ms
            };
            let bases = self.own_bases(destination).await?;
            if let Some(tip) = locally_written_tip {
                self.check_active_chain(&bases, destination, tip, since_ms)
                    .await?;
                progress.verified_until_ms = tip.newest_ms;
                progress.base_name = Some(tip.base_name.clone());
            }

            let is_inactive_and_due = |base: &&Base| {
                is_full_check
                    && locally_written_tip.is_none_or(|tip| tip.base_name != base.file.name)
            };
            for base in Vec::from_iter(bases.iter().filter(is_inactive_and_due)) {
                let history = self.history_of(base, &state);
                let newest_ms = history.and_then(|destination_history| {
                    destination_history.newest_file_until(&base.file.name, u64::MAX)
                });
                self.check_chain(base, newest_ms, 0).await?;
            }
            if is_full_check {
                self.check_for_lost_bases(destination, &state, &bases)
                    .await?;
            }
        }
        if checks_old_chains && !is_full_check {
            self.recheck_damaged_increments(destination, &state).await?;
        }
        progress.last_round_ms = now_ms;
        Ok(())
    }

    /// Reports damage for each chain whose increments exist but whose base is not among `bases`.
    /// Pruning cannot cause that, because it deletes the increments before the base.
    async fn check_for_lost_bases(
        &self,
        destination: Destination,
        state: &State,
        bases: &[Base],
    ) -> Result<(), NodeError> {
        let history = state.sections.backup_histories.get(&destination);
        let Some((history, template_base)) = history.zip(bases.first()) else {
            return Ok(());
        };

        for name in history.base_names() {
            let is_listed = bases.iter().any(|base| base.file.name == name);
            if is_listed || (destination == Destination::Directory && !self.is_own_file(name)) {
                continue;
            }

            let mut base = template_base.clone();
            name.clone_into(&mut base.file.name);
            if self.list_chain(&base).await?.is_some() {
                let fault = ChainFault {
                    intact_until_ms: 0,
                    description: format!(
                        "{name} {} is missing or unreadable",
                        base.place().phrase()
                    ),
                };
                self.report_damage(destination, name, fault).await?;
            }
        }
        Ok(())
    }

    /// Checks that the active chains have all their files, without reading them. A restore calls
    /// this first, because it can be undone only through such a chain.
    ///
    /// `bases` must be listed after `state` was read. `is_complete` tells whether they are all the
    /// bases that exist.
    pub(super) async fn check_active_chains_for_gaps(
        self: &Arc<Self>,
        state: &State,
        bases: &[Base],
        is_complete: bool,
    ) -> Result<(), NodeError> {
        for destination in [Destination::Directory, Destination::S3] {
            if let Some((_, _, tip)) = state.sections.backup_chains.active(destination)
                && (is_complete || bases.iter().any(|base| base.file.name == tip.base_name))
            {
                self.check_active_chain(bases, destination, tip, u64::MAX)
                    .await?;
            }
        }
        Ok(())
    }

    async fn check_active_chain(
        self: &Arc<Self>,
        bases: &[Base],
        destination: Destination,
        tip: &Tip,
        since_ms: u64,
    ) -> Result<(), NodeError> {
        let has_chain = match bases.iter().find(|base| base.file.name == tip.base_name) {
            Some(base) => {
                self.check_chain(base, Some(tip.newest_ms), since_ms)
                    .await?
            }
            None => false,
        };

        // If the backup settings have changed since the chain began, `bases` may come from another
        // location. The chain's absence there is not damage.
        if self.chain_settings_digest(destination) != Some(tip.settings_digest) {
            return Ok(());
        }

        // Report a missing chain only if it is still active. It may have been replaced and pruned
        // since `tip` was read.
        let state = self.control.state();
        let mut tips = state
            .sections
            .backup_chains
            .by_id
            .values()
            .filter_map(|chain| chain.tip.as_ref());
        if !has_chain && tips.any(|active_tip| active_tip.base_name == tip.base_name) {
            let description = format!(
                "{} {} or the folder of its increments is missing or unreadable",
                tip.base_name,
                BackupPlace::of(destination).phrase()
            );
            let fault = ChainFault {
                intact_until_ms: 0,
                description,
            };
            self.report_damage(destination, &tip.base_name, fault)
                .await?;
        }
        Ok(())
    }

    /// Checks that no file of a chain is missing up to `newest_ms` (by default, up to its newest
    /// file). Verifies the checksums of the files newer than `since_ms`. Returns false if `base`
    /// has no chain.
    async fn check_chain(
        self: &Arc<Self>,
        base: &Base,
        newest_ms: Option<u64>,
        since_ms: u64,
    ) -> Result<bool, NodeError> {
        let Some(chain) = self.list_chain(base).await? else {
            return Ok(false);
        };
        let destination = base.place().destination();
        let newest_listed_ms = chain
            .newest_snapshot_until(u64::MAX)
            .unwrap_or(chain.base_ms);
        let newest_ms = newest_ms.unwrap_or(newest_listed_ms);

        let fault = match base.files_for(&chain, newest_ms) {
            Ok(files) => self.first_damaged_file(base, &files, since_ms).await?,
            Err(gap) => Some(base.missing_file_fault(gap)),
        };
        match fault {
            Some(fault) => {
                self.report_damage(destination, &base.file.name, fault)
                    .await?
            }
            None if since_ms == 0 => self.report_intact(base, newest_ms).await?,
            None => {}
        }
        Ok(true)
    }

    async fn first_damaged_file(
        self: &Arc<Self>,
        base: &Base,
        files: &[ChainFile],
        since_ms: u64,
    ) -> Result<Option<ChainFault>, NodeError> {
        for file in files.iter().filter(|file| file.at_ms > since_ms) {
            match self.matches_checksum(base, file).await {
                Ok(true) => {}
                Ok(false) => return Ok(Some(base.damaged_file_fault(file))),
                // A read error is not damage in two cases: in S3, where it usually means an outage,
                // and if the chain has been pruned since it was listed.
                Err(error)
                    if base.place() == BackupPlace::S3
                        || self.list_chain(base).await?.is_none() =>
                {
                    return Err(error);
                }
                Err(error) => {
                    return Ok(Some(ChainFault {
                        description: error.to_string(),
                        ..base.damaged_file_fault(file)
                    }));
                }
            }
        }
        Ok(None)
    }

    async fn matches_checksum(
        self: &Arc<Self>,
        base: &Base,
        file: &ChainFile,
    ) -> Result<bool, NodeError> {
        let mut chunks = self.read_chain_file(&base.location, file);
        let mut digest = FileDigest::default();
        while let Some(chunk) = chunks.recv().await {
            let chunk = chunk.map_err(|error| {
                NodeError::Unprocessable(format!("{} cannot be read: {error}", file.path))
            })?;
            let mib_before = digest.bytes >> 20;
            digest.update(&chunk);
            self.chains
                .counters
                .checked_bytes
                .fetch_add(chunk.len() as u64, Ordering::Relaxed);

            if digest.bytes >> 20 > mib_before {
                tokio::time::sleep(PAUSE_PER_MIB).await;
            }
        }
        Ok(digest.checksum() == file.checksum)
    }
}

impl Worker<CheckProgress> for Backups {
    const NAME: &str = "backup checks";
    const STOP: Stop = Stop::Cancel;

    async fn work(
        self: &Arc<Self>,
        CheckProgress(progress_by_destination): &mut CheckProgress,
    ) -> Wake {
        let Some(interval) = self.configuration.current().backup_increment_interval else {
            return Wake::SettingsChange;
        };
        let round_interval = interval * INCREMENTS_PER_ROUND;

        for destination in [Destination::Directory, Destination::S3] {
            // After a restart, assume that the previous process verified all files that are older
            // than one round.
            let now_ms = self.cluster.latest_time_ms();
            let progress = progress_by_destination
                .entry(destination)
                .or_insert_with(|| DestinationProgress {
                    verified_until_ms: now_ms.saturating_sub(time::millis(round_interval)),
                    base_name: None,
                    last_round_ms: now_ms.saturating_sub(time::millis(round_interval)),
                });

            // Check whether a round is due, because the worker also wakes between rounds. Every
            // change of the control state wakes it, including each incremental backup.
            let is_due =
                now_ms.abs_diff(progress.last_round_ms) >= time::millis(round_interval - interval);
            if is_due
                && self.chain_settings_digest(destination).is_some()
                && let Err(error) = Box::pin(self.check_destination(destination, progress)).await
            {
                tracing::warn!(%error, ?destination, "a backup could not be verified");
                worker::record_error(&error);
            }
        }
        Wake::SettingsChangeOrTick(interval)
    }
}
