//! Lets tests shrink the store's caches, in debug builds only. Full-size caches fill slowly under a
//! light load, and their growth would hide a memory leak.

use std::sync::LazyLock;

static USES_SMALL_CACHES: LazyLock<bool> = LazyLock::new(|| {
    cfg!(debug_assertions) && std::env::var_os("RINGFORT_TEST_SMALL_CACHES").is_some()
});

/// The limit of a cache or memtable, in bytes or entries: `normal_limit`, or a sixteenth of it if a
/// test has set `RINGFORT_TEST_SMALL_CACHES`.
pub fn scaled_for_tests(normal_limit: u64) -> u64 {
    if *USES_SMALL_CACHES {
        normal_limit / 16
    } else {
        normal_limit
    }
}
