//! The program's allocator, and how to return its free memory to the operating system (ADR 9).
#![expect(
    unsafe_code,
    reason = "calls into the allocator that the whole program is linked with"
)]

use std::cell::Cell;
use std::ffi::CStr;
use std::ptr::null_mut;
use std::sync::atomic::{AtomicU64, Ordering};

#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// The environment variable that tunes the allocator of a worker, and its value.
pub fn settings() -> (&'static str, String) {
    // Each arena keeps free space of its own, and jemalloc would make four for each core.
    let arenas = std::thread::available_parallelism().map_or(1, |cores| cores.get().div_ceil(2));
    (
        "_RJEM_MALLOC_CONF",
        format!("narenas:{arenas},dirty_decay_ms:2000,thp:never"),
    )
}

/// Frees the unused pages of all arenas. The index 4096 is `MALLCTL_ARENAS_ALL`.
const PURGE: &CStr = c"arena.4096.purge";
/// Returns the calling thread's cached blocks to their arenas.
const FLUSH: &CStr = c"thread.tcache.flush";

/// How often [`give_back`] was called.
static RELEASE_ROUND: AtomicU64 = AtomicU64::new(0);

/// Returns free memory to the operating system. It takes a few milliseconds, so call it when idle.
pub fn give_back() {
    RELEASE_ROUND.fetch_add(1, Ordering::Relaxed);
    join_give_back();
}

/// Does this thread's part of the last [`give_back`], unless it has done so already. Each thread
/// must call this itself, because no other can empty its cache.
pub fn join_give_back() {
    thread_local! {
        static LAST_JOINED_ROUND: Cell<u64> = const { Cell::new(0) };
    }

    let round = RELEASE_ROUND.load(Ordering::Relaxed);
    if LAST_JOINED_ROUND.replace(round) == round {
        return;
    }

    // After a failure the memory stays until the allocator frees it by itself.
    let _statuses = [FLUSH, PURGE].map(run_control);
}

/// Runs a jemalloc control that takes no value. Returns 0, or an error number.
fn run_control(control: &CStr) -> i32 {
    // SAFETY: the name ends with a NUL, `mallctl` is thread-safe, and with null pointers it reads
    // and writes no value.
    unsafe { tikv_jemalloc_sys::mallctl(control.as_ptr(), null_mut(), null_mut(), null_mut(), 0) }
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_allocator_knows_our_controls() {
        assert_eq!([super::FLUSH, super::PURGE].map(super::run_control), [0, 0]);
    }
}
