//! The program's allocator, and how to return its free memory to the operating system (ADR 9).
#![expect(unsafe_code, reason = "calls into the allocator that the whole program is linked with")]

use std::alloc::{GlobalAlloc, Layout};
use std::cell::Cell;
use std::sync::atomic::{AtomicU64, Ordering};

use libmimalloc_sys as mimalloc;

/// mimalloc aligns every block of at least this size to it (`MI_MAX_ALIGN_SIZE`).
const ALIGNED: usize = 16;

/// Requests an alignment from mimalloc only if it would not provide it anyway. Aligned allocations are slower and may
/// be larger.
struct Mimalloc;

#[global_allocator]
static ALLOCATOR: Mimalloc = Mimalloc;

fn is_plain(layout: Layout) -> bool {
    layout.align() <= ALIGNED && layout.align() <= layout.size()
}

// SAFETY: mimalloc meets the allocator contract: blocks do not overlap and have the requested size and alignment, and
// null means out of memory. `mi_free` frees blocks of every kind.
unsafe impl GlobalAlloc for Mimalloc {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: mimalloc accepts any size, and any power of two as the alignment.
        unsafe {
            if is_plain(layout) {
                mimalloc::mi_malloc(layout.size()).cast()
            } else {
                mimalloc::mi_malloc_aligned(layout.size(), layout.align()).cast()
            }
        }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: as above.
        unsafe {
            if is_plain(layout) {
                mimalloc::mi_zalloc(layout.size()).cast()
            } else {
                mimalloc::mi_zalloc_aligned(layout.size(), layout.align()).cast()
            }
        }
    }

    unsafe fn dealloc(&self, block: *mut u8, _layout: Layout) {
        // SAFETY: the caller passes a block from this allocator.
        unsafe { mimalloc::mi_free(block.cast()) }
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        // SAFETY: the caller passes a block from this allocator.
        unsafe {
            if layout.align() <= ALIGNED && layout.align() <= size {
                mimalloc::mi_realloc(block.cast(), size).cast()
            } else {
                mimalloc::mi_realloc_aligned(block.cast(), size, layout.align()).cast()
            }
        }
    }
}

/// How often [`give_back`] was called.
static ROUND: AtomicU64 = AtomicU64::new(0);

/// Returns free memory to the operating system. It takes a few milliseconds, so call it when idle.
pub fn give_back() {
    ROUND.fetch_add(1, Ordering::Relaxed);
    join_give_back();
}

/// Does this thread's part of the last [`give_back`], once: mimalloc frees the pages of a thread only on that thread.
pub fn join_give_back() {
    thread_local! {
        static JOINED: Cell<u64> = const { Cell::new(0) };
    }
    let round = ROUND.load(Ordering::Relaxed);
    if JOINED.replace(round) == round {
        return;
    }
    unsafe extern "C" {
        fn mi_collect(force: bool);
    }
    // SAFETY: `mi_collect` takes no pointers, is thread-safe, and releases only what holds no allocation.
    unsafe { mi_collect(true) };
}
