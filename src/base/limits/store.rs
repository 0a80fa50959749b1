//! Limits of local storage. A write is appended to the journal (the write-ahead log), and later
//! applied to the index (an on-disk key-value store).

use std::time::Duration;

use crate::limits::REPLICAS_MAX;

/// The size of the journal's first segment. It is small, because a node that starts on an empty
/// directory waits until this segment is zero-filled and synced.
pub const FIRST_SEGMENT_BYTES: u64 = 1024 * 1024;

/// The maximum size of one commit group: the writes that share one fsync of the journal. It holds
/// several of the largest values, and is a small part of a segment.
pub const COMMIT_GROUP_BYTES_MAX: usize = 4 * 1024 * 1024;

/// The maximum size of a key's journal record after a client's write. It is enough for two siblings
/// (concurrently written values) of maximum size, and their metadata. If a write would exceed it,
/// the client must first read and merge the key's siblings.
pub const RECORD_BYTES_MAX: usize = 3 * 1024 * 1024;

/// The maximum size of a key's journal record after a merge with another replica. During a network
/// partition, each replica can accept up to [`RECORD_BYTES_MAX`]. One record must hold the merged
/// values of all replicas, or they could never converge. Such a record still fits into a segment.
pub const MERGED_RECORD_BYTES_MAX: usize = REPLICAS_MAX as usize * RECORD_BYTES_MAX;

/// The maximum size of the writes that are acknowledged but not yet in the index. They are held in
/// memory, so once the limit is reached, new writes are refused with 503.
pub const UNINDEXED_BYTES_MAX: usize = 64 * 1024 * 1024;

/// If the index stalls for this long, the process exits so that a fresh start replays the journal.
/// fjall, the index's storage engine, has known ways to hang forever.
pub const INDEX_STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// The minimum free disk space for accepting writes. This reserve is enough for two journal
/// segments, a compaction's temporary files, and a crash report.
pub const DISK_RESERVE_BYTES: u64 = 256 * 1024 * 1024;
