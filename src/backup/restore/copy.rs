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
    pub(super) fn check_encrypted_to(&self) -> Result<(), NodeError> {
        if self
            .encrypted_to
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
    /// The `backup_key` that protects this backup's values. `None` if the backup was not encrypted.
    fn backup_key(&self, options: &RestoreOptions) -> Option<String> {
        let decryption_keys: Vec<_> = self
            .encrypted_to
            .iter()
            .chain(&options.encrypted_to)
            .map(String::as_str)
            .collect();

        // Prefer the saved setting: it also lists the cluster's other keys, and it is the only
        // trace of encryption in a file that was decrypted with `age --decrypt`. But ignore it if
        // it lacks the admin's key, which happens if a machine's own configuration overrode it. The
        // admin must be able to decrypt the new backups.
        let is_usable = |saved: &&String| {
            decryption_keys.is_empty() || decryption_keys.iter().any(|key| saved.contains(key))
        };
        let saved = self
            .configuration
            .settings
            .get(BACKUP_KEY_SETTING)
            .filter(is_usable)
            .cloned();
        saved.or_else(|| (!decryption_keys.is_empty()).then(|| decryption_keys.join(",")))
    }
}

impl Backups {
    /// Promotes a restored copy, so that it takes over from the original cluster. Returns false if
    /// this cluster is not a copy.
    pub async fn promote(&self, caller: &Caller) -> Result<bool, NodeError> {
        self.control.group.catch_up().await?;
        if !self.control.state().is_restored_copy() {
            return Ok(false);
        }

        let applied = self
            .control
            .submit(caller, Command::Restore(RestoreCommand::Promote))
            .await?;
        self.configuration.change_machine(|_| {});
        Ok(applied == Applied::Changed)
    }

    pub(super) async fn mark_copy(
        &self,
        caller: &Caller,
        contents: &Contents,
    ) -> Result<(), NodeError> {
        let cluster = contents
            .head
            .as_ref()
            .map(|head| head.cluster.clone())
            .unwrap_or_default();
        let copy = RestoredCopy {
            cluster,
            made: contents.created_at(),
        };
        self.control
            .submit(caller, Command::Restore(RestoreCommand::MarkCopy(copy)))
            .await?;
        self.configuration.change_machine(|_| {});
        Ok(())
    }

    /// Sets `backup_key` if the backup was encrypted and the cluster has no key. Call it before the
    /// first value is stored.
    pub(super) async fn inherit_backup_key(
        &self,
        caller: &Caller,
        contents: &Contents,
        options: &RestoreOptions,
        report: &mut RestoreReport,
    ) -> Result<(), NodeError> {
        let is_unset = !self
            .control
            .state()
            .sections
            .settings
            .contains_key(BACKUP_KEY_SETTING);
        let Some(key) = contents.backup_key(options) else {
            return Ok(());
        };
        if !is_unset {
            return Ok(());
        }

        self.configuration
            .set(caller, &[(BACKUP_KEY_SETTING, &key)])
            .await?;
        let note = "the backup was encrypted, so `backup_key` now encrypts this cluster's backups to the same key; keep \
            its key file, or allow plain backups with `ringfort config unset backup_key`";
        report.notes.push(note.to_owned());
        Ok(())
    }
}
