//! Sets jemalloc as the program's allocator, and releases jemalloc's free memory to the operating
//! system. See `docs/internals/adr/0009-memory.md`.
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

/// Returns the name and value of the environment variable that tunes jemalloc in a child process.
pub fn tuning_env_var() -> (&'static str, String) {
    // Use few arenas, because each arena retains its own free memory. By default jemalloc creates
    // four for each core.
    let arena_count =
        std::thread::available_parallelism().map_or(1, |cores| cores.get().div_ceil(2));
    (
        "_RJEM_MALLOC_CONF",
        format!("narenas:{arena_count},dirty_decay_ms:2000,thp:never"),
    )
}

/// Frees the unused pages of all arenas. The index 4096 is `MALLCTL_ARENAS_ALL`.
const PURGE_ARENAS: &CStr = c"arena.4096.purge";
/// Returns the calling thread's cached blocks to their arenas.
const FLUSH_THREAD_CACHE: &CStr = c"thread.tcache.flush";

/// How many times [`release_free_memory`] has been called.
static FLUSH_REQUEST_COUNT: AtomicU64 = AtomicU64::new(0);

/// Returns free memory to the operating system. It takes a few milliseconds, so call it when idle.
pub fn release_free_memory() {
    FLUSH_REQUEST_COUNT.fetch_add(1, Ordering::Relaxed);
    flush_thread_cache_if_requested();
}

/// If [`release_free_memory`] was called since this thread's last flush, flushes the thread's
/// allocator cache and purges the arenas. Each thread must call this function, because a thread can
/// flush only its own cache.
pub fn flush_thread_cache_if_requested() {
    thread_local! {
        static HANDLED_REQUEST_COUNT: Cell<u64> = const { Cell::new(0) };
    }

    let request_count = FLUSH_REQUEST_COUNT.load(Ordering::Relaxed);
    if HANDLED_REQUEST_COUNT.replace(request_count) == request_count {
        return;
    }

    // Failures are ignored, because the allocator later frees the memory by itself.
    let _statuses = [FLUSH_THREAD_CACHE, PURGE_ARENAS].map(run_mallctl);
}

/// Runs a jemalloc control that takes no value. Returns 0, or an error number.
fn run_mallctl(control: &CStr) -> i32 {
    // SAFETY: the name ends with a NUL, `mallctl` is thread-safe, and with null pointers it reads
    // and writes no value.
    unsafe { tikv_jemalloc_sys::mallctl(control.as_ptr(), null_mut(), null_mut(), null_mut(), 0) }
}

#[cfg(test)]
mod tests {
    #[test]
    fn jemalloc_accepts_the_flush_and_purge_controls() {
        assert_eq!(
            [super::FLUSH_THREAD_CACHE, super::PURGE_ARENAS].map(super::run_mallctl),
            [0, 0]
        );
    }
}
