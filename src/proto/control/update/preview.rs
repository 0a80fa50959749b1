//! A release that an admin has checked, but not begun. An offer would replace the last rollout and so close its way back,
//! and no new command may be used while that way is open. So the audit holds the preview, in the words below.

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
    /// The audit entry that makes it wait.
    #[must_use]
    pub fn in_words(&self) -> String {
        format!("{CHECKS}{}: {} bytes, SHA-256 {}", self.release, self.file.bytes, codec::hex(&self.file.sha256))
    }

    /// The audit entry that ends it.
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
    /// The release that waits, with the one that it would replace, and since when in wall milliseconds.
    #[must_use]
    pub fn waiting_release(&self) -> Option<(Preview, String, u64)> {
        let concerns = |words: &str| [CHECKS, CANCELS, BEGINS].iter().any(|start| words.starts_with(start));
        let entry = self.audit.entries().rev().find(|entry| concerns(&entry.what))?;
        let preview = Preview::parse(&entry.what)?;
        let before = self.check_offer(&preview.release, preview.file, Level::NEWEST).ok()??;
        Some((preview, before, entry.by.at_ms))
    }
}
