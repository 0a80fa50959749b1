//! Reads the audit log for the API and the console. The log consists of several hash chains. In a
//! chain, each entry's hash also covers the previous entry's hash.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::access::Access;
use ringfort_base::codec;
use ringfort_proto::access::audit::{Anchor, AuditChain, AuditEntryView};

/// Identifies one entry of an audit chain.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct AuditPosition {
    /// The sequence number of an entry, or 0 for the position before the first entry.
    pub seq: u64,
    /// The entry's hash, in hexadecimal.
    pub hash: String,
}

impl From<Anchor> for AuditPosition {
    fn from(anchor: Anchor) -> Self {
        Self {
            seq: anchor.seq,
            hash: codec::hex(&anchor.hash),
        }
    }
}

/// A page of entries of an audit chain, oldest first.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct AuditPage {
    /// The position just before the oldest retained entry. Older entries have been discarded.
    pub anchor: AuditPosition,
    pub entries: Vec<AuditEntryView>,
    /// The newest entry of the chain.
    pub head: AuditPosition,
    /// The value to pass as `after` to get the next page; null on the last page.
    pub next: Option<u64>,
}

impl Access {
    /// Returns up to `limit` entries of `chain` that follow the entry numbered `after_seq`.
    pub fn audit_page(&self, chain: AuditChain, after_seq: u64, limit: usize) -> AuditPage {
        let state = self.control.state();
        let chain_log = state.audit_chain(chain);
        let anchor = chain_log.anchor();
        let head = chain_log.head();

        let entries: Vec<AuditEntryView> = chain_log
            .entries_after(after_seq)
            .take(limit)
            .map(|(previous_hash, entry)| AuditEntryView::new(previous_hash, entry))
            .collect();
        let next = entries
            .last()
            .map(|last_entry| last_entry.seq)
            .filter(|seq| *seq < head.seq);

        AuditPage {
            anchor: anchor.into(),
            entries,
            head: head.into(),
            next,
        }
    }

    /// Whether every retained entry of `chain` has the correct hash.
    pub fn is_audit_intact(&self, chain: AuditChain) -> bool {
        self.control.state().audit_chain(chain).verify().is_ok()
    }
}
