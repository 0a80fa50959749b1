//! Lets a test of a debug build shrink the store's caches. At their real size they fill slowly
//! under a light load, and that growth would hide a leak.

use std::sync::LazyLock;

static ARE_SMALL: LazyLock<bool> = LazyLock::new(|| {
    cfg!(debug_assertions) && std::env::var_os("RINGFORT_TEST_SMALL_CACHES").is_some()
});

/// The limit of a cache or memtable, in bytes or entries.
pub fn scaled(usual: u64) -> u64 {
    if *ARE_SMALL { usual / 16 } else { usual }
}
