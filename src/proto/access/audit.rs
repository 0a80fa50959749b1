//! The audit log records who changed what, in order. Each entry includes the hash of the previous
//! entry, so anyone who saved a later hash can detect a changed or missing entry. The log is part
//! of the control state, which Raft replicates to all nodes. The caller supplies each entry's text
//! and time.
//!
//! There are three such hash chains: see [`AuditChain`]. Each has its own sequence numbers, hashes and
//! size limit, so that sign-in entries cannot evict the entries about changes, and ordinary changes
//! cannot evict the entries about access rights. A chain drops its oldest entries, and stores the
//! number and hash of the last dropped entry as its anchor. No entry after the anchor is missing.
//!
//! ```text
//! hash = SHA-256(hash before (32) ‖ seq (8) ‖ at_ms (8) ‖ via (1) ‖ outcome (1) ‖ by ‖ from ‖ what)
//! ```
//!
//! Numbers are little-endian. `by` (the author), `from` (the address) and `what` (the description)
//! are strings, each preceded by its length in 8 bytes. A missing address is an empty string. The
//! hash does not cover the [`AuditRecord`], so that older releases can still verify the chain, and
//! earlier exports stay valid.

use core::net::IpAddr;
use std::collections::BTreeMap;
use std::sync::Arc;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::access::audit::record::AuditRecord;
use ringfort_base::{checksum, codec, schema, time};

pub mod migrate;
pub mod record;
#[cfg(test)]
mod tests;

/// The number of entries that each chain retains, about 3 MiB on every node. Older entries remain
/// in backups, and in the log files until those are deleted.
pub const AUDIT_ENTRIES_MAX: usize = 10_000;

/// How the author of a command authenticated. The value is stored, so variants are appended, never
/// reordered.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Via {
    /// Through the node's local control socket, as the system user who owns the node.
    Local,
    Anonymous,
    Token,
    /// Signed in with a browser.
    Session,
}

/// The author and time of a command.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attribution {
    /// The name of a token or user.
    pub name: String,
    pub via: Via,
    /// The author's address; `None` for the control socket.
    pub from: Option<IpAddr>,
    /// The wall-clock time on the node that received the command.
    pub at_ms: u64,
}

impl Attribution {
    /// An author who has used the control socket, or the files of a stopped node.
    pub fn local(name: &str, at_ms: u64) -> Self {
        Self {
            name: name.to_owned(),
            via: Via::Local,
            from: None,
            at_ms,
        }
    }
}

/// The result of a command. The value is stored, so variants are appended, never reordered.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
#[schemars(rename = "Outcome")]
pub enum AuditOutcome {
    // The command created something.
    Made,
    Changed,
    Removed,
    /// An event that changed no control state.
    Noted,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditEntry {
    /// The sequence number, which starts at 1 and has no gaps.
    pub seq: u64,
    pub by: Attribution,
    /// The description of the action. It never contains a secret.
    pub what: String,
    pub outcome: AuditOutcome,
    /// The chain hash, which covers this entry and all before it.
    pub hash: [u8; 32],
    /// The typed form of `what`. The encoding of an entry cannot gain a field, so the records are
    /// stored separately; see [`AuditLog::records`].
    #[serde(skip)]
    pub record: AuditRecord,
    /// The entry was written without a record, so [`migrate`] has derived one from its text.
    #[serde(skip)]
    is_record_derived: bool,
}

impl AuditEntry {
    /// An entry that has no hash yet.
    fn new(
        seq: u64,
        by: Attribution,
        what: String,
        record: Option<AuditRecord>,
        outcome: AuditOutcome,
    ) -> Self {
        let is_record_derived = record.is_none();
        let record = record.unwrap_or_else(|| migrate::record_from_text(&what));
        Self {
            seq,
            by,
            what,
            outcome,
            hash: [0; 32],
            record,
            is_record_derived,
        }
    }

    fn anchor(&self) -> Anchor {
        Anchor {
            seq: self.seq,
            hash: self.hash,
        }
    }

