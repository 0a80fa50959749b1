//! Records manual edits (changes that a person makes to values) in the audit log. The console's
//! page for a key can then show who edited it. Writes by devices are too frequent to audit.

use crate::caller::Caller;
use crate::control::Control;
use ringfort_proto::access::audit::record::{AuditAction, Detail};
use ringfort_proto::kv::key::Key;
use ringfort_proto::kv::partition;
use ringfort_proto::resource::ResourceKind;

#[derive(Debug, Clone, Copy)]
pub enum ManualEditKind {
    EditValue,
    DeleteValue,
    UploadFile,
    DeleteFile,
    EnqueueJob,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ManualEdit {
    /// The name of the user or token that made the edit.
    pub by: String,
    /// When the edit was made, in wall-clock time.
    pub at_ms: u64,
}

impl Control {
    /// Adds an audit entry for a completed edit. Adding the entry needs a Raft majority. A failure
    /// is only logged as a warning, so that data stays editable without a majority.
    pub async fn audit_manual_edit(
        &self,
        caller: &Caller,
        edit_kind: ManualEditKind,
        bucket: &str,
        key: &Key,
    ) {
        let Some(key_hash) = self.key_hash(bucket, key) else {
            return;
        };
        let (action, description) = match edit_kind {
            ManualEditKind::EditValue => (AuditAction::EditValue, "changes a value"),
            ManualEditKind::DeleteValue => (AuditAction::DeleteData, "deletes a value"),
            // Use `Create` even if the upload replaces a file, because the cluster's event timeline
            // records the replacement separately.
            ManualEditKind::UploadFile => (AuditAction::Create, "uploads a file"),
            ManualEditKind::DeleteFile => (AuditAction::DeleteData, "deletes a file"),
            ManualEditKind::EnqueueJob => (AuditAction::WriteData, "puts a job"),
        };

        let record = action
            .on_resource(ResourceKind::Bucket, bucket)
            .with_detail(Detail::KeyHash(key_hash));
        let audit_text =
            format!("{description} in bucket `{bucket}` by hand (key {key_hash:016x})");
        if let Err(error) = self.record_audit(caller, record, audit_text).await {
            tracing::warn!(%error, by = %caller.name, bucket, "a manual edit could not be audited");
        }
    }

    /// The last `ManualEditKind::EditValue` of a key, if the audit log still has its entry.
    pub fn last_manual_edit(&self, bucket: &str, key: &Key) -> Option<ManualEdit> {
        let record = AuditAction::EditValue
            .on_resource(ResourceKind::Bucket, bucket)
            .with_detail(Detail::KeyHash(self.key_hash(bucket, key)?));
        let state = self.state();
        let entry = state
            .audit
            .entries()
            .rfind(|entry| entry.record == record)?;
        Some(ManualEdit {
            by: entry.author.name.clone(),
            at_ms: entry.author.at_ms,
        })
    }

    /// Returns the hash that identifies a key in the audit log. The key itself is not logged,
    /// because keys may contain personal data and many people read that log.
    fn key_hash(&self, bucket: &str, key: &Key) -> Option<u64> {
        Some(partition::key_hash(
            self.view().bucket_of_any_kind(bucket).ok()?.id,
            key.as_bytes(),
        ))
    }
}
