//! Produces backtraces of the server's worker process when it hangs or gets a fatal signal. ADR 49
//! explains the design.
//!
//! The worker's signal handler writes a *snapshot* of a thread's registers and raw stack memory to
//! the *stack buffer*, a sparse in-memory file. The supervisor, the worker's parent process,
//! unwinds the snapshots. They may hold customer data, so this module returns only function names
//! and thread names.
//!
//! The customer's app runs in a child process of the worker. That child does not use the stack
//! buffer, but sends its snapshot to the worker as a [`StackCopy`].
//!
//! The buffer has one slot per snapshot, with this layout:
//!
//! ```text
//! byte 0: header | byte 64: thread name | byte 4096: stack memory, from `stack_start(sp)` upwards
//! ```

use std::fs::File;
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::sync::{Arc, mpsc};
use std::time::Duration;
use std::{io, thread};

use procfs::process::{ProcState, Process};
use rustix::fs::{MemfdFlags, SealFlags};
use rustix::io::FdFlags;

use ringfort_base::memory;
use ringfort_observe::crash::Report;

mod handler;
#[cfg(test)]
mod tests;
mod unwind;

/// The environment variable with the stack buffer's file descriptor. It starts with an underscore
/// because variables that start with `RINGFORT_` are settings. A new binary that inherited such a
/// variable during an upgrade would report an unknown setting.
pub const STACK_BUFFER_FD_ENV: &str = "_RINGFORT_STACKS";

/// The name of the async runtime's threads.
pub const RUNTIME_THREAD_NAME: &str = "worker";

/// At most this many threads of a hung worker take a snapshot. Their slots take at most 17 MiB.
const THREADS_MAX: usize = 128;
/// The smallest page size. Memory is mapped or unmapped in whole pages.
const PAGE_BYTES: usize = 4096;
/// This many bytes are copied from one stack. A deeper stack loses its outer frames.
const STACK_BYTES: usize = 128 * 1024;
const SLOT_BYTES: u64 = (PAGE_BYTES + STACK_BYTES) as u64;
const THREAD_NAME_OFFSET: u64 = 64;
/// The length of a thread's name, which is `TASK_COMM_LEN` in the kernel.
const THREAD_NAME_BYTES: usize = 16;

/// The timeout for unwinding, long enough for an overloaded machine. Unwinding reads the binary, so
/// without a timeout a hung disk would block the worker's restart.
const UNWIND_TIMEOUT: Duration = Duration::from_secs(5);

/// The supervisor's side of the stack buffer.
pub struct StackBuffer(Arc<File>);

/// The values for a crash report's fields `thread` and `backtrace`.
#[derive(Debug, Clone, Default)]
pub struct Backtrace {
    pub thread: Option<String>,
    /// The numbered frames of `thread`. After a hang, the frames of the other threads follow, each
    /// below a heading.
    pub lines: Vec<String>,
    /// Whether another process sent the fatal signal.
    pub is_external: bool,
}

/// A snapshot of one thread's registers and stack memory. The thread's process must run the same
/// binary as the process that unwinds the snapshot.
pub struct StackCopy {
    registers: Registers,
    /// The address of the first byte of `memory`.
    start_address: u64,
    memory: Vec<u8>,
}

/// A thread of a hung worker. `state` was read before the snapshot signal interrupted the thread.
pub struct Thread {
    id: i32,
    name: String,
    state: ProcState,
}

#[derive(Clone, Copy)]
struct Registers {
    pc: u64,
    sp: u64,
    fp: u64,
    /// The link register, which only ARM has.
    lr: u64,
}

struct SnapshotHeader {
    thread_id: i32,
    signal: i32,
    /// Whether another process sent the signal. If so, the kernel may have delivered it to an
    /// arbitrary thread.
    is_external: bool,
    registers: Registers,
}

struct UnwoundStack {
    header: SnapshotHeader,
    thread_name: String,
    functions: Vec<String>,
}

