//! The crash buffer (a flight recorder) is memory that the supervisor process shares with its
//! worker process. The worker records its state there without disk I/O, and the supervisor reads
//! that state after a crash. In a process without a crash buffer, the recording functions do
//! nothing.
//!
//! The buffer contains, in this order:
//!
//! 1. A page of atomic 64-bit words, such as heartbeat counters. The module `word` lists them.
//! 2. A ring buffer of log lines, and a ring buffer of events.
//! 3. Three slots, each with one checksummed value: the worker's identity, its view of the
//!    cluster's members, and its last panic.
//! 4. The supervisor's own log lines.

use std::fs::File;
use std::io;
use std::io::Write;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::FileExt;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

use rustix::fs::{MemfdFlags, OFlags, SealFlags};
use rustix::io::FdFlags;
use schemars::JsonSchema;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::limits::{CRASH_BACKTRACE_BYTES_MAX, SUPERVISOR_LOG_BYTES_MAX};
use crate::{codec, memory};

pub mod supervisor_log;

/// The size of the ring buffer for the latest log lines. It holds a hundred long lines.
const CRASH_BUFFER_LOG_BYTES: u64 = 128 * 1024;
/// The size of the ring buffer for the latest events.
const CRASH_BUFFER_EVENT_BYTES: u64 = 16 * 1024;

/// The environment variable that passes the crash buffer's file descriptor to the worker.
pub const CRASH_BUFFER_FD_VAR: &str = "RINGFORT_DECK";

/// The number of operation kinds, such as get and put, that have their own counters.
pub const OPERATION_KIND_COUNT: usize = 8;
/// The number of 64-bit words in the shared page.
const WORD_COUNT: usize = 512;
/// Identifies the layout of the buffer as version 1.
const MAGIC: u64 = 0x0172_696e_6766_7274;
/// The format version of the slots.
const SLOT_VERSION: u8 = 1;
/// A constant that is mixed into the slots' checksums. See [`codec::encode_checked`].
const CHECKSUM_CONTEXT: &[u8] = b"flight deck";

/// The indexes of the shared words.
mod word {
    pub const MAGIC: usize = 0;
    pub const STAGE: usize = 1;
    pub const PROCESS_HEARTBEATS: usize = 2;
    pub const RUNTIME_HEARTBEATS: usize = 3;
    /// The total number of bytes ever appended to the log ring.
    pub const LOG_END: usize = 4;
    /// The total number of bytes ever appended to the event ring.
    pub const EVENT_END: usize = 5;
    pub const LAST_REPORTED_PANIC: usize = 6;
    /// A flag that the worker sets when it starts to read the supervisor's log lines.
    pub const SUPERVISOR_LOG_READER_FLAG: usize = 7;
    /// The first of three words, each with the length of one slot's value.
    pub const SLOT_LENGTHS: usize = 8;
    /// The first of the counters of running operations, one for each operation kind.
    pub const RUNNING_COUNTS: usize = 16;
    /// The first of the counters of finished operations, one for each operation kind.
    pub const DONE_COUNTS: usize = 24;
}

const LOG_OFFSET: u64 = (WORD_COUNT * size_of::<u64>()) as u64;
const EVENTS_OFFSET: u64 = LOG_OFFSET + CRASH_BUFFER_LOG_BYTES;
const SLOTS_OFFSET: u64 = EVENTS_OFFSET + CRASH_BUFFER_EVENT_BYTES;
const IDENTITY_BYTES: u64 = 4096;
const MEMBERS_BYTES: u64 = 32 * 1024;
/// Room for a panic's backtrace and its other fields.
const PANIC_BYTES: u64 = CRASH_BACKTRACE_BYTES_MAX as u64 + 16 * 1024;
const SUPERVISOR_LOG_OFFSET: u64 = SLOTS_OFFSET + IDENTITY_BYTES + MEMBERS_BYTES + PANIC_BYTES;
const CRASH_BUFFER_BYTES: u64 = SUPERVISOR_LOG_OFFSET + SUPERVISOR_LOG_BYTES_MAX;
const PANIC_MESSAGE_BYTES_MAX: usize = 8192;

/// The worker's lifecycle stage.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Stage {
    /// The worker has not locked its data directory yet.
    Starting,
    /// The worker holds the lock on its data directory.
    HoldsDataDir,
    /// The worker is stopping cleanly.
    Stopping,
}

