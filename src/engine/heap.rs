//! The allocator that counts and limits JavaScript's memory, and the other unsafe calls into
//! QuickJS. The built-in limit of QuickJS is not used, because the app can catch its error and it
//! leaves no memory for a stack trace.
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

/// Headroom above the limit, so that the interrupt can arrive and the other calls can finish.
const HEADROOM_BYTES: usize = 32 << 20;
/// Near the limit, the heap grows by at least this much between two collections.
const COLLECTION_STEP_BYTES: usize = 2 << 20;

pub(crate) struct Heap {
    bytes: usize,
    /// The smallest heap size since the last request for a garbage collection.
    floor_bytes: usize,
    collector: GcTrigger,
    /// Set when an allocation crosses the limit or is refused.
    overflowed: Rc<Cell<bool>>,
}

/// Lets the allocator trigger a garbage collection. By itself QuickJS waits for 1.5 times the live
/// size, which may exceed the limit.
#[derive(Clone, Default)]
pub(crate) struct GcTrigger(Rc<Cell<Option<NonNull<qjs::JSRuntime>>>>);

impl GcTrigger {
    /// Attaches the trigger to the runtime of `ctx`. That must be the runtime that allocates from
    /// the heap that holds this trigger.
    pub(crate) fn attach(&self, ctx: &Ctx<'_>) {
        // SAFETY: the context is alive.
        self.0.set(NonNull::new(unsafe {
            qjs::JS_GetRuntime(ctx.as_raw().as_ptr())
        }));
    }

    /// Requests a collection, which runs before the next object is created.
    fn request(&self) {
        if let Some(runtime) = self.0.get() {
            // SAFETY: the runtime is alive, because it is allocating. The call only sets a field.
            unsafe { qjs::JS_SetGCThreshold(runtime.as_ptr(), 0) };
        }
    }
}

impl Heap {
    pub(crate) fn new(overflowed: Rc<Cell<bool>>, collector: GcTrigger) -> Self {
        Self {
            bytes: 0,
            floor_bytes: 0,
            collector,
            overflowed,
        }
    }

    /// Accounts for a block that changes from `old_bytes` to `new_bytes`, and allocates it unless
    /// the headroom is used up. `allocate` must return null, or a block of [`RustAllocator`] that
    /// replaces one of `old_bytes`.
    fn resize(
        &mut self,
        old_bytes: usize,
        new_bytes: usize,
        allocate: impl FnOnce() -> *mut u8,
    ) -> *mut u8 {
        let total_bytes = (self.bytes - old_bytes).saturating_add(new_bytes);

        // Request a collection when the heap has grown halfway from its floor to the limit.
        self.floor_bytes = self.floor_bytes.min(self.bytes);
        let collection_threshold = self
            .floor_bytes
            .midpoint(HEAP_BYTES_MAX)
            .max(self.floor_bytes + COLLECTION_STEP_BYTES);
        if total_bytes > collection_threshold {
            self.floor_bytes = total_bytes;
            self.collector.request();
        }

        let is_refused = total_bytes > HEAP_BYTES_MAX + HEADROOM_BYTES;
        if is_refused || (self.bytes..total_bytes).contains(&HEAP_BYTES_MAX) {
            self.overflowed.set(true);
        }

        let block = if is_refused { null_mut() } else { allocate() };
        if !block.is_null() {
            // SAFETY: `allocate` returned the block, so it comes from `RustAllocator`.
            self.bytes = self.bytes - old_bytes + unsafe { RustAllocator::usable_size(block) };
        }
        block
    }
}

// SAFETY: each method returns null, or passes its arguments to `RustAllocator` and returns its
// result.
unsafe impl Allocator for Heap {
    fn alloc(&mut self, size: usize) -> *mut u8 {
        self.resize(0, size, || RustAllocator.alloc(size))
    }

    fn calloc(&mut self, count: usize, size: usize) -> *mut u8 {
        self.resize(0, count.saturating_mul(size), || {
            RustAllocator.calloc(count, size)
        })
    }

    unsafe fn dealloc(&mut self, block: *mut u8) {
        unsafe {
            self.bytes -= RustAllocator::usable_size(block);
            RustAllocator.dealloc(block);
        }
    }

    unsafe fn realloc(&mut self, block: *mut u8, size: usize) -> *mut u8 {
        if block.is_null() {
            return self.alloc(size);
        }
        unsafe {
            self.resize(RustAllocator::usable_size(block), size, || {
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
