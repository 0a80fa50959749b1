//! Records manual edits of values (changes that a person makes by hand) in the audit log, so that
//! the console's page for a key can show who made them. Writes by devices are too frequent to
//! audit.

use crate::caller::Caller;
use crate::control::Control;
use ringfort_proto::access::audit::record::{AuditAction, Detail};
use ringfort_proto::kv::key::Key;
use ringfort_proto::kv::partition;
use ringfort_proto::resource::ResourceKind;

#[derive(Debug, Clone, Copy)]
pub enum ManualChange {
    EditValue,
    DeleteValue,
    UploadFile,
    DeleteFile,
    PutJob,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ManualEdit {
    /// The name of the user or token that made the edit.
    pub by: String,
    /// When the edit was made, in wall-clock time.
    pub at_ms: u64,
}

impl Control {
    /// Adds an audit entry for an edit that has been made. If the Raft group that holds the audit
    /// log has no majority, only a warning is logged, so that data stays editable.
    pub async fn audit_manual_change(
        &self,
        caller: &Caller,
        change: ManualChange,
        bucket: &str,
        key: &Key,
    ) {
        let Some(hash) = self.key_hash(bucket, key) else {
            return;
        };
        let (action, description) = match change {
            ManualChange::EditValue => (AuditAction::EditValue, "changes a value"),
            ManualChange::DeleteValue => (AuditAction::DeleteData, "deletes a value"),
            // If the upload replaces a file, the cluster's timeline of events records the
            // replacement separately.
            ManualChange::UploadFile => (AuditAction::Create, "uploads a file"),
            ManualChange::DeleteFile => (AuditAction::DeleteData, "deletes a file"),
            ManualChange::PutJob => (AuditAction::WriteData, "puts a job"),
        };

        let record = action
            .on_resource(ResourceKind::Bucket, bucket)
            .with_detail(Detail::Key(hash));
        let audit_text = format!("{description} in bucket `{bucket}` by hand (key {hash:016x})");
        if let Err(error) = self.record_audit(caller, record, audit_text).await {
            tracing::warn!(%error, by = %caller.name, bucket, "a manual edit could not be audited");
        }
    }

    /// The last manual edit of a key, if the audit log still has its entry.
    pub fn last_edit(&self, bucket: &str, key: &Key) -> Option<ManualEdit> {
        let record = AuditAction::EditValue
            .on_resource(ResourceKind::Bucket, bucket)
            .with_detail(Detail::Key(self.key_hash(bucket, key)?));
        let state = self.state();
        let entry = state
            .audit
            .entries()
            .rfind(|entry| entry.record == record)?;
        Some(ManualEdit {
            by: entry.by.name.clone(),
            at_ms: entry.by.at_ms,
        })
    }

    /// The audit log identifies a key by its hash, because keys may contain personal data and many
    /// people read that log.
    fn key_hash(&self, bucket: &str, key: &Key) -> Option<u64> {
        Some(partition::hash_of(
            self.view().bucket_of_any_kind(bucket).ok()?.id,
            key.as_bytes(),
        ))
    }
}
