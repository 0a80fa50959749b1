//! Lets a test of a debug build shrink the store's caches. At their real size they fill slowly under a light load, and that
//! growth would hide a leak.

use std::sync::LazyLock;

static ARE_SMALL: LazyLock<bool> =
    LazyLock::new(|| cfg!(debug_assertions) && std::env::var_os("RINGFORT_TEST_SMALL_CACHES").is_some());

/// The size for a cache or memtable that usually has `bytes`.
pub(crate) fn scaled(bytes: u64) -> u64 {
    if *ARE_SMALL { bytes / 16 } else { bytes }
}
