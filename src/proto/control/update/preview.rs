//! A preview is a release that an admin has checked but not started. An offer would replace the last rollout and so
//! prevent its rollback, and no new command may be used while a rollback is possible. So the audit log holds the
//! preview, in the texts below.

use crate::control::State;
use crate::control::format::Level;
use crate::control::update::ReleaseFile;
use ringfort_base::codec;

const CHECKS: &str = "checks release ";
const CANCELS: &str = "cancels the update to release ";
pub(super) const BEGINS: &str = "begins the update to release ";

/// A release that waits for `resume`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Preview {
    pub release: String,
    pub file: ReleaseFile,
}

impl Preview {
    /// The audit text that records the preview.
    #[must_use]
    pub fn in_words(&self) -> String {
        format!("{CHECKS}{}: {} bytes, SHA-256 {}", self.release, self.file.bytes, codec::hex(&self.file.sha256))
    }

    /// The audit text that cancels it.
    #[must_use]
    pub fn cancelled_in_words(&self) -> String {
        format!("{CANCELS}{}", self.release)
    }

    fn parse(words: &str) -> Option<Self> {
        let (release, file) = words.strip_prefix(CHECKS)?.split_once(": ")?;
        let (bytes, sha256) = file.split_once(" bytes, SHA-256 ")?;
        let file = ReleaseFile { bytes: bytes.parse().ok()?, sha256: codec::from_hex(sha256)? };
        Some(Self { release: release.to_owned(), file })
    }
}

impl State {
    /// The waiting release, the release that it would replace, and the wall time of the preview.
    #[must_use]
    pub fn waiting_release(&self) -> Option<(Preview, String, u64)> {
        let concerns = |words: &str| [CHECKS, CANCELS, BEGINS].iter().any(|start| words.starts_with(start));
        let entry = self.audit.entries().rev().find(|entry| concerns(&entry.what))?;
        let preview = Preview::parse(&entry.what)?;
        let before = self.check_offer(&preview.release, preview.file, Level::NEWEST).ok()??;
        Some((preview, before, entry.by.at_ms))
    }
}