/// Installs the worker's signal handlers, if it has inherited a stack buffer. Call it once.
pub fn install_handlers() -> io::Result<()> {
    let descriptor = std::env::var(STACK_BUFFER_FD_ENV)
        .ok()
        .and_then(|number| number.parse().ok());
    let Some(file) = descriptor.and_then(memory::inherited_memory_file) else {
        return Ok(());
    };

    // The app's processes must not inherit the buffer.
    rustix::io::fcntl_setfd(&file, FdFlags::CLOEXEC)?;
    handler::install(file)
}

/// Signals each thread of a hung worker to take a snapshot, and returns the threads. Does not wait
/// for the snapshots.
pub fn request_snapshots(pid: u32) -> io::Result<Vec<Thread>> {
    let pid = i32::try_from(pid).map_err(io::Error::other)?;
    let tasks = Process::new(pid)
        .and_then(|process| process.tasks())
        .map_err(io::Error::other)?;

    // A thread that cannot be read has just ended.
    let threads = tasks.flatten().filter_map(|task| {
        let stat = task.stat().ok()?;
        Some(Thread {
            id: task.tid,
            state: stat.state().ok()?,
            name: stat.comm,
        })
    });
    let threads: Vec<Thread> = threads.take(THREADS_MAX).collect();

    for thread in &threads {
        handler::request_snapshot(pid, thread.id);
    }
    Ok(threads)
}

impl StackBuffer {
    pub fn create() -> io::Result<Self> {
        let flags = MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING;
        let file = File::from(rustix::fs::memfd_create("ringfort-stacks", flags)?);
        file.set_len(THREADS_MAX as u64 * SLOT_BYTES)?;
        rustix::fs::fcntl_add_seals(&file, SealFlags::SHRINK | SealFlags::GROW | SealFlags::SEAL)?;
        Ok(Self(Arc::new(file)))
    }

    /// Calls `spawn_child`, and lets the spawned process inherit this buffer. The argument of
    /// `spawn_child` is the value for [`STACK_BUFFER_FD_ENV`].
    pub fn share_with_child<T>(
        &self,
        spawn_child: impl FnOnce(String) -> io::Result<T>,
    ) -> io::Result<T> {
        rustix::io::fcntl_setfd(&self.0, FdFlags::empty())?;
        let spawn_result = spawn_child(self.0.as_raw_fd().to_string());
        rustix::io::fcntl_setfd(&self.0, FdFlags::CLOEXEC)?;
        spawn_result
    }

    /// Returns the backtrace of a worker that was killed by `exit_signal`. The backtrace is empty
    /// if the worker has no handler for that signal.
    pub fn backtrace_after_signal(&self, exit_signal: i32) -> io::Result<Backtrace> {
        if !handler::FATAL_SIGNALS.contains(&exit_signal) {
            return Ok(Backtrace::default());
        }

        let stacks = self.unwind_with_timeout()?;
        let stack = stacks
            .iter()
            .find(|stack| handler::FATAL_SIGNALS.contains(&stack.header.signal));
        let stack = stack.ok_or_else(|| io::Error::other("the signal handler left no snapshot"))?;

        let note = match (stack.header.signal, exit_signal) {
            _ if stack.header.is_external => " (signal sent by another process)",
            // The standard library aborts when a fault hits the guard page of a stack.
            (libc::SIGSEGV, libc::SIGABRT) => " (stack overflow)",
            _ => "",
        };
        Ok(Backtrace {
            thread: Some(format!("{}{note}", stack.thread_name)),
            lines: numbered_frames(&stack.functions),
            is_external: stack.header.is_external,
        })
    }

