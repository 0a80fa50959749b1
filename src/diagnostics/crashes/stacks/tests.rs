//! Tests the backtraces of real faults (a stack overflow and a bus error), and the thread order in
//! the backtrace of a hang.

use std::hint::black_box;
use std::os::unix::process::ExitStatusExt;
use std::process::Command;
use std::sync::atomic::Ordering;

use procfs::process::ProcState;

use super::{
    Backtrace, RUNTIME_THREAD_NAME, STACK_BUFFER_FD_ENV, StackBuffer, Thread, describe_hang,
    install_handlers,
};
use ringfort_base::memory;

/// Runs the current test again in a child process, which calls `fault`. Returns the signal that
/// ended the child, and the child's backtrace.
fn crash_in_child_process(fault: fn()) -> (i32, Backtrace) {
    if std::env::var_os(STACK_BUFFER_FD_ENV).is_some() {
        install_handlers().unwrap();
        std::thread::Builder::new()
            .name("victim".to_owned())
            .spawn(fault)
            .unwrap()
            .join()
            .unwrap();
        panic!("the child survived its fault");
    }

    let dir = tempfile::tempdir().unwrap();
    let mut child = Command::new(std::env::current_exe().unwrap());
    child
        .args(["--exact", std::thread::current().name().unwrap()])
        .current_dir(&dir);
    let buffer = StackBuffer::create().unwrap();
    let output = buffer
        .share_with_child(|descriptor| child.env(STACK_BUFFER_FD_ENV, descriptor).output())
        .unwrap();

    let signal = output
        .status
        .signal()
        .unwrap_or_else(|| panic!("{output:?}"));
    (signal, buffer.backtrace_after_signal(signal).unwrap())
}

#[test]
fn stack_overflow_aborts_and_its_backtrace_shows_the_recursion() {
    #[inline(never)]
    fn recurse() {
        let frame = black_box([0_u8; 512]);
        if black_box(true) {
            recurse();
        }
        black_box(&frame);
    }

    let (signal, Backtrace { thread, lines, .. }) = crash_in_child_process(recurse);
    assert_eq!(
        (signal, thread.as_deref()),
        (libc::SIGABRT, Some("victim (stack overflow)"))
    );
    assert!(
        lines
            .iter()
            .filter(|line| line.ends_with("::recurse"))
            .count()
            > 40,
        "{lines:#?}"
    );
}

#[test]
fn backtrace_of_a_bus_error_shows_the_faulting_function() {
    #[inline(never)]
    fn read_truncated_file() {
        let file = tempfile::tempfile().unwrap();
        file.set_len(4096).unwrap();
        let mapped = memory::map_shared_words(&file, 1).unwrap();
        file.set_len(0).unwrap();
        black_box(mapped[0].load(Ordering::SeqCst));
    }

    let (signal, Backtrace { thread, lines, .. }) = crash_in_child_process(read_truncated_file);
    assert_eq!((signal, thread.as_deref()), (libc::SIGBUS, Some("victim")));
    assert!(
        lines[..3]
            .iter()
            .any(|line| line.ends_with("::read_truncated_file")),
        "{lines:#?}"
    );
}

fn hang_backtrace(threads: &[(&str, ProcState, &[&str])]) -> Backtrace {
    let threads = threads.iter().map(|&(name, state, functions)| {
        (
            Thread {
                id: 1,
                name: name.to_owned(),
                state,
            },
            functions.iter().map(ToString::to_string).collect(),
        )
    });
    let threads: Vec<(Thread, Vec<String>)> = threads.collect();
    describe_hang(
        threads
            .iter()
            .map(|(thread, functions)| (thread, functions.as_slice()))
            .collect(),
    )
}

#[test]
fn a_spinning_thread_precedes_blocked_and_idle_ones() {
    let backtrace = hang_backtrace(&[
        (RUNTIME_THREAD_NAME, ProcState::Sleeping, &["tokio::park"]),
        ("compactor", ProcState::Running, &["ringfort::merge"]),
        (
            RUNTIME_THREAD_NAME,
            ProcState::Sleeping,
            &["ringfort::lock"],
        ),
        (RUNTIME_THREAD_NAME, ProcState::Running, &["ringfort::spin"]),
        (
            RUNTIME_THREAD_NAME,
            ProcState::Sleeping,
            &["ringfort::lock"],
        ),
    ]);

    let expected = [
        "0: ringfort::spin",
        "thread worker (2 threads):",
        "0: ringfort::lock",
        "thread compactor:",
        "0: ringfort::merge",
        "thread worker:",
        "0: tokio::park",
    ];
    assert_eq!(backtrace.lines, expected);
}

#[test]
fn thread_that_waits_for_a_disk_precedes_an_idle_thread() {
    let backtrace = hang_backtrace(&[
        ("log", ProcState::Sleeping, &["ringfort::wait"]),
        (RUNTIME_THREAD_NAME, ProcState::Waiting, &[]),
    ]);

    assert_eq!(backtrace.thread.as_deref(), Some(RUNTIME_THREAD_NAME));
    assert!(
        backtrace.lines[0].starts_with("no stack: "),
        "{backtrace:#?}"
    );
}
