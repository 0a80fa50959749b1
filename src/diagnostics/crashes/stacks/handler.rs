//! The signal handlers of the worker process (the server itself). They write a snapshot of a
//! thread's registers and stack to a buffer, which the supervisor (the parent process) reads.
//!
//! A signal may arrive inside the allocator or with any lock held, so the handlers only make system
//! calls. They copy the stack with `pwrite`, which returns an error if the stack pointer is
//! corrupt. A direct read would cause a second fault.
#![expect(
    unsafe_code,
    reason = "signal handlers have no safe interface (ADR 49)"
)]

use std::ffi::{c_int, c_void};
use std::fs::File;
use std::os::fd::AsRawFd;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU32, Ordering};
use std::{io, mem, ptr};

use super::{
    PAGE_BYTES, Registers, SLOT_BYTES, STACK_BYTES, SnapshotHeader, THREAD_NAME_BYTES,
    THREAD_NAME_OFFSET, stack_start,
};

pub(super) const FATAL_SIGNALS: [c_int; 5] = [
    libc::SIGSEGV,
    libc::SIGBUS,
    libc::SIGILL,
    libc::SIGFPE,
    libc::SIGABRT,
];

/// This signal makes a thread take a snapshot. A process without the handler ignores it.
const SNAPSHOT_SIGNAL: c_int = libc::SIGURG;

struct HandlerState {
    buffer: File,
    next_slot: AtomicU32,
    /// The actions that [`FATAL_SIGNALS`] had before this handler was installed.
    previous_actions: [libc::sigaction; FATAL_SIGNALS.len()],
}

static STATE: OnceLock<HandlerState> = OnceLock::new();

pub(super) fn install(buffer: File) -> io::Result<()> {
    // SAFETY: all zeroes are a valid `sigaction`.
    let mut action: libc::sigaction = unsafe { mem::zeroed() };
    let mut previous_actions = [action; FATAL_SIGNALS.len()];
    for (signal, previous_action) in FATAL_SIGNALS.into_iter().zip(&mut previous_actions) {
        // SAFETY: this only reads the current action into a valid struct.
        check_status(unsafe { libc::sigaction(signal, ptr::null(), previous_action) })?;
    }
    STATE.get_or_init(|| HandlerState {
        buffer,
        next_slot: AtomicU32::new(0),
        previous_actions,
    });

    // The handler runs on the alternate signal stack that the standard library gives each thread.
    // That stack has room for only one handler, so block all other signals while the handler runs.
    action.sa_sigaction = handle_signal as *const () as usize;
    action.sa_flags = libc::SA_SIGINFO | libc::SA_ONSTACK | libc::SA_RESTART;
    // SAFETY: the set is valid for writes.
    check_status(unsafe { libc::sigfillset(&raw mut action.sa_mask) })?;

    for signal in FATAL_SIGNALS.into_iter().chain([SNAPSHOT_SIGNAL]) {
        // SAFETY: the handler is async-signal-safe, and has the signature that `SA_SIGINFO`
        // requires.
        check_status(unsafe { libc::sigaction(signal, &raw const action, ptr::null_mut()) })?;
    }
    Ok(())
}

/// Signals a thread to take a snapshot. A failure is ignored, because the report then shows that
/// the thread has no snapshot.
pub(super) fn request_snapshot(pid: i32, thread_id: i32) {
    // SAFETY: the call takes no pointer.
    unsafe { libc::syscall(libc::SYS_tgkill, pid, thread_id, SNAPSHOT_SIGNAL) };
}

fn check_status(result: c_int) -> io::Result<()> {
    if result == 0 {
        Ok(())
    } else {
        Err(io::Error::last_os_error())
    }
}

