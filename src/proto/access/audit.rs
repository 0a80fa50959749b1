//! The audit log records who changed what, in order. Each entry's hash covers the hash of the
//! previous entry. Anyone who has saved an entry's hash can therefore detect whether an earlier
//! entry was changed or removed. The log is part of the control state (the cluster's metadata),
//! which Raft replicates to all nodes. The caller supplies each entry's text and time.
//!
//! There are three separate hash chains: see [`AuditChain`]. Each has its own sequence numbers,
//! hashes and size limit. A flood of sign-ins therefore cannot evict the entries about changes, and
//! a flood of ordinary changes cannot evict the entries about access rights.
//!
//! A full chain drops its oldest entries. The sequence number and hash of the last dropped entry
//! remain as the chain's anchor. All entries after the anchor are present.
//!
//! An entry's hash is computed as follows, where `prev` is the previous entry's hash:
//!
//! ```text
//! hash = SHA-256(prev (32) ‖ seq (8) ‖ at_ms (8) ‖ via (1) ‖ outcome (1) ‖ by ‖ from ‖ what)
//! ```
//!
//! The parentheses give sizes in bytes. Numbers are little-endian. `by` is the author's name,
//! `from` the author's address or an empty string, and `what` the description. Each of these
//! strings is preceded by its length in 8 bytes.
//!
//! The hash omits the entry's machine-readable [`AuditRecord`], so that older releases, which have
//! no such records, can still verify the chain, and earlier exports of the log stay valid.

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

/// The number of entries that a full chain retains. Such a chain takes about 3 MiB on every node.
/// It may hold slightly more entries, because it drops them only in chunks of `CHUNK_ENTRIES`.
/// Dropped entries can still be found in backups and in the nodes' log files.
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
    pub address: Option<IpAddr>,
    /// The wall-clock time on the node that received the command.
    pub at_ms: u64,
}

