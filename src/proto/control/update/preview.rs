//! A preview is a release that an admin has verified but not yet rolled out. It is recorded among
//! the admin [`operations`](crate::control::operations). It cannot be stored as a paused rollout,
//! because that would replace the last rollout and so prevent a rollback.

use crate::access::audit::record::{AuditAction, AuditRecord, Detail};
use crate::control::State;
use crate::release_file::PendingRelease;
use ringfort_base::codec;

/// Where a release came from. An update to a release from the vendor begins only if the vendor
/// still offers that release.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReleaseOrigin {
    Upload,
    /// The vendor's release list at the setting `update_url`.
    List,
    /// The hub (the vendor's cluster) has offered the file with this SHA-256.
    Hub([u8; 32]),
}

/// The placeholder digest for a release from the vendor's list, which gives no digest.
const NO_DIGEST: [u8; 32] = [0; 32];

impl PendingRelease {
    /// The audit text that records the preview.
    pub fn describe(&self) -> String {
        format!(
            "checks release {}: {} bytes, SHA-256 {}",
            self.release,
            self.file.bytes,
            codec::hex(&self.file.sha256)
        )
    }

    /// The audit text that records the preview's cancellation.
    pub fn cancellation_text(&self) -> String {
        format!("cancels the update to release {}", self.release)
    }

    pub fn audit_record(&self, action: AuditAction) -> AuditRecord {
        AuditRecord::from(action).with_detail(Detail::Release(Box::new(self.clone())))
    }

    pub fn audit_record_of_check(&self, origin: ReleaseOrigin) -> AuditRecord {
        let sha256 = match origin {
            ReleaseOrigin::Upload => return self.audit_record(AuditAction::CheckRelease),
            ReleaseOrigin::List => NO_DIGEST,
            ReleaseOrigin::Hub(sha256) => sha256,
        };
        let detail = Detail::OfferedRelease {
            preview: Box::new(self.clone()),
            sha256,
        };
        AuditRecord::from(AuditAction::CheckRelease).with_detail(detail)
    }
}

impl State {
    /// Returns the verified release that awaits its rollout, the name of the release that it would
    /// replace, and the time of the verification.
    pub fn waiting_release(&self) -> Option<(PendingRelease, String, u64)> {
        let (Detail::Release(preview) | Detail::OfferedRelease { preview, .. }, at_ms) =
            self.sections.operations.verified_release.as_ref()?
        else {
            return None;
        };

        let replaced_release = self.check_offer(&preview.release, preview.file).ok()??;
        Some((PendingRelease::clone(preview), replaced_release, *at_ms))
    }

    /// The version of the waiting release, and where it came from.
    pub fn waiting_release_origin(&self) -> Option<(String, ReleaseOrigin)> {
        let (preview, ..) = self.waiting_release()?;
        let (Detail::OfferedRelease { sha256, .. }, _) =
            self.sections.operations.verified_release.as_ref()?
        else {
            return Some((preview.release, ReleaseOrigin::Upload));
        };

        let origin = if *sha256 == NO_DIGEST {
            ReleaseOrigin::List
        } else {
            ReleaseOrigin::Hub(*sha256)
        };
        Some((preview.release, origin))
    }
}