impl Stage {
    fn number(self) -> u64 {
        match self {
            Self::Starting => 0,
            Self::HoldsDataDir => 1,
            Self::Stopping => 2,
        }
    }
}

#[derive(Clone, Copy)]
enum Slot {
    Identity,
    Members,
    Panic,
}

impl Slot {
    /// Returns `(index of the word with the slot's length, byte offset, capacity in bytes)`.
    fn layout(self) -> (usize, u64, u64) {
        match self {
            Self::Identity => (word::SLOT_LENGTHS, SLOTS_OFFSET, IDENTITY_BYTES),
            Self::Members => (
                word::SLOT_LENGTHS + 1,
                SLOTS_OFFSET + IDENTITY_BYTES,
                MEMBERS_BYTES,
            ),
            Self::Panic => (
                word::SLOT_LENGTHS + 2,
                SLOTS_OFFSET + IDENTITY_BYTES + MEMBERS_BYTES,
                PANIC_BYTES,
            ),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct WorkerIdentity {
    pub node: u64,
    pub name: String,
    /// The name of each counted operation kind, in the order of the counters.
    pub operation_names: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct PanicRecord {
    /// When the panic happened, in milliseconds by the wall clock.
    pub at_ms: u64,
    /// The panic's sequence number within this process, starting at 1.
    pub number: u64,
    pub message: String,
    pub thread: String,
    /// The name of the task, if Ringfort spawned it.
    pub task: Option<String>,
    /// Function names, innermost first.
    pub backtrace: String,
}

/// The supervisor's handle to a crash buffer.
#[derive(Debug)]
pub struct CrashBuffer {
    file: File,
}

/// The heartbeat counters of the worker process and of its async runtime.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Heartbeats {
    pub process: u64,
    /// This counter is 0 until the runtime has started.
    pub runtime: u64,
}

/// How many operations of one kind are running, and how many have finished.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct WorkInProgress {
    // The name of the operation kind, such as `get`.
    pub what: String,
    pub running: u64,
    pub done: u64,
}

/// Everything that a crash buffer has recorded.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct CrashContext {
    /// `None` if the worker ended before it recorded its identity.
    pub identity: Option<WorkerIdentity>,
    pub members: Vec<String>,
    /// The worker's last log lines, oldest first.
    pub log: Vec<String>,
    /// The worker's last events, oldest first.
    pub events: Vec<String>,
    pub work_in_progress: Vec<WorkInProgress>,
    /// The last panic, if any.
    pub panic: Option<PanicRecord>,
    /// The sequence number of the last panic for which the worker wrote its own crash report.
    pub last_reported_panic: u64,
}

/// Creates an empty crash buffer. Fails on a kernel without `memfd`, or without free memory.
pub fn create_buffer() -> io::Result<CrashBuffer> {
    let flags = MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING;
    let file = File::from(rustix::fs::memfd_create("ringfort-flight-deck", flags)?);
    file.set_len(CRASH_BUFFER_BYTES)?;
    rustix::fs::fcntl_add_seals(&file, SealFlags::SHRINK | SealFlags::GROW | SealFlags::SEAL)?;
    file.write_all_at(&MAGIC.to_ne_bytes(), word::MAGIC as u64)?;
    Ok(CrashBuffer { file })
}

/// Creates an in-memory file that contains `bytes`. A child process can read it from the beginning.
pub fn memory_file_with(bytes: &[u8]) -> io::Result<File> {
    let file = File::from(rustix::fs::memfd_create(
        "ringfort-parcel",
        MemfdFlags::CLOEXEC,
    )?);
    // A positional write leaves the read position at the beginning.
    file.write_all_at(bytes, 0)?;
    Ok(file)
}

/// Like [`memory_file_with`], but in a pipe. Fails with `WouldBlock` if `bytes` exceeds the pipe's
/// capacity of about 64 KiB.
pub fn pipe_with(bytes: &[u8]) -> io::Result<File> {
    let (reader, mut writer) = io::pipe()?;
    rustix::fs::fcntl_setfl(&writer, OFlags::NONBLOCK)?;
    writer.write_all(bytes)?;
    Ok(File::from(OwnedFd::from(reader)))
}

impl CrashBuffer {
    /// Calls `spawn` to start a child process that inherits this buffer. `spawn` receives the file
    /// descriptor number, and must pass it in [`CRASH_BUFFER_FD_VAR`]. Do not start another child
    /// meanwhile, because it would inherit the buffer too.
    pub fn share_with_child<T>(
        &self,
        spawn: impl FnOnce(String) -> io::Result<T>,
    ) -> io::Result<T> {
        rustix::io::fcntl_setfd(&self.file, FdFlags::empty())?;
        let spawn_result = spawn(self.file.as_raw_fd().to_string());
        rustix::io::fcntl_setfd(&self.file, FdFlags::CLOEXEC)?;
        spawn_result
    }

