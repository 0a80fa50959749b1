//! Fault injection that makes the process or a part of it fail, to test crash reporting and
//! failover.
//!
//! Each node polls a fault-injection file, whose keywords select the failures. `KEYWORD@NODE`
//! applies to one node, and `KEYWORD` applies to every node that reads the file.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use parking_lot::Mutex;

use super::keywords_for;
use crate::worker;
use ringfort_base::cgroup::MemoryCgroup;
use ringfort_base::id::NodeId;
use ringfort_base::{exit, memory};

/// The number of tasks that the `deadlock` keyword blocks. The async runtime has fewer threads than
/// this, so every thread blocks.
const BLOCKED_TASK_COUNT: usize = 1024;
/// The size of each allocation for the `oom` keyword.
const ALLOCATION_BYTES: usize = 4 * 1024 * 1024;

static PANIC_IN_REQUEST: AtomicBool = AtomicBool::new(false);
static PANIC_IN_BODY: AtomicBool = AtomicBool::new(false);
static PANIC_IN_BODY_PRODUCER: AtomicBool = AtomicBool::new(false);
static DEADLOCK_MUTEX: Mutex<()> = Mutex::new(());

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum InjectedFailure {
    PanicRequest,
    /// Panics while a response body is being sent.
    PanicBody,
    /// Panics in the task that produces a response body or forwards a request body.
    PanicFeed,
    PanicTask,
    Abort,
    Segv,
    Deadlock,
    Exit1,
    Oom,
    /// Exits with status 1, and does so again after every restart, which causes a crash loop.
    Loop,
}

const FAILURES_BY_KEYWORD: [(&str, InjectedFailure); 10] = [
    ("panic-request", InjectedFailure::PanicRequest),
    ("panic-body", InjectedFailure::PanicBody),
    ("panic-feed", InjectedFailure::PanicFeed),
    ("panic-task", InjectedFailure::PanicTask),
    ("abort", InjectedFailure::Abort),
    ("segv", InjectedFailure::Segv),
    ("deadlock", InjectedFailure::Deadlock),
    ("exit1", InjectedFailure::Exit1),
    ("oom", InjectedFailure::Oom),
    ("exit1-always", InjectedFailure::Loop),
];

/// Triggers each failure once, when its keyword appears in the fault-injection file.
pub(super) struct FailureTrigger {
    node: NodeId,
    /// The failures that the file named at the last poll.
    last_seen_failures: BTreeSet<InjectedFailure>,
}

impl FailureTrigger {
    /// Ignores the keywords that are already in the file, because they were meant for the previous
    /// process. Only `exit1-always` still triggers.
    pub(super) fn new(file_text: &str, node: NodeId) -> Self {
        let mut last_seen_failures = named_failures(file_text, node);
        last_seen_failures.remove(&InjectedFailure::Loop);
        Self {
            node,
            last_seen_failures,
        }
    }

    /// Triggers each failure whose keyword was added to the file since the last call.
    pub(super) fn trigger_new(&mut self, file_text: &str) {
        let current_failures = named_failures(file_text, self.node);
        for failure in current_failures.difference(&self.last_seen_failures) {
            cause_failure(*failure);
        }
        self.last_seen_failures = current_failures;
    }
}

fn named_failures(file_text: &str, node: NodeId) -> BTreeSet<InjectedFailure> {
    keywords_for(node, file_text)
        .split_whitespace()
        .filter_map(|word| FAILURES_BY_KEYWORD.iter().find(|(name, _)| *name == word))
        .map(|(_, failure)| *failure)
        .collect()
}

/// Called when a request begins. Panics once after `panic-request` is injected.
#[expect(clippy::panic, reason = "a drill: this is what it is for")]
pub fn maybe_panic_in_request() {
    if take_flag(&PANIC_IN_REQUEST) {
        panic!("a drill made this request panic");
    }
}

/// Called when a chunk of a response body is sent. Panics once after `panic-body` is injected.
#[expect(clippy::panic, reason = "a drill: this is what it is for")]
pub fn maybe_panic_in_body() {
    if take_flag(&PANIC_IN_BODY) {
        panic!("a drill made this body panic");
    }
}

