//! Records the pending release: a release that an admin has verified and previewed, but has not
//! rolled out yet. The audit log calls this verification a "check". The record is stored with the
//! admin [`operations`](crate::control::operations).
//!
//! The state holds only one rollout. If a pending release were stored as a paused rollout, it would
//! overwrite the previous one, which could then no longer be rolled back.

use crate::access::audit::record::{AuditAction, AuditRecord, Detail};
use crate::control::State;
use crate::release_file::PendingRelease;
use ringfort_base::codec;

/// Where a release came from. A release from the software vendor is rolled out only if the vendor
/// still offers it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReleaseOrigin {
    Upload,
    /// The vendor's release list, whose URL is the setting `update_url`.
    ReleaseList,
    /// The vendor's cluster (the hub). The value is the SHA-256 of the offered file.
    Hub([u8; 32]),
}

/// The placeholder digest for a release from the vendor's release list, which contains no digests.
const NO_DIGEST: [u8; 32] = [0; 32];

impl PendingRelease {
    /// The audit log text for verifying this release.
    pub fn verification_audit_text(&self) -> String {
        format!(
            "checks release {}: {} bytes, SHA-256 {}",
            self.release,
            self.file.size_bytes,
            codec::hex(&self.file.sha256)
        )
    }

    /// The audit log text for cancelling this pending release.
    pub fn cancellation_text(&self) -> String {
        format!("cancels the update to release {}", self.release)
    }

    pub fn audit_record(&self, action: AuditAction) -> AuditRecord {
        AuditRecord::from(action).with_detail(Detail::Release(Box::new(self.clone())))
    }

    pub fn verification_audit_record(&self, origin: ReleaseOrigin) -> AuditRecord {
        let sha256 = match origin {
            ReleaseOrigin::Upload => return self.audit_record(AuditAction::CheckRelease),
            ReleaseOrigin::ReleaseList => NO_DIGEST,
            ReleaseOrigin::Hub(sha256) => sha256,
        };
        let detail = Detail::OfferedRelease {
            pending_release: Box::new(self.clone()),
            sha256,
        };
        AuditRecord::from(AuditAction::CheckRelease).with_detail(detail)
    }
}

impl State {
    /// Returns the pending release, the version that it would replace, and the time at which it was
    /// verified. Returns `None` if no release is pending, or if its rollout could not start now.
    pub fn pending_release(&self) -> Option<(PendingRelease, String, u64)> {
        let (
            Detail::Release(pending_release)
            | Detail::OfferedRelease {
                pending_release, ..
            },
            verified_at_ms,
        ) = self.sections.operations.verified_release.as_ref()?
        else {
            return None;
        };

        let replaced_release = self
            .check_offer(&pending_release.release, pending_release.file)
            .ok()??;
        Some((
            PendingRelease::clone(pending_release),
            replaced_release,
            *verified_at_ms,
        ))
    }

    /// The version of the pending release, and where it came from.
    pub fn pending_release_origin(&self) -> Option<(String, ReleaseOrigin)> {
        let (pending, ..) = self.pending_release()?;
        let (Detail::OfferedRelease { sha256, .. }, _) =
            self.sections.operations.verified_release.as_ref()?
        else {
            return Some((pending.release, ReleaseOrigin::Upload));
        };

        let origin = if *sha256 == NO_DIGEST {
            ReleaseOrigin::ReleaseList
        } else {
            ReleaseOrigin::Hub(*sha256)
        };
        Some((pending.release, origin))
    }
}