    fn word(&self, index: usize) -> u64 {
        let mut bytes = [0; 8];
        let read_result = self.file.read_exact_at(&mut bytes, (index as u64) * 8);
        read_result.map_or(0, |()| u64::from_ne_bytes(bytes))
    }

    pub fn heartbeats(&self) -> Heartbeats {
        Heartbeats {
            process: self.word(word::PROCESS_HEARTBEATS),
            runtime: self.word(word::RUNTIME_HEARTBEATS),
        }
    }

    pub fn stage(&self) -> Stage {
        match self.word(word::STAGE) {
            0 => Stage::Starting,
            1 => Stage::HoldsDataDir,
            _ => Stage::Stopping,
        }
    }

    /// Reads the whole buffer, and leaves out slots that are torn or in another format.
    pub fn crash_context(&self) -> CrashContext {
        let identity: Option<WorkerIdentity> = self.read_slot(Slot::Identity);
        let kind_names = identity
            .as_ref()
            .map(|identity| identity.operation_names.clone())
            .unwrap_or_default();
        let work_in_progress = kind_names
            .into_iter()
            .take(OPERATION_KIND_COUNT)
            .enumerate()
            .map(|(kind_index, what)| WorkInProgress {
                what,
                running: self.word(word::RUNNING_COUNTS + kind_index),
                done: self.word(word::DONE_COUNTS + kind_index),
            });
        CrashContext {
            work_in_progress: work_in_progress.collect(),
            members: self.read_slot(Slot::Members).unwrap_or_default(),
            log: self.read_ring(word::LOG_END, LOG_OFFSET, CRASH_BUFFER_LOG_BYTES),
            events: self.read_ring(word::EVENT_END, EVENTS_OFFSET, CRASH_BUFFER_EVENT_BYTES),
            panic: self.read_slot(Slot::Panic),
            last_reported_panic: self.word(word::LAST_REPORTED_PANIC),
            identity,
        }
    }

    fn read_slot<T: DeserializeOwned>(&self, slot: Slot) -> Option<T> {
        let (length_word, slot_offset, capacity) = slot.layout();
        let length = self.word(length_word).min(capacity);
        let mut bytes = vec![0; usize::try_from(length).ok()?];
        self.file.read_exact_at(&mut bytes, slot_offset).ok()?;
        codec::decode_checked(SLOT_VERSION, CHECKSUM_CONTEXT, &bytes).ok()
    }

    fn read_ring(&self, end_word: usize, ring_offset: u64, ring_bytes: u64) -> Vec<String> {
        let end = self.word(end_word);
        let mut bytes = vec![0; usize::try_from(ring_bytes).unwrap_or(0)];
        if self.file.read_exact_at(&mut bytes, ring_offset).is_err() {
            return Vec::new();
        }

        let has_wrapped = end > ring_bytes;
        let oldest_index =
            usize::try_from(if has_wrapped { end % ring_bytes } else { 0 }).unwrap_or(0);
        let used_bytes = usize::try_from(end.min(ring_bytes)).unwrap_or(0);
        bytes.truncate(used_bytes);
        bytes.rotate_left(oldest_index.min(used_bytes));

        let text = String::from_utf8_lossy(&bytes);
        // Once the ring has wrapped, its oldest line is partly overwritten.
        let lines = text.lines().skip(usize::from(has_wrapped));
        lines
            .filter(|line| !line.is_empty())
            .map(ToOwned::to_owned)
            .collect()
    }
}

/// The worker's handle to its crash buffer.
struct WorkerBuffer {
    file: File,
    words: &'static [AtomicU64],
}

static WORKER_BUFFER: OnceLock<WorkerBuffer> = OnceLock::new();

/// Attaches the crash buffer that this process inherited, if any. Call it before the process opens
/// any file, so that the descriptor in `CRASH_BUFFER_FD_VAR` can only be an inherited one.
pub fn attach_inherited_buffer() {
    let fd = std::env::var(CRASH_BUFFER_FD_VAR)
        .ok()
        .and_then(|fd| fd.parse().ok());
    let Some(file) = fd.and_then(memory::inherited_memory_file) else {
        return;
    };

    // The worker's own children must not inherit the buffer.
    let _cloexec_result = rustix::io::fcntl_setfd(&file, FdFlags::CLOEXEC);

    let has_expected_size = file
        .metadata()
        .is_ok_and(|metadata| metadata.len() == CRASH_BUFFER_BYTES);
    let Some(words) = memory::map_shared_words(&file, WORD_COUNT) else {
        return;
    };

    if has_expected_size
        && let Some(magic) = words.first()
        && magic.load(Ordering::Relaxed) == MAGIC
    {
        let _set_result = WORKER_BUFFER.set(WorkerBuffer { file, words });
    }
}

impl WorkerBuffer {
    fn word(&self, index: usize) -> Option<&AtomicU64> {
        self.words.get(index)
    }