impl Attribution {
    /// An attribution for a command that was sent over the control socket, or applied directly to
    /// the files of a stopped node.
    pub fn local(name: &str, at_ms: u64) -> Self {
        Self {
            name: name.to_owned(),
            via: Via::Local,
            address: None,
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
    pub author: Attribution,
    /// The description of the action. It never contains a secret.
    pub description: String,
    pub outcome: AuditOutcome,
    /// The chain hash, which covers this entry and all before it.
    pub hash: [u8; 32],
    /// The machine-readable form of the description. It is stored separately (see
    /// [`AuditLog::records`]), because the stored format of an entry cannot be extended.
    #[serde(skip)]
    pub record: AuditRecord,
    /// Whether [`migrate`] derived `record` from the description, because the entry was written
    /// without a record.
    #[serde(skip)]
    is_record_derived: bool,
}

impl AuditEntry {
    /// An entry that has no hash yet.
    fn new(
        seq: u64,
        author: Attribution,
        description: String,
        record: Option<AuditRecord>,
        outcome: AuditOutcome,
    ) -> Self {
        let is_record_derived = record.is_none();
        let record = record.unwrap_or_else(|| migrate::record_from_text(&description));
        Self {
            seq,
            author,
            description,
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
        let address_text = self
            .author
            .address
            .map(|address| address.to_string())
            .unwrap_or_default();
        let len_prefix = |text: &str| (text.len() as u64).to_le_bytes();
        let via_and_outcome = [self.author.via as u8, self.outcome as u8];
        checksum::sha256(&[
            previous_hash,
            &self.seq.to_le_bytes(),
            &self.author.at_ms.to_le_bytes(),
            &via_and_outcome,
            &len_prefix(&self.author.name),
            self.author.name.as_bytes(),
            &len_prefix(&address_text),
            address_text.as_bytes(),
            &len_prefix(&self.description),
            self.description.as_bytes(),
        ])
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AuditChain {
    /// The main chain, which records all changes.
    All,
    /// Copies of the main chain's entries about access control, such as users, tokens and scopes.
    Access,
    /// Sign-ins, sign-outs, and the actions of read-only users. While the cluster's data format
    /// version is below 4, these entries are written to [`Self::All`] instead.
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

/// A position in a hash chain: an entry's sequence number and hash.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Anchor {
    /// The entry's sequence number, or 0 at the start of the chain.
    pub seq: u64,
    pub hash: [u8; 32],
}

/// The number of entries per chunk. Clones of a log share their chunks, so an append copies at most
/// the last chunk.
const CHUNK_ENTRIES: u64 = 64;

/// The latest entries of one chain. A clone is cheap, because it shares the chunks.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(from = "StoredLog", into = "StoredLog")]
pub struct AuditLog {
    /// The last dropped entry, or the start of the chain if none was dropped.
    anchor: Anchor,
    /// The retained entries, oldest first.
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
            author,
            description,
            outcome,
            hash,
            ..
        } in stored.entries
        {
            log.append(AuditEntry {
                hash,
                ..AuditEntry::new(seq, author, description, None, outcome)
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

    /// The sequence number and hash of the last entry, or the anchor if the log is empty.
    pub fn head(&self) -> Anchor {
        let last = self.chunks.last().and_then(|chunk| chunk.last());
        last.map_or(self.anchor, AuditEntry::anchor)
    }

    /// Adds an entry and returns it. Drops the oldest chunk once the other chunks hold
    /// [`AUDIT_ENTRIES_MAX`] entries.
    pub fn push(
        &mut self,
        author: Attribution,
        description: String,
        record: Option<AuditRecord>,
        outcome: AuditOutcome,
    ) -> AuditEntry {
        let previous = self.head();
        let mut entry = AuditEntry::new(
            previous.seq.saturating_add(1),
            author,
            description,
            record,
            outcome,
        );
        entry.hash = entry.expected_hash(&previous.hash);
        self.append(entry.clone());

        let entry_count: usize = self.chunks.iter().map(|chunk| chunk.len()).sum();
        let oldest_chunk = self.chunks.first();
        if oldest_chunk
            .is_some_and(|oldest_chunk| entry_count - oldest_chunk.len() >= AUDIT_ENTRIES_MAX)
        {
            let dropped_chunk = self.chunks.remove(0);
            self.anchor = dropped_chunk.last().map_or(self.anchor, AuditEntry::anchor);
        }
        entry
    }

    /// Returns the entries' records by sequence number, omitting those derived from a description.
    /// Serializing the log skips the records, so the control state stores this map separately.
    pub fn records(&self) -> BTreeMap<u64, &AuditRecord> {
        self.entries()
            .filter(|entry| !entry.is_record_derived)
            .map(|entry| (entry.seq, &entry.record))
            .collect()
    }

    /// Reattaches the result of [`Self::records`] to the entries of a deserialized log.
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
            // A new chunk begins at each multiple of `CHUNK_ENTRIES`. Logs with the same entries
            // thus have the same chunks on every node, and compare equal.
            Some(chunk) if !entry.seq.is_multiple_of(CHUNK_ENTRIES) => {
                Arc::make_mut(chunk).push(entry)
            }
            Some(_) | None => self.chunks.push(Arc::new(vec![entry])),
        }
    }

    /// The entries after sequence number `seq`, oldest first, each with the hash of its
    /// predecessor.
    pub fn entries_after(&self, seq: u64) -> impl Iterator<Item = (&[u8; 32], &AuditEntry)> {
        let previous_hashes =
            std::iter::once(&self.anchor.hash).chain(self.entries().map(|entry| &entry.hash));
        previous_hashes
            .zip(self.entries())
            .skip_while(move |(_, entry)| entry.seq <= seq)
    }

    /// Verifies the hash chain. The error is the sequence number of the first invalid entry.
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

/// An audit entry as the API returns it. It includes all inputs of the entry's hash.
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
    /// The author: the name of a token or user.
    pub by: String,
    pub via: Via,
    /// The author's IP address, or null for the local control socket.
    pub from: Option<IpAddr>,
    /// The description of the action.
    pub what: String,
    pub outcome: AuditOutcome,
    /// The hash of the previous entry, in hexadecimal.
    pub prev: String,
    /// The hash of this entry, in hexadecimal.
    pub hash: String,
}

impl AuditEntryView {
    pub fn new(previous_hash: &[u8; 32], entry: &AuditEntry) -> Self {
        let AuditEntry {
            seq,
            author,
            description,
            outcome,
            hash,
            ..
        } = entry.clone();
        Self {
            seq,
            at: time::rfc3339(author.at_ms),
            at_ms: author.at_ms,
            by: author.name,
            via: author.via,
            from: author.address,
            what: description,
            outcome,
            prev: codec::hex(previous_hash),
            hash: codec::hex(&hash),
        }
    }

    /// Whether this entry has a correct hash and directly follows the given predecessor.
    pub fn is_valid_successor_of(&self, predecessor_seq: u64, predecessor_hash: &str) -> bool {
        let Some(previous_hash) = codec::from_hex::<32>(&self.prev) else {
            return false;
        };
        let author = Attribution {
            name: self.by.clone(),
            via: self.via,
            address: self.from,
            at_ms: self.at_ms,
        };
        let entry = AuditEntry::new(self.seq, author, self.what.clone(), None, self.outcome);
        let is_intact = self.at == time::rfc3339(self.at_ms)
            && self.hash == codec::hex(&entry.expected_hash(&previous_hash));
        is_intact && self.prev == predecessor_hash && self.seq == predecessor_seq.saturating_add(1)
    }
}