    /// Returns the backtraces of the `threads` from [`request_snapshots`]. The thread that most
    /// likely caused the hang comes first.
    pub fn backtrace_during_hang(&self, threads: &[Thread]) -> io::Result<Backtrace> {
        let stacks = self.unwind_with_timeout()?;
        let functions_of = |thread: &Thread| {
            let stack = stacks
                .iter()
                .find(|stack| stack.header.thread_id == thread.id);
            stack.map_or(&[][..], |stack| &stack.functions)
        };
        Ok(describe_hang(
            threads
                .iter()
                .map(|thread| (thread, functions_of(thread)))
                .collect(),
        ))
    }

    fn unwind_with_timeout(&self) -> io::Result<Vec<UnwoundStack>> {
        let file = Arc::clone(&self.0);
        run_with_timeout(move || unwind_all(&file))
    }
}

impl StackCopy {
    pub fn new([pc, sp, fp, lr]: [u64; 4], start_address: u64, memory: Vec<u8>) -> Self {
        Self {
            registers: Registers { pc, sp, fp, lr },
            start_address,
            memory,
        }
    }

    /// Unwinds the copy. This reads the binary, so call it on a blocking thread.
    pub(super) fn unwind(self) -> io::Result<Backtrace> {
        let functions = run_with_timeout(move || {
            let binary = unwind::open_binary()?;
            Ok(unwind::Unwinder::new(&binary)?.functions(&self))
        })?;
        Ok(Backtrace {
            lines: numbered_frames(&functions),
            ..Backtrace::default()
        })
    }
}

/// Runs `unwind` on a separate thread, with a timeout. This protects the caller from a hung disk,
/// and from a panic on a corrupt stack.
fn run_with_timeout<T: Send + 'static>(
    unwind: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let (sender, receiver) = mpsc::sync_channel(1);
    thread::Builder::new()
        .name("unwind".to_owned())
        .spawn(move || {
            let _send_result = sender.send(unwind());
        })?;
    receiver
        .recv_timeout(UNWIND_TIMEOUT)
        .map_err(|error| io::Error::other(format!("unwinding failed: {error}")))?
}

impl Backtrace {
    /// Returns a backtrace whose only line explains why it has no frames.
    pub fn unavailable(error: io::Error) -> Self {
        Self {
            lines: vec![format!("no stack: {error}")],
            ..Self::default()
        }
    }
}

/// Finalizes a report and adds `backtrace`, without letting it affect the report's fingerprint.
///
/// The fingerprint groups reports by cause, and each new one triggers an email. One cause can
/// produce many backtraces: a signal can interrupt a loop at any instruction, and corrupt memory
/// can cause a fault anywhere.
pub fn finish_report(mut report: Report, backtrace: Option<Backtrace>) -> Report {
    let Some(Backtrace {
        thread,
        lines,
        is_external,
    }) = backtrace
    else {
        return report.finalize();
    };

    // If another process sent the signal, add that to the reason. This changes the fingerprint, so
    // the report is not grouped with those of a real fault.
    if is_external {
        report.reason.push_str("; another process sent the signal");
    }

    let report = report.finalize();
    let fingerprint = report.fingerprint.clone();
    let report_with_backtrace = Report {
        thread,
        backtrace: lines,
        ..report
    }
    .finalize();
    Report {
        fingerprint,
        ..report_with_backtrace
    }
}

impl SnapshotHeader {
    fn encode(&self) -> [[u8; 8]; 7] {
        let Registers { pc, sp, fp, lr } = self.registers;
        let [thread_id, signal] =
            [self.thread_id, self.signal].map(|number| u64::from(number.cast_unsigned()));
        [
            thread_id,
            signal,
            u64::from(self.is_external),
            pc,
            sp,
            fp,
            lr,
        ]
        .map(u64::to_ne_bytes)
    }

    /// Returns `None` for an unused slot.
    fn decode(encoded: [[u8; 8]; 7]) -> Option<Self> {
        let [thread_id, signal, is_external, pc, sp, fp, lr] = encoded.map(u64::from_ne_bytes);
        Some(Self {
            thread_id: i32::try_from(thread_id).ok().filter(|id| *id != 0)?,
            signal: i32::try_from(signal).ok()?,
            is_external: is_external != 0,
            registers: Registers { pc, sp, fp, lr },
        })
    }
}