    fn append_line(&self, end_word: usize, ring_offset: u64, ring_bytes: u64, line: &[u8]) {
        // Truncate the line to half of the ring, so that it does not overwrite all earlier lines.
        let line_bytes_max = usize::try_from(ring_bytes / 2).unwrap_or(0);
        let line = line.get(..line_bytes_max).unwrap_or(line);
        let Some(end) = self.word(end_word) else {
            return;
        };

        let length = line.len() as u64;
        let newline_len = u64::from(!line.ends_with(b"\n"));
        let start = end.fetch_add(length + newline_len, Ordering::Relaxed);
        self.write_wrapping(start, ring_offset, ring_bytes, line);
        if newline_len > 0 {
            self.write_wrapping(start + length, ring_offset, ring_bytes, b"\n");
        }
    }

    /// Writes at `position` in the ring that starts at `ring_offset`, and wraps around at the
    /// ring's end.
    fn write_wrapping(&self, position: u64, ring_offset: u64, ring_bytes: u64, bytes: &[u8]) {
        let offset = position % ring_bytes;
        let head_len = usize::try_from(ring_bytes - offset)
            .unwrap_or(0)
            .min(bytes.len());
        let (head, rest) = bytes.split_at(head_len);

        // The file is in memory, so this fails only when memory runs out.
        let _write_result = self.file.write_all_at(head, ring_offset + offset);
        if !rest.is_empty() {
            let _write_result = self.file.write_all_at(rest, ring_offset);
        }
    }

