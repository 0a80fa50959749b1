//! An allocator that counts and limits JavaScript's memory. This module also contains all other
//! unsafe calls into QuickJS.
//!
//! QuickJS's own memory limit is not used, because the app could catch the resulting error, and no
//! memory would be left for a stack trace.
#![expect(
    unsafe_code,
    reason = "rquickjs has no safe API for its allocator, array bytes and two setters"
)]

use std::cell::Cell;
use std::ptr::{NonNull, null_mut};
use std::rc::Rc;

use rquickjs::allocator::{Allocator, RustAllocator};
use rquickjs::{Ctx, Object, TypedArray, qjs};

use crate::wire::HEAP_BYTES_MAX;

/// Extra memory above `HEAP_BYTES_MAX`. It allows the app call that exceeded the limit to be
/// interrupted, and the other calls to finish.
const HEADROOM_BYTES: usize = 32 << 20;
/// The minimum growth of the heap between two requests for a garbage collection. It matters only
/// near the heap limit.
const GC_GROWTH_BYTES_MIN: usize = 2 << 20;

pub(crate) struct Heap {
    used_bytes: usize,
    /// The smallest heap size since the last request for a garbage collection.
    low_water_bytes: usize,
    gc_trigger: GcTrigger,
    /// Set when an allocation crosses the limit or is refused.
    overflowed: Rc<Cell<bool>>,
}

/// Lets the allocator trigger a garbage collection. By itself, QuickJS collects only when the heap
/// has grown to 1.5 times its size after the last collection. That threshold can exceed the heap
/// limit, so the heap could overflow while it is full of garbage.
#[derive(Clone, Default)]
pub(crate) struct GcTrigger(Rc<Cell<Option<NonNull<qjs::JSRuntime>>>>);

impl GcTrigger {
    /// Attaches the trigger to the runtime of `ctx`. That runtime must allocate from the [`Heap`]
    /// that holds this trigger.
    pub(crate) fn attach(&self, ctx: &Ctx<'_>) {
        // SAFETY: the context is alive.
        self.0.set(NonNull::new(unsafe {
            qjs::JS_GetRuntime(ctx.as_raw().as_ptr())
        }));
    }

    /// Requests a collection, which runs before the next object is created.
    fn request_collection(&self) {
        if let Some(runtime) = self.0.get() {
            // SAFETY: the runtime is alive, because it is allocating. The call only sets a field.
            unsafe { qjs::JS_SetGCThreshold(runtime.as_ptr(), 0) };
        }
    }
}

impl Heap {
    pub(crate) fn new(overflowed: Rc<Cell<bool>>, gc_trigger: GcTrigger) -> Self {
        Self {
            used_bytes: 0,
            low_water_bytes: 0,
            gc_trigger,
            overflowed,
        }
    }

    /// Calls `allocate` to resize a block from `old_bytes` to `new_bytes`, and counts the change.
    /// Returns null if the heap would exceed its limit plus [`HEADROOM_BYTES`]. `allocate` must
    /// return null, or a block from [`RustAllocator`] that replaces the old block.
    fn allocate_within_limit(
        &mut self,
        old_bytes: usize,
        new_bytes: usize,
        allocate: impl FnOnce() -> *mut u8,
    ) -> *mut u8 {
        let total_bytes = (self.used_bytes - old_bytes).saturating_add(new_bytes);

        // Request a collection when the heap has grown halfway from its low-water mark to the
        // limit.
        self.low_water_bytes = self.low_water_bytes.min(self.used_bytes);
        let collection_threshold = self
            .low_water_bytes
            .midpoint(HEAP_BYTES_MAX)
            .max(self.low_water_bytes + GC_GROWTH_BYTES_MIN);
        if total_bytes > collection_threshold {
            self.low_water_bytes = total_bytes;
            self.gc_trigger.request_collection();
        }

        let is_refused = total_bytes > HEAP_BYTES_MAX + HEADROOM_BYTES;
        if is_refused || (self.used_bytes..total_bytes).contains(&HEAP_BYTES_MAX) {
            self.overflowed.set(true);
        }

        let block = if is_refused { null_mut() } else { allocate() };
        if !block.is_null() {
            // SAFETY: `allocate` returned the block, so it comes from `RustAllocator`.
            self.used_bytes =
                self.used_bytes - old_bytes + unsafe { RustAllocator::usable_size(block) };
        }
        block
    }
}

// SAFETY: each method returns null, or passes its arguments to `RustAllocator` and returns its
// result.
unsafe impl Allocator for Heap {
    fn alloc(&mut self, size: usize) -> *mut u8 {
        self.allocate_within_limit(0, size, || RustAllocator.alloc(size))
    }

    fn calloc(&mut self, count: usize, size: usize) -> *mut u8 {
        self.allocate_within_limit(0, count.saturating_mul(size), || {
            RustAllocator.calloc(count, size)
        })
    }

    unsafe fn dealloc(&mut self, block: *mut u8) {
        unsafe {
            self.used_bytes -= RustAllocator::usable_size(block);
            RustAllocator.dealloc(block);
        }
    }

    unsafe fn realloc(&mut self, block: *mut u8, size: usize) -> *mut u8 {
        if block.is_null() {
            return self.alloc(size);
        }
        unsafe {
            self.allocate_within_limit(RustAllocator::usable_size(block), size, || {
                RustAllocator.realloc(block, size)
            })
        }
    }

    unsafe fn usable_size(block: *mut u8) -> usize {
        unsafe { RustAllocator::usable_size(block) }
    }
}

/// Copies an array's bytes. A detached array yields no bytes.
pub(crate) fn copy_bytes(array: &TypedArray<'_, u8>) -> Vec<u8> {
    // SAFETY: no JavaScript runs while the slice exists.
    unsafe { array.as_bytes() }.unwrap_or_default().to_vec()
}

/// Makes an object falsy and gives it the type "undefined", like a browser's `document.all`.
pub(crate) fn make_undetectable(object: Object<'_>) {
    // SAFETY: the context and the object are alive, and the call only sets a flag.
    unsafe { qjs::JS_SetIsHTMLDDA(object.ctx().as_raw().as_ptr(), object.as_raw()) };
}
