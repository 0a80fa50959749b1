//! Limits of the journal, the index and the disk.

use std::time::Duration;

use crate::limits::REPLICAS_MAX;

/// Bytes of the journal's first segment: small, because a start on an empty directory waits for its zeros to be synced.
pub const FIRST_SEGMENT_BYTES: u64 = 1024 * 1024;

/// Bytes of every later segment, filled in the background: about a second of writing at full speed.
pub const SEGMENT_BYTES: u64 = 32 * 1024 * 1024;

/// Bytes that a file of ours may have to have: tables of the index and its journal have 64 MiB, segments of the journal 32, and
/// what is written before it is split is somewhat more.
pub const FILE_BYTES_NEEDED: u64 = 128 * 1024 * 1024;

/// Bytes of one commit group: several largest values, a small part of a segment.
pub const GROUP_BYTES_MAX: usize = 4 * 1024 * 1024;

/// Bytes of the record of an object that a write leaves: two largest values beside each other and what is remembered of
/// them. A key with more has to be read and merged by its writers.
pub const RECORD_BYTES_MAX: usize = 3 * 1024 * 1024;

/// Bytes of one journal record: what the owners of a key took each for itself while they did not hear of each other must
/// fit together, or they would never agree again. Within a segment.
pub const MERGED_BYTES_MAX: usize = REPLICAS_MAX as usize * RECORD_BYTES_MAX;

/// Bytes waiting for the journal's writer before new writes are refused with 503.
pub const JOURNAL_QUEUE_BYTES_MAX: usize = 32 * 1024 * 1024;

/// Bytes acked but not yet in the index before new writes are refused with 503 (they live in memory).
pub const OVERLAY_BYTES_MAX: usize = 64 * 1024 * 1024;

/// How long the journal must be idle before the mark behind the last group is synced.
pub const JOURNAL_MARK_IDLE: Duration = Duration::from_millis(10);

/// The longest the journal's writer waits for the writers of the last group to come back before it starts the next.
/// Measured: a group of 20 and more keeps the cost of a sync per write below that of the request around it.
pub const GROUP_GATHER_MAX: Duration = Duration::from_micros(1500);

/// Journal written since the index was last proven before it is proven again, so that replay stays about a second.
pub const CHECKPOINT_BYTES: u64 = 64 * 1024 * 1024;

/// Idle time after which unproven writes are flushed: frees the memtables' memory and makes the next start instant.
pub const CHECKPOINT_IDLE: Duration = Duration::from_secs(5);

/// The index writer may make no progress for this long before an alarm is raised: far above any compaction stall.
pub const INDEX_STALL_ALARM: Duration = Duration::from_secs(5);
/// After this the process ends so that a fresh start replays the journal; fjall has known ways to hang for ever.
pub const INDEX_STALL_EXIT: Duration = Duration::from_secs(60);

/// The index takes durable records in batches of this size, or after the delay, or at once when a scan waits for them.
pub const INDEX_BATCH_BYTES: u64 = 2 * 1024 * 1024;
/// See [`INDEX_BATCH_BYTES`].
pub const INDEX_BATCH_DELAY: Duration = Duration::from_millis(500);

/// fjall's block cache.
pub const INDEX_CACHE_BYTES: u64 = 16 * 1024 * 1024;
/// Objects that were read or written lately.
pub const RECENT_BYTES: usize = 16 * 1024 * 1024;
/// fjall's memtable: a larger one means fewer compactions, and more memory while writes go on.
pub const INDEX_MEMTABLE_BYTES: u64 = 16 * 1024 * 1024;

/// Free space below which writes are refused: two segments, a compaction's copy and room for a crash report.
pub const DISK_RESERVE_BYTES: u64 = 256 * 1024 * 1024;
/// Files that can still be made below which writes are refused: a node makes some hundreds by itself, which are segments,
/// tables of a compaction, segments of logs, and crash reports. Of a file system that has room for few, a tenth at most.
pub const FILES_RESERVE: u64 = 512;
/// Files that can still be made below which the index proves nothing: that makes some tables and a list of them. It goes on
/// above, because it also lets old segments of the journal go.
pub const PROOF_FILES: u64 = 32;
/// How often free space is looked at: at full speed about 30 MiB are written in between.
pub const DISK_CHECK_EVERY: Duration = Duration::from_millis(500);