/// Returns the lowest address of a snapshot. The snapshot includes the red zone below the stack
/// pointer, where a function may keep registers.
fn stack_start(sp: u64) -> u64 {
    const RED_ZONE_BYTES: u64 = 128;
    sp.saturating_sub(RED_ZONE_BYTES) & !(PAGE_BYTES as u64 - 1)
}

fn unwind_all(file: &File) -> io::Result<Vec<UnwoundStack>> {
    let binary = unwind::open_binary()?;
    let unwinder = unwind::Unwinder::new(&binary)?;

    let mut stacks = Vec::new();
    for slot_offset in (0..THREADS_MAX as u64).map(|slot| slot * SLOT_BYTES) {
        let mut encoded = [[0; 8]; 7];
        file.read_exact_at(encoded.as_flattened_mut(), slot_offset)?;
        let Some(header) = SnapshotHeader::decode(encoded) else {
            continue;
        };

        let mut name = [0; THREAD_NAME_BYTES];
        file.read_exact_at(&mut name, slot_offset + THREAD_NAME_OFFSET)?;
        let mut memory = vec![0; STACK_BYTES];
        file.read_exact_at(&mut memory, slot_offset + PAGE_BYTES as u64)?;
        let stack_copy = StackCopy {
            registers: header.registers,
            start_address: stack_start(header.registers.sp),
            memory,
        };

        stacks.push(UnwoundStack {
            thread_name: String::from_utf8_lossy(&name)
                .trim_end_matches('\0')
                .to_owned(),
            functions: unwinder.functions(&stack_copy),
            header,
        });
    }
    Ok(stacks)
}

/// Lists the stacks of all threads, because any of them may hold the lock that the hung thread
/// waits for. Threads with the same name and stack are listed once.
fn describe_hang(mut threads: Vec<(&Thread, &[String])>) -> Backtrace {
    threads.sort_by_key(|(thread, functions)| hang_rank(thread, functions));

    let mut backtrace = Backtrace::default();
    while let Some(&(thread, functions)) = threads.first() {
        let count_before = threads.len();
        threads.retain(|(other, other_functions)| {
            other.name != thread.name || *other_functions != functions
        });
        let title = match count_before - threads.len() {
            1 => thread.name.clone(),
            thread_count => format!("{} ({thread_count} threads)", thread.name),
        };

        match backtrace.thread {
            None => backtrace.thread = Some(title),
            Some(_) => backtrace.lines.push(format!("thread {title}:")),
        }
        if functions.is_empty() {
            backtrace.lines.push(
                "no stack: the thread did not handle the signal, as in a wait for a disk"
                    .to_owned(),
            );
        }
        backtrace.lines.extend(numbered_frames(functions));
    }
    backtrace
}

/// A sort key that puts the likely cause of a hang first:
/// 1. Hung threads precede all others. No async task has been polled for seconds, so every runtime
///    thread that is not idle counts as hung.
/// 2. Threads that spin or wait for a disk precede sleeping ones, which they probably block.
fn hang_rank(thread: &Thread, functions: &[String]) -> (bool, bool) {
    let is_asleep = thread.state == ProcState::Sleeping;
    let is_idle = is_asleep
        && !functions
            .iter()
            .any(|function| function.contains("ringfort::"));
    let is_hung = thread.name == RUNTIME_THREAD_NAME && !is_idle;
    (!is_hung, is_asleep)
}

/// Prefixes each frame with its index, as in the backtrace of a panic.
fn numbered_frames(functions: &[String]) -> Vec<String> {
    functions
        .iter()
        .enumerate()
        .map(|(index, function)| format!("{index}: {function}"))
        .collect()
}
