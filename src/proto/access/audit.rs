//! The audit log records who changed what, in order. Each entry includes the hash of the one before, so anyone who kept a
//! later hash can detect a changed or missing entry. The log is part of the control state. The caller supplies text and time.
//!
//! Two chains share this form: one has all changes, the other only changes of access. Each has its own numbers, hashes
//! and bound, so a flood of ordinary changes cannot push out the privileged ones. A chain drops exactly the entries up
//! to its anchor and is complete after it.
//!
//! ```text
//! hash = SHA-256(hash before (32) ‖ seq (8) ‖ at_ms (8) ‖ via (1) ‖ outcome (1) ‖ by ‖ from ‖ what)
//! ```
//!
//! Numbers are little-endian. Each text follows its length in 8 bytes. A missing address is an empty text. The hash does not
//! cover the [`AuditRecord`], so that older releases and exported chains still verify.

use core::net::IpAddr;
use std::collections::BTreeMap;
use std::sync::Arc;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::access::audit::record::AuditRecord;
use crate::legacy;
use ringfort_base::{checksum, codec, schema, time};

pub mod record;
#[cfg(test)]
mod tests;

/// Entries kept in each chain, about 3 MiB on every node. Older ones are in backups, and in the logs while those are
/// kept.
pub const AUDIT_ENTRIES_MAX: usize = 10_000;

/// How the author authenticated. Stored: variants are appended, never reordered.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Via {
    /// Through the control socket, as the owner of the node.
    Local,
    Anonymous,
    Token,
    /// Signed in with a browser.
    Session,
}

/// The author and time of a command.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct By {
    /// The name of a token or user.
    pub name: String,
    pub via: Via,
    /// The author's address; `None` for the control socket.
    pub from: Option<IpAddr>,
    /// The wall time of the node that took the command.
    pub at_ms: u64,
}

/// The result of a command. Stored: variants are appended, never reordered.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    Made,
    Changed,
    Removed,
    /// An event that changed no control state.
    Noted,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// From 1, without gaps.
    pub seq: u64,
    pub by: By,
    /// Never contains a secret.
    pub what: String,
    pub outcome: Outcome,
    /// Covers this entry and all before it.
    pub hash: [u8; 32],
    /// The stored form of an entry has no room for this; see [`Log::records`].
    #[serde(skip)]
    pub record: AuditRecord,
    /// The entry was written without a record, so [`legacy`] has derived one from its text.
    #[serde(skip)]
    is_legacy: bool,
}

impl Entry {
    /// An entry that has no hash yet.
    fn new(seq: u64, by: By, what: String, record: Option<AuditRecord>, outcome: Outcome) -> Self {
        let is_legacy = record.is_none();
        let record = record.unwrap_or_else(|| legacy::audit::record(&what));
        Self { seq, by, what, outcome, hash: [0; 32], record, is_legacy }
    }

    /// The hash that this entry must have after one with the hash `before`.
    #[must_use]
    pub fn expected_hash(&self, before: &[u8; 32]) -> [u8; 32] {
        let from = self.by.from.map(|from| from.to_string()).unwrap_or_default();
        let len = |text: &str| (text.len() as u64).to_le_bytes();
        let kinds = [self.by.via as u8, self.outcome as u8];
        checksum::sha256(&[
            before,
            &self.seq.to_le_bytes(),
            &self.by.at_ms.to_le_bytes(),
            &kinds,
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
pub enum Chain {
    All,
    /// Only the changes of access, such as users, tokens and scopes.
    Access,
}

impl Chain {
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::All => "all",
            Self::Access => "access",
        }
    }

    #[must_use]
    pub fn parse(name: &str) -> Option<Self> {
        [Self::All, Self::Access].into_iter().find(|chain| chain.name() == name)
    }
}

/// The last dropped entry, or the start of the chain.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Anchor {
    /// 0 before the first entry.
    pub seq: u64,
    pub hash: [u8; 32],
}

/// Entries per chunk. Appending to a shared log copies one chunk.
const CHUNK: u64 = 64;

/// The latest entries. A clone is cheap, because it shares the chunks.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(from = "Stored", into = "Stored")]
pub struct Log {
    anchor: Anchor,
    chunks: Vec<Arc<Vec<Entry>>>,
}

#[derive(Serialize, Deserialize)]
struct Stored {
    anchor: Anchor,
    entries: Vec<Entry>,
}

impl From<Stored> for Log {
    fn from(stored: Stored) -> Self {
        let mut log = Self { anchor: stored.anchor, chunks: Vec::new() };
        for Entry { seq, by, what, outcome, hash, .. } in stored.entries {
            log.append(Entry { hash, ..Entry::new(seq, by, what, None, outcome) });
        }
        log
    }
}

impl From<Log> for Stored {
    fn from(log: Log) -> Self {
        Self { anchor: log.anchor, entries: log.entries().cloned().collect() }
    }
}

impl Log {
    #[must_use]
    pub fn anchor(&self) -> Anchor {
        self.anchor
    }

