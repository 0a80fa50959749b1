//! A preview is a release that an admin has verified but not yet rolled out. It is stored in the record of an audit
//! entry, because no command fits: `UpdateCommand::Offer` would replace the last rollout and so prevent its rollback,
//! and a new command cannot be used while a rollback to an older release is possible.

use serde::{Deserialize, Serialize};

use crate::access::audit::record::{AuditAction, AuditRecord, Detail};
use crate::control::State;
use crate::control::format::Level;
use crate::control::update::ReleaseFile;
use ringfort_base::codec;

/// A verified release whose rollout begins when an admin resumes the update.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Preview {
    pub release: String,
    pub file: ReleaseFile,
}

impl Preview {
    /// The audit text that records the preview.
    #[must_use]
    pub fn in_words(&self) -> String {
        format!("checks release {}: {} bytes, SHA-256 {}", self.release, self.file.bytes, codec::hex(&self.file.sha256))
    }

    /// The audit text that cancels the preview.
    #[must_use]
    pub fn cancellation_text(&self) -> String {
        format!("cancels the update to release {}", self.release)
    }

    #[must_use]
    pub fn audit_record(&self, action: AuditAction) -> AuditRecord {
        AuditRecord::from(action).with_detail(Detail::Release(Box::new(self.clone())))
    }
}

impl State {
    /// The verified release that awaits its rollout, the release that it would replace, and when it was verified.
    #[must_use]
    pub fn waiting_release(&self) -> Option<(Preview, String, u64)> {
        let actions = [AuditAction::CheckRelease, AuditAction::CancelRelease, AuditAction::BeginUpdate];
        let entry = self.audit.entries().rfind(|entry| actions.contains(&entry.record.action))?;
        let (AuditAction::CheckRelease, Some(Detail::Release(preview))) = (entry.record.action, &entry.record.detail)
        else {
            return None;
        };

        let replaced = self.check_offer(&preview.release, preview.file, Level::NEWEST).ok()??;
        Some((Preview::clone(preview), replaced, entry.by.at_ms))
    }
}