    fn write_slot<T: Serialize>(&self, slot: Slot, value: &T) {
        let (length_word, slot_offset, capacity) = slot.layout();
        let bytes = codec::encode_checked(SLOT_VERSION, CHECKSUM_CONTEXT, value);
        let length = bytes.len() as u64;

        if let Some(word) = self.word(length_word)
            && length <= capacity
        {
            // The length is zero during the write, so a crash in between leaves an empty slot.
            word.store(0, Ordering::SeqCst);
            if self.file.write_all_at(&bytes, slot_offset).is_ok() {
                word.store(length, Ordering::SeqCst);
            }
        }
    }
}

pub fn record_stage(stage: Stage) {
    if let Some(word) = WORKER_BUFFER
        .get()
        .and_then(|buffer| buffer.word(word::STAGE))
    {
        word.store(stage.number(), Ordering::SeqCst);
    }
}

/// Signals that the process is alive.
pub fn record_process_heartbeat() {
    add_to_word(word::PROCESS_HEARTBEATS, 1);
}

/// Signals that the runtime makes progress.
pub fn record_runtime_heartbeat() {
    add_to_word(word::RUNTIME_HEARTBEATS, 1);
}

/// Counts a task poll as a runtime heartbeat. The first heartbeat arms the supervisor's watchdog,
/// so polls are ignored until the periodic heartbeat task has called [`record_runtime_heartbeat`].
/// Otherwise the watchdog could kill a process that is merely idle.
pub(crate) fn record_task_poll() {
    if WORKER_BUFFER
        .get()
        .and_then(|buffer| buffer.word(word::RUNTIME_HEARTBEATS))
        .is_some_and(|word| word.load(Ordering::Relaxed) > 0)
    {
        record_runtime_heartbeat();
    }
}

fn add_to_word(index: usize, count: u64) {
    if let Some(word) = WORKER_BUFFER.get().and_then(|buffer| buffer.word(index)) {
        word.fetch_add(count, Ordering::Relaxed);
    }
}

/// Records a log line. Never waits for a disk.
pub fn record_log_line(line: &[u8]) {
    if let Some(buffer) = WORKER_BUFFER.get() {
        buffer.append_line(word::LOG_END, LOG_OFFSET, CRASH_BUFFER_LOG_BYTES, line);
    }
}

pub fn record_event(line: &[u8]) {
    if let Some(buffer) = WORKER_BUFFER.get() {
        buffer.append_line(
            word::EVENT_END,
            EVENTS_OFFSET,
            CRASH_BUFFER_EVENT_BYTES,
            line,
        );
    }
}

pub fn record_identity(identity: &WorkerIdentity) {
    if let Some(buffer) = WORKER_BUFFER.get() {
        buffer.write_slot(Slot::Identity, identity);
    }
}

/// Records the worker's view of the cluster's members, as lines of text. Drops trailing lines that
/// do not fit.
pub fn record_members(members: &[String]) {
    let Some(buffer) = WORKER_BUFFER.get() else {
        return;
    };
    let mut bytes_left = usize::try_from(MEMBERS_BYTES)
        .unwrap_or(0)
        .saturating_sub(64);
    let fitting_lines = members.iter().take_while(|line| {
        let needed_bytes = line.len() + 4;
        let fits = needed_bytes <= bytes_left;
        bytes_left = bytes_left.saturating_sub(needed_bytes);
        fits
    });
    buffer.write_slot(Slot::Members, &fitting_lines.collect::<Vec<_>>());
}

pub fn record_panic(record: &PanicRecord) {
    if let Some(buffer) = WORKER_BUFFER.get() {
        buffer.write_slot(Slot::Panic, record);
    }
}

/// Records that the worker has reported all panics up to and including `number`.
pub fn record_panics_reported(number: u64) {
    if let Some(word) = WORKER_BUFFER
        .get()
        .and_then(|buffer| buffer.word(word::LAST_REPORTED_PANIC))
    {
        word.fetch_max(number, Ordering::SeqCst);
    }
}

/// Everything that this process has recorded so far. `None` without a crash buffer.
pub fn current_crash_context() -> Option<CrashContext> {
    let buffer = WORKER_BUFFER.get()?;
    Some(
        CrashBuffer {
            file: buffer.file.try_clone().ok()?,
        }
        .crash_context(),
    )
}

/// Counts an operation as running until this guard is dropped. The field is the index of the
/// operation's kind.
pub struct OperationGuard(usize);

#[must_use]
pub fn begin_operation(kind_index: usize) -> OperationGuard {
    let kind_index = kind_index.min(OPERATION_KIND_COUNT - 1);
    add_to_word(word::RUNNING_COUNTS + kind_index, 1);
    OperationGuard(kind_index)
}

impl Drop for OperationGuard {
    fn drop(&mut self) {
        add_to_word(word::DONE_COUNTS + self.0, 1);
        if let Some(word) = WORKER_BUFFER
            .get()
            .and_then(|buffer| buffer.word(word::RUNNING_COUNTS + self.0))
        {
            word.fetch_sub(1, Ordering::Relaxed);
        }
    }
}

impl PanicRecord {
    /// Truncates the fields to fit the crash buffer.
    #[must_use]
    pub fn truncated(self) -> Self {
        Self {
            message: truncate_text(self.message, PANIC_MESSAGE_BYTES_MAX),
            thread: truncate_text(self.thread, 256),
            task: self.task.map(|task| truncate_text(task, 256)),
            backtrace: truncate_text(self.backtrace, CRASH_BACKTRACE_BYTES_MAX),
            ..self
        }
    }
}

/// Truncates to at most `bytes_max` bytes, at a character boundary.
pub fn truncate_text(mut text: String, bytes_max: usize) -> String {
    text.truncate(text.floor_char_boundary(bytes_max));
    text
}

#[cfg(test)]
mod tests {
    use super::{
        CHECKSUM_CONTEXT, CRASH_BUFFER_LOG_BYTES, CrashBuffer, Heartbeats, PanicRecord,
        SLOT_VERSION, Slot, Stage, WorkerBuffer, WorkerIdentity, create_buffer, word,
    };
    use crate::limits::CRASH_BACKTRACE_BYTES_MAX;
    use crate::{codec, memory};

    pub(super) fn buffer_handles() -> (CrashBuffer, WorkerBuffer) {
        let supervisor_buffer = create_buffer().unwrap();
        let file = supervisor_buffer.file.try_clone().unwrap();
        let words = memory::map_shared_words(&file, super::WORD_COUNT).unwrap();
        (supervisor_buffer, WorkerBuffer { file, words })
    }