    pub fn entries(&self) -> impl DoubleEndedIterator<Item = &Entry> {
        self.chunks.iter().flat_map(|chunk| chunk.iter())
    }

    /// The last entry, or the anchor if there is none.
    #[must_use]
    pub fn head(&self) -> Anchor {
        let last = self.chunks.last().and_then(|chunk| chunk.last());
        last.map_or(self.anchor, |entry| Anchor { seq: entry.seq, hash: entry.hash })
    }

    /// Adds an entry. Drops the oldest chunk once the rest holds [`AUDIT_ENTRIES_MAX`] entries.
    pub fn push(&mut self, by: By, what: String, record: Option<AuditRecord>, outcome: Outcome) {
        let before = self.head();
        let mut entry = Entry::new(before.seq.saturating_add(1), by, what, record, outcome);
        entry.hash = entry.expected_hash(&before.hash);
        self.append(entry);

        let kept: usize = self.chunks.iter().map(|chunk| chunk.len()).sum();
        let oldest = self.chunks.first();
        if oldest.is_some_and(|oldest| kept - oldest.len() >= AUDIT_ENTRIES_MAX) {
            let dropped = self.chunks.remove(0);
            self.anchor = dropped.last().map_or(self.anchor, |entry| Anchor { seq: entry.seq, hash: entry.hash });
        }
    }

    /// The records by the numbers of their entries. The control state stores them in a section of its own.
    pub(crate) fn records(&self) -> BTreeMap<u64, &AuditRecord> {
        self.entries().filter(|entry| !entry.is_legacy).map(|entry| (entry.seq, &entry.record)).collect()
    }

    /// Puts the result of [`Self::records`] back into a decoded log.
    pub(crate) fn attach(&mut self, mut records: BTreeMap<u64, AuditRecord>) {
        for entry in self.chunks.iter_mut().flat_map(Arc::make_mut) {
            if let Some(record) = records.remove(&entry.seq) {
                entry.record = record;
                entry.is_legacy = false;
            }
        }
    }

    fn append(&mut self, entry: Entry) {
        match self.chunks.last_mut() {
            // Chunks begin at the same numbers everywhere, so that equal logs are equal.
            Some(chunk) if !entry.seq.is_multiple_of(CHUNK) => Arc::make_mut(chunk).push(entry),
            Some(_) | None => self.chunks.push(Arc::new(vec![entry])),
        }
    }

    /// The entries after this number, oldest first, each with the previous hash.
    pub fn after(&self, seq: u64) -> impl Iterator<Item = (&[u8; 32], &Entry)> {
        let before = std::iter::once(&self.anchor.hash).chain(self.entries().map(|entry| &entry.hash));
        before.zip(self.entries()).skip_while(move |(_, entry)| entry.seq <= seq)
    }

    /// Checks the chain. The error is the number of the first bad entry.
    pub fn verify(&self) -> Result<(), u64> {
        let mut before = self.anchor;
        for entry in self.entries() {
            if entry.seq != before.seq.saturating_add(1) || entry.hash != entry.expected_hash(&before.hash) {
                return Err(entry.seq);
            }
            before = Anchor { seq: entry.seq, hash: entry.hash };
        }
        Ok(())
    }
}

/// An entry in the API, with all inputs of its hash.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct EntryDocument {
    /// From 1, without gaps.
    pub seq: u64,
    /// RFC 3339.
    #[schemars(transform = schema::time)]
    pub at: String,
    /// The same time in milliseconds since 1970.
    pub at_ms: u64,
    /// The name of a token or user.
    pub by: String,
    pub via: Via,
    pub from: Option<IpAddr>,
    pub what: String,
    pub outcome: Outcome,
    /// Hexadecimal: the hash of the entry before.
    pub prev: String,
    /// Hexadecimal.
    pub hash: String,
}

impl EntryDocument {
    #[must_use]
    pub fn new(before: &[u8; 32], entry: &Entry) -> Self {
        let Entry { seq, by, what, outcome, hash, .. } = entry.clone();
        Self {
            seq,
            at: time::rfc3339(by.at_ms),
            at_ms: by.at_ms,
            by: by.name,
            via: by.via,
            from: by.from,
            what,
            outcome,
            prev: codec::hex(before),
            hash: codec::hex(&hash),
        }
    }

    /// Whether its hash is right and it directly follows the entry with this number and hash.
    #[must_use]
    pub fn follows(&self, seq: u64, hash: &str) -> bool {
        let Some(before) = codec::from_hex::<32>(&self.prev) else { return false };
        let by = By { name: self.by.clone(), via: self.via, from: self.from, at_ms: self.at_ms };
        let entry = Entry::new(self.seq, by, self.what.clone(), None, self.outcome);
        let whole = self.at == time::rfc3339(self.at_ms) && self.hash == codec::hex(&entry.expected_hash(&before));
        whole && self.prev == hash && self.seq == seq.saturating_add(1)
    }
}
