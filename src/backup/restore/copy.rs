//! Keeps a restore from harming the original cluster. The restored cluster is a copy, which
//! contacts no external server until an admin promotes it. If the backup was encrypted, the
//! restored cluster encrypts its own backups too.

use super::contents::Contents;
use super::{RestoreOptions, RestoreReport};
use crate::{Backups, refusal_error};
use ringfort_config::age_key::AgeKey;
use ringfort_proto::applied::Applied;
use ringfort_proto::control::Command;
use ringfort_proto::control::copy::RestoredCopy;
use ringfort_proto::control::restore::RestoreCommand;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::error::NodeError;

const BACKUP_KEY_SETTING: &str = "backup_key";

pub(super) const COPY_NOTE: &str = "this cluster is a copy: its tasks, sources and sinks wait, and it calls no server, \
    sends nothing and uploads nothing; if it replaces the site, run `ringfort promote`";

impl RestoreOptions {
    pub(super) fn check_public_keys(&self) -> Result<(), NodeError> {
        if self
            .public_keys
            .iter()
            .all(|key| key.parse::<AgeKey>().is_ok())
        {
            return Ok(());
        }
        Err(refusal_error(
            "`encrypted_to` takes public keys, which `age-keygen -y FILE` prints",
        ))
    }
}

impl Contents {
    /// The value that the restored cluster should use for the setting `backup_key`. That setting
    /// lists the public keys for encrypting backups. `None` if this backup was not encrypted.
    fn backup_key(&self, options: &RestoreOptions) -> Option<String> {
        let known_public_keys: Vec<_> = self
            .public_keys
            .iter()
            .chain(&options.public_keys)
            .map(String::as_str)
            .collect();

        // The setting saved in the backup is unusable if it lacks the key that decrypted this
        // backup, because the admin could not decrypt new backups. This can happen if a machine's
        // local configuration overrode the setting.
        let is_usable = |saved_setting: &&String| {
            known_public_keys.is_empty()
                || known_public_keys
                    .iter()
                    .any(|key| saved_setting.contains(key))
        };
        // Prefer the saved setting, because it lists all of the original cluster's keys. It is also
        // the only sign of encryption if the admin has already run `age --decrypt` on the file.
        let saved_setting = self
            .configuration
            .settings
            .get(BACKUP_KEY_SETTING)
            .filter(is_usable)
            .cloned();
        saved_setting
            .or_else(|| (!known_public_keys.is_empty()).then(|| known_public_keys.join(",")))
    }
}

impl Backups {
    /// Promotes a restored copy, so that it takes over from the original cluster. Returns false if
    /// this cluster is not a copy.
    pub async fn promote(&self, caller: &Caller) -> Result<bool, NodeError> {
        self.control.raft.catch_up().await?;
        if self.control.state().sections.standby.is_passive() {
            return Err(NodeError::conflict(
                "this command is for a restored copy; a standby takes over with `ringfort standby promote`",
            ));
        }
        if !self.control.state().is_restored_copy() {
            return Ok(false);
        }

        let outcome = self
            .control
            .submit(caller, Command::Restore(RestoreCommand::Promote))
            .await?;
        // An empty change recomputes the effective settings from the new cluster state.
        self.configuration.change_machine_config(|_| {});
        Ok(outcome == Applied::Changed)
    }

    pub(super) async fn mark_as_copy(
        &self,
        caller: &Caller,
        contents: &Contents,
    ) -> Result<(), NodeError> {
        let original_cluster_id = contents
            .header
            .as_ref()
            .map(|header| header.cluster.clone())
            .unwrap_or_default();
        let copy = RestoredCopy {
            source_cluster_id: original_cluster_id,
            made: contents.created_at(),
        };
        self.control
            .submit(caller, Command::Restore(RestoreCommand::MarkCopy(copy)))
            .await?;
        // An empty change recomputes the effective settings from the new cluster state.
        self.configuration.change_machine_config(|_| {});
        Ok(())
    }

    /// Sets `backup_key` if the backup was encrypted and the cluster has no key. Call it before the
    /// first value is stored, so that no unencrypted backup can contain restored values.
    pub(super) async fn inherit_backup_key(
        &self,
        caller: &Caller,
        contents: &Contents,
        options: &RestoreOptions,
        report: &mut RestoreReport,
    ) -> Result<(), NodeError> {
        let is_key_unset = !self
            .control
            .state()
            .sections
            .settings
            .contains_key(BACKUP_KEY_SETTING);
        let Some(backup_key) = contents.backup_key(options) else {
            return Ok(());
        };
        if !is_key_unset {
            return Ok(());
        }

        self.configuration
            .set(caller, &[(BACKUP_KEY_SETTING, &backup_key)])
            .await?;
        let note = "the backup was encrypted, so `backup_key` now encrypts this cluster's backups to the same key; keep \
            its key file, or allow plain backups with `ringfort config unset backup_key`";
        report.notes.push(note.to_owned());
        Ok(())
    }
}
