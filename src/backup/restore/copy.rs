//! Keeps a restore from harming the site that made the backup: the restored cluster is a copy until
//! an admin promotes it, and values of an encrypted backup enter no plain one.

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

const BACKUP_KEY: &str = "backup_key";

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
        let given: Vec<_> = self
            .encrypted_to
            .iter()
            .chain(&options.encrypted_to)
            .map(String::as_str)
            .collect();

        // The saved setting also names the site's other keys, and it is all that a file shows after
        // `age --decrypt`. But a machine's own configuration may have overridden it, and the admin
        // must hold a key for the new backups.
        let is_usable =
            |saved: &&String| given.is_empty() || given.iter().any(|key| saved.contains(key));
        let saved = self
            .access
            .settings
            .get(BACKUP_KEY)
            .filter(is_usable)
            .cloned();
        saved.or_else(|| (!given.is_empty()).then(|| given.join(",")))
    }
}

impl Backups {
    /// Lets a restored copy replace the site. Returns false if the cluster was no copy.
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
    pub(super) async fn keep_encrypted(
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
            .contains_key(BACKUP_KEY);
        let Some(key) = contents.backup_key(options) else {
            return Ok(());
        };
        if !is_unset {
            return Ok(());
        }

        self.configuration
            .set(caller, &[(BACKUP_KEY, &key)])
            .await?;
        let note = "the backup was encrypted, so `backup_key` now encrypts this cluster's backups to the same key; keep \
            its key file, or allow plain backups with `ringfort config unset backup_key`";
        report.notes.push(note.to_owned());
        Ok(())
    }
}