/// Called by the task that produces or forwards a body, for each chunk. Panics once after
/// `panic-feed` is injected.
#[expect(clippy::panic, reason = "a drill: this is what it is for")]
pub fn maybe_panic_in_body_producer() {
    if take_flag(&PANIC_IN_BODY_PRODUCER) {
        panic!("a drill made this feed panic");
    }
}

/// Clears the flag, and returns whether it was set. The load before the swap avoids a write in the
/// usual case, in which the flag is clear.
fn take_flag(flag: &AtomicBool) -> bool {
    flag.load(Ordering::Relaxed) && flag.swap(false, Ordering::SeqCst)
}

#[expect(clippy::panic, reason = "a drill: this is what it is for")]
fn cause_failure(failure: InjectedFailure) {
    tracing::warn!(?failure, "a drill makes this node fail");
    match failure {
        InjectedFailure::PanicRequest => PANIC_IN_REQUEST.store(true, Ordering::SeqCst),
        InjectedFailure::PanicBody => PANIC_IN_BODY.store(true, Ordering::SeqCst),
        InjectedFailure::PanicFeed => PANIC_IN_BODY_PRODUCER.store(true, Ordering::SeqCst),
        InjectedFailure::PanicTask => drop(worker::spawn("drilled task", async {
            panic!("a drill made this task panic")
        })),
        InjectedFailure::Abort => std::process::abort(),
        InjectedFailure::Segv => memory::segfault(),
        InjectedFailure::Deadlock => block_all_threads(),
        InjectedFailure::Exit1 | InjectedFailure::Loop => exit::die_for_injected_fault(),
        InjectedFailure::Oom => exhaust_memory(),
    }
}

/// Blocks all threads of the runtime on a lock that is never released.
fn block_all_threads() {
    let holder_thread = thread::Builder::new().name("drill".to_owned()).spawn(|| {
        let _held = DEADLOCK_MUTEX.lock();
        loop {
            thread::park();
        }
    });
    if holder_thread.is_err() {
        return;
    }

    // Each task locks in a loop, because it may run before `holder_thread` has taken the lock.
    for _ in 0..BLOCKED_TASK_COUNT {
        worker::spawn("drilled lock", async {
            loop {
                drop(DEADLOCK_MUTEX.lock());
                tokio::task::yield_now().await;
            }
        });
    }
}

/// Allocates until the kernel kills the process, but only in a cgroup with a memory limit.
fn exhaust_memory() {
    if MemoryCgroup::of_this_process()
        .and_then(|cgroup| cgroup.limit_bytes())
        .is_none()
    {
        tracing::error!(
            "a drill would take all memory of this machine: put this node into a control group with a limit first"
        );
        return;
    }
    let allocating_thread = thread::Builder::new().name("drill".to_owned()).spawn(|| {
        let mut allocations = Vec::new();
        loop {
            // Fill with non-zero bytes. Zeroed pages would never be written, and so would take no
            // physical memory.
            allocations.push(vec![1_u8; ALLOCATION_BYTES]);
            std::hint::black_box(&allocations);
        }
    });
    drop(allocating_thread);
}

#[cfg(test)]
mod tests {
    use super::{FailureTrigger, InjectedFailure, named_failures};
    use ringfort_base::id::NodeId;

    #[test]
    fn only_the_named_node_fails_and_keywords_present_at_start_are_ignored() {
        let failures_in = |file_text| {
            named_failures(file_text, NodeId(2))
                .into_iter()
                .collect::<Vec<_>>()
        };
        assert_eq!(
            failures_in("bulk abort@2 segv@1 loss=5 oom nonsense@2"),
            [InjectedFailure::Abort, InjectedFailure::Oom]
        );
        assert_eq!(failures_in("abort@22 abort@ @2"), []);
        let trigger_at_start = FailureTrigger::new("abort@2 exit1-always@2", NodeId(2));
        assert!(
            trigger_at_start
                .last_seen_failures
                .contains(&InjectedFailure::Abort)
        );
        assert!(
            !trigger_at_start
                .last_seen_failures
                .contains(&InjectedFailure::Loop)
        );
    }
}