extern "C" fn handle_signal(signal: c_int, info: *mut libc::siginfo_t, context: *mut c_void) {
    let Some(state) = STATE.get() else { return };

    // SAFETY: the kernel passes valid pointers, and sets `si_pid` if a process sent the signal.
    // Every function called here is async-signal-safe.
    unsafe {
        let errno = *libc::__errno_location();
        let is_fault = (*info).si_code > 0;
        let header = SnapshotHeader {
            thread_id: libc::gettid(),
            signal,
            is_external: !is_fault && (*info).si_pid() != libc::getpid(),
            registers: registers(&(*context.cast::<libc::ucontext_t>()).uc_mcontext),
        };

        if signal != SNAPSHOT_SIGNAL {
            write_snapshot(state, &header);

            // Restore the previous actions. When this handler returns, the faulting instruction
            // runs again and triggers the previous action. This preserves the exit status, the core
            // dump and the standard library's stack overflow message.
            for (signal, previous_action) in FATAL_SIGNALS.iter().zip(&state.previous_actions) {
                libc::sigaction(*signal, previous_action, ptr::null_mut());
            }
            // A signal that a process has sent does not recur by itself, so raise it again.
            if !is_fault {
                libc::signal(signal, libc::SIG_DFL);
                libc::raise(signal);
            }
        } else if (*info).si_code == libc::SI_TKILL {
            write_snapshot(state, &header);
        }

        *libc::__errno_location() = errno;
    }
}

fn write_snapshot(state: &HandlerState, header: &SnapshotHeader) {
    // Each snapshot takes the next slot of the buffer. The buffer cannot grow, so once all slots
    // are used, the writes simply fail.
    let slot_offset = u64::from(state.next_slot.fetch_add(1, Ordering::Relaxed)) * SLOT_BYTES;
    let write_to_slot = |source: *const c_void, byte_count: usize, offset: u64| {
        // SAFETY: only the kernel reads `source`, and it refuses an unreadable address.
        unsafe {
            libc::pwrite(
                state.buffer.as_raw_fd(),
                source,
                byte_count,
                (slot_offset + offset).cast_signed(),
            ) > 0
        }
    };

    // After a stack overflow the first pages are unreadable, so skip them. A later unreadable page
    // marks the end of the stack.
    let start_address = stack_start(header.registers.sp);
    let mut has_copied_a_page = false;
    for offset in (0..STACK_BYTES as u64).step_by(PAGE_BYTES) {
        let is_copied = write_to_slot(
            start_address.wrapping_add(offset) as *const c_void,
            PAGE_BYTES,
            PAGE_BYTES as u64 + offset,
        );
        if has_copied_a_page && !is_copied {
            break;
        }
        has_copied_a_page = is_copied;
    }

    let mut thread_name = [0_u8; THREAD_NAME_BYTES];
    // SAFETY: the kernel writes at most `THREAD_NAME_BYTES`.
    unsafe { libc::prctl(libc::PR_GET_NAME, thread_name.as_mut_ptr()) };
    write_to_slot(
        thread_name.as_ptr().cast(),
        THREAD_NAME_BYTES,
        THREAD_NAME_OFFSET,
    );

    // Write the header last, because it marks the slot as complete.
    let encoded = header.encode();
    write_to_slot(encoded.as_ptr().cast(), size_of_val(&encoded), 0);
}

#[cfg(target_arch = "x86_64")]
fn registers(context: &libc::mcontext_t) -> Registers {
    let read_register = |index: c_int| {
        context
            .gregs
            .get(index.cast_unsigned() as usize)
            .map_or(0, |value| value.cast_unsigned())
    };
    Registers {
        pc: read_register(libc::REG_RIP),
        sp: read_register(libc::REG_RSP),
        fp: read_register(libc::REG_RBP),
        lr: 0,
    }
}

#[cfg(target_arch = "aarch64")]
fn registers(context: &libc::mcontext_t) -> Registers {
    let [.., fp, lr] = context.regs;
    Registers {
        pc: context.pc,
        sp: context.sp,
        fp,
        lr,
    }
}
