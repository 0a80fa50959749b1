//! Identifies the signed file of a Ringfort release by its size and SHA-256 hash, for rolling
//! upgrades and audit records.

use serde::{Deserialize, Serialize};

/// The size and hash of a release's signed file. Every machine must have the file before it
/// upgrades.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReleaseFile {
    #[serde(rename = "bytes")]
    pub size_bytes: u64,
    pub sha256: [u8; 32],
}

/// A verified release that waits to be rolled out. The rollout begins when an admin resumes the
/// upgrade.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PendingRelease {
    /// The release's version, such as `0.6.0`.
    pub release: String,
    pub file: ReleaseFile,
}
