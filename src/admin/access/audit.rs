//! Reads the audit log for the API and the console.

use serde::Serialize;

use crate::access::Access;
use ringfort_base::codec;
use ringfort_proto::access::audit::{Anchor, Chain, EntryDocument};

/// A place in the chain.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct AuditPosition {
    /// The number of an entry; 0 before the first.
    pub seq: u64,
    /// Its hash, hexadecimal.
    pub hash: String,
}

impl From<Anchor> for AuditPosition {
    fn from(anchor: Anchor) -> Self {
        Self { seq: anchor.seq, hash: codec::hex(&anchor.hash) }
    }
}

/// Some entries of a chain, oldest first.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct AuditPage {
    /// Behind this entry the kept ones begin; older ones are not kept any more.
    pub anchor: AuditPosition,
    pub entries: Vec<EntryDocument>,
    /// The last entry of all.
    pub head: AuditPosition,
    /// Where the next page begins behind; none where this is the last.
    pub next: Option<u64>,
}

impl Access {
    /// Entries of a chain behind the one with this number, at most `limit`.
    #[must_use]
    pub fn audit(&self, chain: Chain, after: u64, limit: usize) -> AuditPage {
        let state = self.control.state();
        let log = state.audit_chain(chain);
        let anchor = log.anchor();
        let head = log.head();
        let entries: Vec<EntryDocument> =
            log.after(after).take(limit).map(|(before, entry)| EntryDocument::new(before, entry)).collect();
        let next = entries.last().map(|last| last.seq).filter(|seq| *seq < head.seq);
        AuditPage { anchor: anchor.into(), entries, head: head.into(), next }
    }

    /// Whether a whole chain holds.
    #[must_use]
    pub fn audit_holds(&self, chain: Chain) -> bool {
        self.control.state().audit_chain(chain).verify().is_ok()
    }
}