    fn append_log(buffer: &WorkerBuffer, line: &[u8]) {
        buffer.append_line(
            word::LOG_END,
            super::LOG_OFFSET,
            CRASH_BUFFER_LOG_BYTES,
            line,
        );
    }

    #[test]
    fn task_polls_count_as_heartbeats_only_after_the_first_periodic_heartbeat() {
        use crate::tasks::{self, Kind};
        let (supervisor_buffer, buffer) = buffer_handles();
        assert!(super::WORKER_BUFFER.set(buffer).is_ok());
        let mut poll_count = 0;
        let mut heartbeats_after_poll = |name, kind| {
            tasks::track_running(tasks::group_named(name, kind))
                .start_poll()
                .finish();
            crate::pulse::record_heartbeat(&mut poll_count);
            supervisor_buffer.heartbeats().runtime
        };
        assert_eq!(
            heartbeats_after_poll("request", Kind::Once),
            0,
            "this runtime has no heartbeat task so far"
        );
        super::record_runtime_heartbeat();
        assert_eq!(heartbeats_after_poll("request", Kind::Once), 2);
        assert_eq!(heartbeats_after_poll("import", Kind::Blocking), 2);
    }

    #[test]
    fn the_supervisor_reads_what_the_worker_records() {
        let (supervisor_buffer, buffer) = buffer_handles();
        assert_eq!(
            (supervisor_buffer.heartbeats(), supervisor_buffer.stage()),
            (Heartbeats::default(), Stage::Starting)
        );
        buffer.words[word::PROCESS_HEARTBEATS].store(7, super::Ordering::Relaxed);
        buffer.words[word::STAGE].store(Stage::HoldsDataDir.number(), super::Ordering::Relaxed);
        let identity = WorkerIdentity {
            node: 3,
            name: "n3".to_owned(),
            operation_names: vec!["get".to_owned(), "put".to_owned()],
        };
        buffer.write_slot(Slot::Identity, &identity);
        buffer.words[word::RUNNING_COUNTS + 1].store(2, super::Ordering::Relaxed);
        append_log(&buffer, b"one");
        append_log(&buffer, b"two\n");
        let crash_context = supervisor_buffer.crash_context();
        assert_eq!(
            (
                supervisor_buffer.heartbeats().process,
                supervisor_buffer.stage()
            ),
            (7, Stage::HoldsDataDir)
        );
        assert_eq!(
            (crash_context.identity, crash_context.log),
            (Some(identity), vec!["one".to_owned(), "two".to_owned()])
        );
        assert_eq!(
            (
                crash_context.work_in_progress[1].what.as_str(),
                crash_context.work_in_progress[1].running
            ),
            ("put", 2)
        );
    }

    #[test]
    fn a_full_ring_keeps_the_newest_whole_lines() {
        let (supervisor_buffer, buffer) = buffer_handles();
        for number in 0..20_000 {
            append_log(&buffer, format!("line {number:06} of many").as_bytes());
        }
        let log = supervisor_buffer.crash_context().log;
        assert_eq!(log.last().unwrap(), "line 019999 of many");
        assert!(log.len() > 5000, "{}", log.len());
        assert!(log.iter().all(|line| line.len() == 19), "{}", log.len());
    }

    #[test]
    fn a_long_panic_record_is_truncated_to_fit_and_a_torn_record_is_ignored() {
        let (supervisor_buffer, buffer) = buffer_handles();
        let long_text = "é".repeat(CRASH_BACKTRACE_BYTES_MAX);
        let record = PanicRecord {
            at_ms: 1,
            number: 1,
            message: long_text.clone(),
            thread: long_text.clone(),
            task: Some(long_text.clone()),
            backtrace: long_text,
        };
        let record = record.truncated();
        buffer.write_slot(Slot::Panic, &record);
        assert_eq!(
            supervisor_buffer.crash_context().panic,
            Some(record.clone())
        );
        let encoded = codec::encode_checked(SLOT_VERSION, CHECKSUM_CONTEXT, &record);
        std::os::unix::fs::FileExt::write_all_at(
            &buffer.file,
            b"torn",
            Slot::Panic.layout().1 + 100,
        )
        .unwrap();
        assert_eq!(
            (supervisor_buffer.crash_context().panic, encoded.is_empty()),
            (None, false)
        );
    }
}
