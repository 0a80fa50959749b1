//! Identifies the signed file of a release. Rollouts and audit records store this identity.

use serde::{Deserialize, Serialize};

/// The size and hash of a release's signed file, which every machine must have before it updates.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReleaseFile {
    pub bytes: u64,
    pub sha256: [u8; 32],
}

/// A verified release whose rollout begins when an admin resumes the update.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PendingRelease {
    pub release: String,
    pub file: ReleaseFile,
}
