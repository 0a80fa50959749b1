//! Handles fatal signals in the JavaScript engine process, including `SIGPROF` from its CPU
//! watchdog (see `docs/internals/adr/0049-stacks.md`). The handler sends a copy of the native stack
//! to the parent process (the node), and exits. A signal may arrive inside the allocator, so the
//! handler neither allocates nor locks.
#![expect(unsafe_code, reason = "signal handlers have no safe interface")]

use std::ffi::{c_int, c_void};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::{io, mem, ptr};

use crate::wire::{self, SNAPSHOT_STACK_BYTES, Snapshot};

const HANDLED_SIGNALS: [c_int; 6] = [
    libc::SIGSEGV,
    libc::SIGBUS,
    libc::SIGILL,
    libc::SIGFPE,
    libc::SIGABRT,
    libc::SIGPROF,
];

/// The smallest page size. Memory is mapped or unmapped in whole pages.
const PAGE_BYTES: usize = 4096;
/// The ABI's red zone: a function may save registers this far below the stack pointer.
const RED_ZONE_BYTES: u64 = 128;

static ZERO_PAGE: [u8; PAGE_BYTES] = [0; PAGE_BYTES];

/// The id of the app call whose JavaScript is running.
pub(crate) static RUNNING_CALL_ID: AtomicU64 = AtomicU64::new(0);

/// Set while a message is being written to the socket. The signal handler then sends nothing,
/// because the node would misread its bytes as the rest of that message, possibly a response body.
pub(crate) static IS_WRITING: AtomicBool = AtomicBool::new(false);

pub(crate) fn install_handler() -> io::Result<()> {
    // SAFETY: all zeroes are a valid `sigaction`.
    let mut action: libc::sigaction = unsafe { mem::zeroed() };
    action.sa_sigaction = report_and_exit as *const () as usize;
    // The standard library has set up an alternate stack, so the handler also runs after a stack
    // overflow.
    action.sa_flags = libc::SA_SIGINFO | libc::SA_ONSTACK;

    // SAFETY: `sa_mask` is valid for writes. The handler is async-signal-safe, and has the
    // signature that `SA_SIGINFO` requires.
    let is_installed = unsafe {
        libc::sigfillset(&raw mut action.sa_mask) == 0
            && HANDLED_SIGNALS
                .iter()
                .all(|signal| libc::sigaction(*signal, &raw const action, ptr::null_mut()) == 0)
    };
    if is_installed {
        Ok(())
    } else {
        Err(io::Error::last_os_error())
    }
}

extern "C" fn report_and_exit(signal: c_int, info: *mut libc::siginfo_t, context: *mut c_void) {
    // SAFETY: the kernel passes valid pointers.
    let (si_code, context) = unsafe {
        (
            (*info).si_code,
            &(*context.cast::<libc::ucontext_t>()).uc_mcontext,
        )
    };

    if !IS_WRITING.load(Ordering::SeqCst) {
        let registers @ [_, stack_pointer, ..] = registers(context);
        let stack_address = stack_pointer.saturating_sub(RED_ZONE_BYTES) & !(PAGE_BYTES as u64 - 1);
        // `si_code` is positive if the kernel sent the signal, and at most 0 if a process did. The
        // sandbox stops this process from sending signals, so the sender is then external.
        send_snapshot(&Snapshot {
            signal,
            is_external: si_code <= 0,
            registers,
            stack_address,
        });

        if signal == libc::SIGPROF {
            let frame = wire::stuck_frame(RUNNING_CALL_ID.load(Ordering::Relaxed));
            write_to_node(frame.as_ptr().cast(), frame.len());
        }
    }

    // SAFETY: `_exit` is async-signal-safe. The status follows the shell convention for death by a
    // signal: 128 plus the signal's number.
    unsafe { libc::_exit(128 + signal) }
}

fn send_snapshot(snapshot: &Snapshot) {
    let mut buffer = [0; 80];
    let Some(head) = wire::snapshot_frame_head(snapshot, &mut buffer) else {
        return;
    };
    write_to_node(head.as_ptr().cast(), head.len());

    // Send zeroes for each unreadable page, because the message has a fixed length. The pages
    // beyond the stack's end are unreadable. After a stack overflow, the first pages are too.
    for offset in (0..SNAPSHOT_STACK_BYTES as u64).step_by(PAGE_BYTES) {
        let page = snapshot.stack_address.wrapping_add(offset) as *const c_void;
        if !write_to_node(page, PAGE_BYTES) {
            write_to_node(ZERO_PAGE.as_ptr().cast(), PAGE_BYTES);
        }
    }
}

/// Writes to the socket that leads to the node, which is this process's standard input. Returns
/// whether that succeeded. The socket is blocking and all signals are masked, so this writes
/// everything or nothing.
fn write_to_node(source: *const c_void, length: usize) -> bool {
    // SAFETY: only the kernel reads `source`, and it refuses an unreadable address.
    unsafe { libc::write(libc::STDIN_FILENO, source, length) > 0 }
}

/// Returns the program counter, the stack pointer, the frame pointer and the link register. x86-64
/// has no link register, so the last value is 0.
#[cfg(target_arch = "x86_64")]
fn registers(context: &libc::mcontext_t) -> [u64; 4] {
    let read_register = |index: c_int| {
        context
            .gregs
            .get(index.cast_unsigned() as usize)
            .map_or(0, |register| register.cast_unsigned())
    };
    [
        read_register(libc::REG_RIP),
        read_register(libc::REG_RSP),
        read_register(libc::REG_RBP),
        0,
    ]
}

#[cfg(target_arch = "aarch64")]
fn registers(context: &libc::mcontext_t) -> [u64; 4] {
    let [.., frame_pointer, link_register] = context.regs;
    [context.pc, context.sp, frame_pointer, link_register]
}