    /// The correct hash of this entry, given the hash of the previous entry.
    pub fn expected_hash(&self, previous_hash: &[u8; 32]) -> [u8; 32] {
        let from = self
            .by
            .from
            .map(|from| from.to_string())
            .unwrap_or_default();
        let len = |text: &str| (text.len() as u64).to_le_bytes();
        let via_and_outcome = [self.by.via as u8, self.outcome as u8];
        checksum::sha256(&[
            previous_hash,
            &self.seq.to_le_bytes(),
            &self.by.at_ms.to_le_bytes(),
            &via_and_outcome,
            &len(&self.by.name),
            self.by.name.as_bytes(),
            &len(&from),
            from.as_bytes(),
            &len(&self.what),
            self.what.as_bytes(),
        ])
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AuditChain {
    /// All changes.
    All,
    /// Only the changes of access, such as users, tokens and scopes.
    Access,
    /// Sign-ins, sign-outs, and the actions of read-only users. Until the cluster's data format
    /// level reaches 4, these are in [`Self::All`].
    Sessions,
}

impl AuditChain {
    pub fn name(self) -> &'static str {
        match self {
            Self::All => "all",
            Self::Access => "access",
            Self::Sessions => "sessions",
        }
    }

    pub fn parse(name: &str) -> Option<Self> {
        [Self::All, Self::Access, Self::Sessions]
            .into_iter()
            .find(|chain| chain.name() == name)
    }
}

/// A position in the chain, such as the last dropped entry or the start of the chain.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Anchor {
    /// The entry's sequence number, or 0 at the start of the chain.
    pub seq: u64,
    pub hash: [u8; 32],
}

/// The number of entries per chunk. Appending to a log that has clones copies only the last chunk.
const CHUNK_ENTRIES: u64 = 64;

/// The latest entries of one chain. A clone is cheap, because it shares the chunks.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(from = "StoredLog", into = "StoredLog")]
pub struct AuditLog {
    anchor: Anchor,
    chunks: Vec<Arc<Vec<AuditEntry>>>,
}

#[derive(Serialize, Deserialize)]
struct StoredLog {
    anchor: Anchor,
    entries: Vec<AuditEntry>,
}

impl From<StoredLog> for AuditLog {
    fn from(stored: StoredLog) -> Self {
        let mut log = Self {
            anchor: stored.anchor,
            chunks: Vec::new(),
        };
        for AuditEntry {
            seq,
            by,
            what,
            outcome,
            hash,
            ..
        } in stored.entries
        {
            log.append(AuditEntry {
                hash,
                ..AuditEntry::new(seq, by, what, None, outcome)
            });
        }
        log
    }
}

impl From<AuditLog> for StoredLog {
    fn from(log: AuditLog) -> Self {
        Self {
            anchor: log.anchor,
            entries: log.entries().cloned().collect(),
        }
    }
}

impl AuditLog {
    pub fn anchor(&self) -> Anchor {
        self.anchor
    }

    pub fn entries(&self) -> impl DoubleEndedIterator<Item = &AuditEntry> {
        self.chunks.iter().flat_map(|chunk| chunk.iter())
    }

    /// The number and hash of the last entry, or the anchor if the log is empty.
    pub fn head(&self) -> Anchor {
        let last = self.chunks.last().and_then(|chunk| chunk.last());
        last.map_or(self.anchor, AuditEntry::anchor)
    }

    /// Adds an entry and returns it. Drops the oldest chunk once the other chunks hold
    /// [`AUDIT_ENTRIES_MAX`] entries.
    pub fn push(
        &mut self,
        by: Attribution,
        what: String,
        record: Option<AuditRecord>,
        outcome: AuditOutcome,
    ) -> AuditEntry {
        let previous = self.head();
        let mut entry = AuditEntry::new(previous.seq.saturating_add(1), by, what, record, outcome);
        entry.hash = entry.expected_hash(&previous.hash);
        self.append(entry.clone());

        let entry_count: usize = self.chunks.iter().map(|chunk| chunk.len()).sum();
        let oldest = self.chunks.first();
        if oldest.is_some_and(|oldest| entry_count - oldest.len() >= AUDIT_ENTRIES_MAX) {
            let dropped = self.chunks.remove(0);
            self.anchor = dropped.last().map_or(self.anchor, AuditEntry::anchor);
        }
        entry
    }

