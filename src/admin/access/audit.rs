//! Reads the audit log for the API and the console.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::access::Access;
use ringfort_base::codec;
use ringfort_proto::access::audit::{Anchor, AuditEntryView, Chain};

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
    /// The entry just before the oldest retained entry. It and all older entries were discarded.
    pub anchor: AuditPosition,
    pub entries: Vec<AuditEntryView>,
    /// The newest entry of the chain.
    pub head: AuditPosition,
    /// The value to pass as `after` to get the next page; null on the last page.
    pub next: Option<u64>,
}

impl Access {
    /// Returns up to `limit` entries of `chain` that follow the entry numbered `after`.
    pub fn audit(&self, chain: Chain, after: u64, limit: usize) -> AuditPage {
        let state = self.control.state();
        let log = state.audit_chain(chain);
        let anchor = log.anchor();
        let head = log.head();

        let entries: Vec<AuditEntryView> = log
            .entries_after(after)
            .take(limit)
            .map(|(previous_hash, entry)| AuditEntryView::new(previous_hash, entry))
            .collect();
        let next = entries
            .last()
            .map(|last| last.seq)
            .filter(|seq| *seq < head.seq);

        AuditPage {
            anchor: anchor.into(),
            entries,
            head: head.into(),
            next,
        }
    }

    /// Whether the hashes of a whole chain verify.
    pub fn is_audit_intact(&self, chain: Chain) -> bool {
        self.control.state().audit_chain(chain).verify().is_ok()
    }
}
