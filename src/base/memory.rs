//! Maps memory that processes share, and takes over file descriptors inherited from the parent
//! process. In this crate, only this file and `allocator.rs` contain `unsafe`.
#![expect(
    unsafe_code,
    reason = "calls into the C library that the whole program is linked with"
)]

use std::ffi::{c_int, c_void};
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd};
use std::sync::atomic::AtomicU64;

use rustix::fs::SealFlags;
use rustix::net::{AddressFamily, SocketType, sockopt};
use rustix::process::Signal;

/// Ignores `SIGXFSZ`, so that a write beyond the file size limit fails instead of silently killing
/// the process. Children inherit this. Call it once, before the process has threads.
pub fn ignore_sigxfsz() {
    /// `SIG_IGN` of `signal.h`.
    const SIG_IGN_HANDLER: usize = 1;
    unsafe extern "C" {
        fn signal(number: c_int, handler: usize) -> usize;
    }
    // SAFETY: `SIG_IGN` is not a function, so none of our code runs in a signal handler. The kernel
    // refuses an invalid number.
    let _previous_handler = unsafe { signal(Signal::XFSZ.as_raw(), SIG_IGN_HANDLER) };
}

/// Maps the first `word_count` 64-bit words of a file as atomics that processes share. The mapping
/// lasts until this process ends. Returns `None` if the file is too short or `mmap` fails. The file
/// must be sealed against shrinking (`F_SEAL_SHRINK`).
pub fn map_shared_words(file: &std::fs::File, word_count: usize) -> Option<&'static [AtomicU64]> {
    /// `PROT_READ | PROT_WRITE` and `MAP_SHARED` of `sys/mman.h`.
    const PROT_READ_WRITE: c_int = 3;
    const MAP_SHARED: c_int = 1;
    unsafe extern "C" {
        fn mmap(
            address: *mut c_void,
            bytes: usize,
            protection: c_int,
            flags: c_int,
            fd: c_int,
            offset: i64,
        ) -> *mut c_void;
    }

    let bytes = word_count.checked_mul(size_of::<AtomicU64>())?;
    if bytes == 0 || file.metadata().ok()?.len() < bytes as u64 {
        return None;
    }

    // SAFETY: the kernel chooses the address, so the new mapping overlaps nothing. The descriptor
    // is open, and the kernel checks the other arguments.
    let address = unsafe {
        mmap(
            std::ptr::null_mut(),
            bytes,
            PROT_READ_WRITE,
            MAP_SHARED,
            file.as_raw_fd(),
            0,
        )
    };
    if address.is_null() || address as isize == -1 {
        return None;
    }

    // SAFETY: the mapping is page-aligned, `bytes` long, readable and writable, and is never
    // unmapped. Every bit pattern is a valid `AtomicU64`. Other writers, in this process or
    // another, use atomic operations or system calls on the file. Both may change an atomic that is
    // shared. The file is sealed against shrinking (see `flight::create_buffer`), so no access can
    // fault.
    Some(unsafe { std::slice::from_raw_parts(address.cast::<AtomicU64>(), word_count) })
}

/// Takes ownership of an inherited, sealed memory file (`memfd`). Returns `None` if `raw_fd` is not
/// such a file. Call this once per descriptor, before the process opens anything that could get the
/// same descriptor number.
pub fn inherited_memory_file(raw_fd: c_int) -> Option<std::fs::File> {
    // A file with these seals must be the expected memory file, because this program seals no other
    // file.
    let seals = |fd: BorrowedFd<'_>| rustix::fs::fcntl_get_seals(fd).ok();
    let check_kind = |fd: BorrowedFd<'_>| {
        seals(fd)?
            .contains(SealFlags::SHRINK | SealFlags::GROW)
            .then_some(())
    };
    take_inherited_fd(raw_fd, check_kind).map(std::fs::File::from)
}

/// Like [`inherited_memory_file`], for a Unix datagram socket.
pub fn inherited_socket(raw_fd: c_int) -> Option<OwnedFd> {
    take_inherited_fd(raw_fd, |fd| {
        let kind = (
            sockopt::socket_domain(fd).ok()?,
            sockopt::socket_type(fd).ok()?,
        );
        (kind == (AddressFamily::UNIX, SocketType::DGRAM)).then_some(())
    })
}

/// Like [`inherited_socket`], for a pipe.
pub fn inherited_pipe(raw_fd: c_int) -> Option<OwnedFd> {
    take_inherited_fd(raw_fd, |fd| {
        let kind = rustix::fs::FileType::from_raw_mode(rustix::fs::fstat(fd).ok()?.st_mode);
        kind.is_fifo().then_some(())
    })
}

fn take_inherited_fd(
    raw_fd: c_int,
    check_kind: impl Fn(BorrowedFd<'_>) -> Option<()>,
) -> Option<OwnedFd> {
    // Never take the standard streams.
    if raw_fd <= 2 {
        return None;
    }

    // SAFETY: the descriptor is only inspected here, not closed. If it is not open, the kernel
    // returns an error.
    check_kind(unsafe { BorrowedFd::borrow_raw(raw_fd) })?;
    // SAFETY: the descriptor is open. Only the parent creates descriptors of this kind, and it
    // passes them to this process alone. Callers take each descriptor only once.
    Some(unsafe { OwnedFd::from_raw_fd(raw_fd) })
}

/// Causes a segmentation fault, as a bug would. Only fault injection uses this.
pub fn segfault() {
    // The address is in the first page, which no process maps.
    let unmapped = std::hint::black_box(8_usize) as *const u64;
    // SAFETY: none. This access must fail. It touches no mapped memory and ends the process.
    let _value = std::hint::black_box(unsafe { std::ptr::read_volatile(unmapped) });
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::Ordering;

    use super::{inherited_memory_file, map_shared_words};

    #[test]
    fn words_are_shared_with_the_file_and_a_short_file_is_refused() {
        let file = tempfile::tempfile().unwrap();
        file.set_len(4096).unwrap();
        let first_mapping = map_shared_words(&file, 512).unwrap();
        let second_mapping = map_shared_words(&file, 512).unwrap();
        first_mapping[7].store(42, Ordering::SeqCst);
        assert_eq!(second_mapping[7].load(Ordering::SeqCst), 42);
        assert!(map_shared_words(&file, 513).is_none());
    }

    #[test]
    fn closed_descriptors_and_standard_streams_are_not_taken_over() {
        assert!(inherited_memory_file(-1).is_none());
        assert!(inherited_memory_file(1).is_none());
        assert!(inherited_memory_file(1_000_000).is_none());
    }
}
