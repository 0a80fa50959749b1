//! The sandbox of the JavaScript engine process. A seccomp filter lets the process use only memory,
//! clocks, randomness, and the socket to its parent process (the node). See
//! `docs/internals/adr/0038-apps.md`.
#![expect(
    unsafe_code,
    reason = "system calls that no safe wrapper offers under our systemd unit"
)]

use std::collections::BTreeMap;
use std::io;
use std::os::unix::net::UnixDatagram;
use std::time::Duration;

use seccompiler::{
    BackendError, BpfProgram, SeccompAction, SeccompCmpArgLen, SeccompCmpOp, SeccompCondition,
    SeccompFilter, SeccompRule,
};

use crate::signals;

/// File descriptors from 3 to just below this number are closed at startup. The few descriptors
/// that this process inherits from the node all have low numbers.
const INHERITED_FD_MAX: i32 = 256;

/// The system calls that are allowed with any arguments.
const ALLOWED_SYSCALLS: &[libc::c_long] = &[
    libc::SYS_brk,
    libc::SYS_clock_gettime,
    libc::SYS_exit_group,
    libc::SYS_futex,
    libc::SYS_getrandom,
    libc::SYS_gettimeofday,
    libc::SYS_madvise,
    libc::SYS_mremap,
    libc::SYS_munmap,
    libc::SYS_ppoll,
    libc::SYS_restart_syscall,
    libc::SYS_rt_sigprocmask,
    libc::SYS_rt_sigreturn,
    libc::SYS_setitimer,
];

/// Installs the seccomp filter, and verifies that opening files and sockets then fails.
pub(crate) fn enter() -> io::Result<()> {
    // When memory runs out, the kernel should kill this process and not the node. The write fails
    // if `/proc` is unavailable, which is harmless.
    let _write_result = std::fs::write("/proc/self/oom_score_adj", "1000");

    signals::install_handler()?;

    let program = build_filter().map_err(io::Error::other)?;
    let len = program.len().try_into().map_err(io::Error::other)?;
    let filter = libc::sock_fprog {
        len,
        filter: program.as_ptr().cast_mut().cast(),
    };

    // SAFETY: the process has one thread and owns no descriptor yet. The kernel only reads the
    // filter, whose instructions have the layout of `sock_filter`.
    let is_installed = unsafe {
        for descriptor in 3..INHERITED_FD_MAX {
            libc::close(descriptor);
        }
        // Ignore these signals. A shutdown sends them to every process of the service, but the node
        // still needs its engine to finish the last requests.
        for signal in [libc::SIGHUP, libc::SIGINT, libc::SIGTERM] {
            libc::signal(signal, libc::SIG_IGN);
        }
        // Use `prctl`, because the systemd unit forbids the `seccomp` system call that
        // `seccompiler` would use.
        libc::prctl(
            libc::PR_SET_NO_NEW_PRIVS,
            1_usize,
            0_usize,
            0_usize,
            0_usize,
        ) == 0
            && libc::prctl(
                libc::PR_SET_SECCOMP,
                libc::SECCOMP_MODE_FILTER as usize,
                &raw const filter,
            ) == 0
    };
    if !is_installed {
        return Err(io::Error::last_os_error());
    }

    if std::fs::File::open("/").is_ok() || UnixDatagram::unbound().is_ok() {
        return Err(io::Error::other("the filter has no effect"));
    }
    Ok(())
}

fn build_filter() -> Result<BpfProgram, BackendError> {
    let masked_argument_equals = |argument_index, mask: i32, value: i32| {
        let comparison = SeccompCmpOp::MaskedEq(mask.cast_unsigned().into());
        SeccompCondition::new(
            argument_index,
            SeccompCmpArgLen::Dword,
            comparison,
            value.cast_unsigned().into(),
        )
    };
    let node_socket_only =
        SeccompRule::new(vec![masked_argument_equals(0, -1, libc::STDIN_FILENO)?])?;
    let anonymous_non_executable = SeccompRule::new(vec![
        masked_argument_equals(2, libc::PROT_EXEC, 0)?,
        masked_argument_equals(3, libc::MAP_ANONYMOUS, libc::MAP_ANONYMOUS)?,
    ])?;

    let mut rules: BTreeMap<_, _> = ALLOWED_SYSCALLS
        .iter()
        .map(|syscall| (*syscall, Vec::new()))
        .collect();
    rules.insert(libc::SYS_read, vec![node_socket_only.clone()]);
    rules.insert(libc::SYS_write, vec![node_socket_only]);
    rules.insert(libc::SYS_mmap, vec![anonymous_non_executable]);

    let deny_action = SeccompAction::Errno(libc::EPERM.cast_unsigned());
    SeccompFilter::new(
        rules,
        deny_action,
        SeccompAction::Allow,
        std::env::consts::ARCH.try_into()?,
    )?
    .try_into()
}

/// Arms a watchdog that ends this process after a further `cpu_time` of CPU time. Calling this
/// again resets the watchdog. The watchdog is the only way to stop a built-in function that never
/// calls QuickJS's interrupt handler.
pub(crate) fn arm_cpu_watchdog(cpu_time: Duration) {
    let timer = libc::itimerval {
        it_interval: libc::timeval {
            tv_sec: 0,
            tv_usec: 0,
        },
        it_value: libc::timeval {
            tv_sec: cpu_time.as_secs().cast_signed(),
            tv_usec: cpu_time.subsec_micros().into(),
        },
    };
    // SAFETY: the kernel only reads `timer`, and accepts null for the old value. If the call fails,
    // the node's own deadline still ends the process.
    unsafe {
        libc::syscall(
            libc::SYS_setitimer,
            libc::ITIMER_PROF,
            &raw const timer,
            std::ptr::null_mut::<libc::itimerval>(),
        )
    };
}