    /// The entries' typed records by sequence number, except those derived from text. The control
    /// state stores these records apart from the log.
    pub fn records(&self) -> BTreeMap<u64, &AuditRecord> {
        self.entries()
            .filter(|entry| !entry.is_record_derived)
            .map(|entry| (entry.seq, &entry.record))
            .collect()
    }

    /// Puts the result of [`Self::records`] back into a decoded log.
    pub(crate) fn attach_records(&mut self, mut records: BTreeMap<u64, AuditRecord>) {
        for entry in self.chunks.iter_mut().flat_map(Arc::make_mut) {
            if let Some(record) = records.remove(&entry.seq) {
                entry.record = record;
                entry.is_record_derived = false;
            }
        }
    }

    fn append(&mut self, entry: AuditEntry) {
        match self.chunks.last_mut() {
            // Chunks begin at the same sequence numbers on every node, so that logs with the same
            // entries compare equal.
            Some(chunk) if !entry.seq.is_multiple_of(CHUNK_ENTRIES) => {
                Arc::make_mut(chunk).push(entry)
            }
            Some(_) | None => self.chunks.push(Arc::new(vec![entry])),
        }
    }

    /// The entries after sequence number `seq`, oldest first, each with the hash of its
    /// predecessor.
    pub fn entries_after(&self, seq: u64) -> impl Iterator<Item = (&[u8; 32], &AuditEntry)> {
        let previous =
            std::iter::once(&self.anchor.hash).chain(self.entries().map(|entry| &entry.hash));
        previous
            .zip(self.entries())
            .skip_while(move |(_, entry)| entry.seq <= seq)
    }

    /// Checks the chain. The error is the number of the first bad entry.
    pub fn verify(&self) -> Result<(), u64> {
        let mut previous = self.anchor;
        for entry in self.entries() {
            if entry.seq != previous.seq.saturating_add(1)
                || entry.hash != entry.expected_hash(&previous.hash)
            {
                return Err(entry.seq);
            }
            previous = entry.anchor();
        }
        Ok(())
    }
}

/// An entry in the API, with all inputs of its hash.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "EntryDocument")]
pub struct AuditEntryView {
    /// The sequence number, which starts at 1 and has no gaps.
    pub seq: u64,
    /// The time of the entry, in RFC 3339.
    #[schemars(transform = schema::time)]
    pub at: String,
    /// The same time in milliseconds since 1970.
    pub at_ms: u64,
    /// The name of a token or user.
    pub by: String,
    pub via: Via,
    pub from: Option<IpAddr>,
    pub what: String,
    pub outcome: AuditOutcome,
    /// The hash of the previous entry, in hexadecimal.
    pub prev: String,
    /// The hash of this entry, in hexadecimal.
    pub hash: String,
}

impl AuditEntryView {
    pub fn new(previous: &[u8; 32], entry: &AuditEntry) -> Self {
        let AuditEntry {
            seq,
            by,
            what,
            outcome,
            hash,
            ..
        } = entry.clone();
        Self {
            seq,
            at: time::rfc3339(by.at_ms),
            at_ms: by.at_ms,
            by: by.name,
            via: by.via,
            from: by.from,
            what,
            outcome,
            prev: codec::hex(previous),
            hash: codec::hex(&hash),
        }
    }

    /// Whether this entry's hash is correct, and the entry directly follows the entry that has
    /// `seq` and `hash`.
    pub fn is_valid_successor_of(&self, seq: u64, hash: &str) -> bool {
        let Some(previous) = codec::from_hex::<32>(&self.prev) else {
            return false;
        };
        let by = Attribution {
            name: self.by.clone(),
            via: self.via,
            from: self.from,
            at_ms: self.at_ms,
        };
        let entry = AuditEntry::new(self.seq, by, self.what.clone(), None, self.outcome);
        let is_intact = self.at == time::rfc3339(self.at_ms)
            && self.hash == codec::hex(&entry.expected_hash(&previous));
        is_intact && self.prev == hash && self.seq == seq.saturating_add(1)
    }
}
