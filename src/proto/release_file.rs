//! Identifies the signed file of a release. Rollouts and audit records store this identity.

use serde::{Deserialize, Serialize};

/// Identifies the signed file that every machine must have.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReleaseFile {
    pub bytes: u64,
    pub sha256: [u8; 32],
}

/// A verified release whose rollout begins when an admin resumes the update.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Preview {
    pub release: String,
    pub file: ReleaseFile,
}
